"""Base class of all errors that users see."""

import errno as _errno
from typing import Self


class ScoutfsError(Exception):
    """An error with a one-line message that says what is wrong and what to do about it.

    errno: positive errno that a system call would return
    """

    def __init__(self, text: str, errno: int = _errno.EINVAL) -> None:
        self.errno = errno
        super().__init__(text)

    def without_traceback(self) -> Self:
        """Return a copy that refers to no frame and no cause, so that storing it keeps no buffer in memory."""
        copy = self.__new__(type(self), *self.args)
        vars(copy).update(vars(self))
        return copy


class UsageError(Exception):
    """The command line is invalid."""


class BadValue(UsageError):
    """A value that a person has typed is invalid or ambiguous."""
