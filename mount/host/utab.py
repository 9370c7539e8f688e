"""Updates to /run/mount/utab, where libmount keeps the mount options that the kernel does not know about.

`mount`, `findmnt --mtab` and `umount` read this table.  libmount itself would record only the generic options, so we
add and remove our own entries, using its format and its lock.
"""

import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

DIRECTORY = Path("/run/mount")

_LOCK_TIMEOUT = 2.0
"""Seconds to wait for the utab lock."""

_ESCAPES = str.maketrans({" ": "\\040", "\t": "\\011", "\n": "\\012", "\\": "\\134"})


def record(source: str, target: str, options: str, directory: Path = DIRECTORY) -> None:
    """Record the options of a mount, replacing any earlier entry for `target`.  Raises OSError."""
    line = f"SRC={_escaped(source)} TARGET={_escaped(target)} ROOT=/ OPTS={_escaped(options)}\n"
    _rewrite(lambda lines: [*_without(lines, target), line], directory)


def remove(target: str, directory: Path = DIRECTORY) -> None:
    """Remove the entry for `target`, if there is one.  Raises OSError."""
    _rewrite(lambda lines: list(_without(lines, target)), directory)


def _rewrite(change: Callable[[list[str]], list[str]], directory: Path) -> None:
    """Apply `change` to the lines of utab the way libmount does: take the lock, write a new file, and rename it."""
    with _locked(directory):
        path = directory / "utab"
        old: list[str] = []
        with contextlib.suppress(FileNotFoundError):
            old = [f"{line}\n" for line in os.fsdecode(path.read_bytes()).split("\n") if line]
        new = change(old)
        if new == old:
            return
        # the lock protects this name too
        unfinished = directory / "utab.scoutfs"
        unfinished.write_bytes(os.fsencode("".join(new)))
        unfinished.chmod(0o644)
        unfinished.rename(path)


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    directory.mkdir(mode=0o755, exist_ok=True)
    fd = os.open(directory / "utab.lock", os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        _lock(fd)
        yield
    finally:
        os.close(fd)


def _lock(fd: int) -> None:
    """Take the utab lock, which is normally held only briefly.  Raises BlockingIOError on a timeout."""
    deadline = time.monotonic() + _LOCK_TIMEOUT
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)
        else:
            return


def _without(lines: list[str], target: str) -> Iterator[str]:
    field = f" TARGET={_escaped(target)} "
    return (line for line in lines if field not in f" {line}".replace("\n", " "))


def _escaped(text: str) -> str:
    return text.translate(_ESCAPES)
