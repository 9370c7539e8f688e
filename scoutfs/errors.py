"""Base class of all errors that users see."""

from __future__ import annotations

import errno as _errno


class ScoutfsError(Exception):
    """An error with a one-line message that says what is wrong and what to do about it.

    errno: positive errno that a system call would return
    """

    def __init__(self, text: str, errno: int = _errno.EINVAL) -> None:
        self.errno = errno
        super().__init__(text)


class UsageError(Exception):
    """The command line is invalid."""
