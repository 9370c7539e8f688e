"""Reporting of a command's non-fatal errors, which are printed on standard error and counted."""

import os
import sys
from collections.abc import Callable, Iterable, Iterator

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import FileError, OfflineError
from scoutfs.host.quoting import shown

MAY_BE_OLDER = "the file may be older than the last commit, incomplete, or previously deleted"
"""The warning for a file for which `Filesystem.may_be_older` is True."""
OVERWRITTEN = "the data device may have lost contents of the file"
UNPROVEN = "the data device is unproven: the file may be erased, or have contents of another volume"


class Problems:
    """A callable that prints problems in the form `scoutfs: COMMAND: PATH: REASON`, and counts them."""

    def __init__(self, command: str) -> None:
        self.count = 0
        self._command = command

    def __call__(self, path: bytes, error: ScoutfsError | OSError | str) -> None:
        """Report a problem with `path`."""
        self.count += 1
        sys.stdout.flush()
        print(f"scoutfs: {self._command}: {shown(path)}: {reason(error)}", file=sys.stderr)

    def damaged(self, text: str, lost: bool) -> None:
        """Report a damaged block.  It affects the exit status only if `lost` says that items were lost with it."""
        self.count += lost
        sys.stdout.flush()
        print(f"scoutfs: {self._command}: {text}", file=sys.stderr)

    def each[T](self, paths: Iterable[bytes], read: Callable[[bytes], T]) -> Iterator[tuple[bytes, T]]:
        """Yield (path, read(path)) for each path.  If `read` raises ScoutfsError, report it and skip the path."""
        for path in paths:
            try:
                found = read(path)
            except ScoutfsError as error:
                self(path, error)
            else:
                yield path, found

    @property
    def status(self) -> int:
        """Exit status: 1 if there was any problem."""
        return 1 if self.count else 0


def reason(error: ScoutfsError | OSError | str) -> str:
    """Return an error's message without the path.  OS and file errors use the text of strerror(3)."""
    if isinstance(error, OSError):
        return error.strerror or str(error)
    if isinstance(error, FileError) and not isinstance(error, OfflineError):
        return os.strerror(error.errno)
    return str(error)
