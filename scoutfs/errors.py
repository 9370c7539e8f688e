"""Base class of all errors that users see."""

from __future__ import annotations

import errno as _errno


class ScoutfsError(Exception):
    """Error with one line of text, which says what is wrong and what to do.

    errno: positive errno that a system call would return
    """

    def __init__(self, text: str, errno: int = _errno.EINVAL) -> None:
        self.errno = errno
        super().__init__(text)


class UsageError(Exception):
    """Wrong command line."""
