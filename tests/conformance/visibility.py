"""Completed changes are immediately visible through all mounts, whatever other processes do concurrently.

For each type of change, one process repeats it and publishes its number when it is complete.  Other processes must see
this change or a later one.  All use any of the given directories, which are the same one in several mounts.
`python -m tests.conformance.visibility --help` shows how to run it on any filesystem.
"""

import argparse
import ctypes
import mmap
import multiprocessing
import os
import random
import sys
import time
from pathlib import Path
from typing import Any

AT = 5000
"""Offset of the numbers in files: not in the first page."""
LARGEST = 1 << 30
STAYS = 100
"""Number of changes for which a created file exists."""
READERS = 2
PAUSE = 0.003
"""Average seconds between two changes, or two checks."""


class Kind:
    """Numbered changes: `change` makes one, `look` returns the number of the latest visible one.

    `look` is called after the first change, with the latest published number.
    """

    def __init__(self) -> None:
        self._fds: dict[tuple[Path, int], int] = {}

    def change(self, directory: Path, number: int) -> None:
        """Make the change with this number."""
        raise NotImplementedError

    def look(self, directory: Path, number: int) -> int:
        """Return the number of the latest visible change."""
        raise NotImplementedError

    def path(self, directory: Path, suffix: object = "") -> Path:
        """Return a path that no other type of change uses."""
        return directory / f"{type(self).__name__}{suffix}"

    def fd(self, directory: Path, flags: int = os.O_RDWR) -> int:
        """Return a descriptor of the file; it stays open."""
        if (directory, flags) not in self._fds:
            self._fds[directory, flags] = os.open(self.path(directory), flags | os.O_CREAT, 0o600)
        return self._fds[directory, flags]


class Written(Kind):
    """Overwrites in the middle of a file."""

    def change(self, directory: Path, number: int) -> None:
        os.pwrite(self.fd(directory), number.to_bytes(8, "big"), AT)

    def look(self, directory: Path, number: int) -> int:
        return int.from_bytes(os.pread(self.fd(directory), 8, AT), "big")


class Mapped(Written):
    """Overwrites, read through a permanent mapping."""

    def __init__(self) -> None:
        super().__init__()
        self._mappings: dict[Path, mmap.mmap] = {}

    def look(self, directory: Path, number: int) -> int:
        if directory not in self._mappings:
            self._mappings[directory] = mmap.mmap(self.fd(directory), AT + 8)
        return int.from_bytes(self._mappings[directory][AT:], "big")


class Appended(Kind):
    """Appends to a file."""

    def change(self, directory: Path, number: int) -> None:
        os.write(self.fd(directory, os.O_WRONLY | os.O_APPEND), number.to_bytes(8, "big"))

    def look(self, directory: Path, number: int) -> int:
        return int.from_bytes(os.pread(self.fd(directory, os.O_RDONLY), 80, 8 * number - 8)[-8:], "big")


class Longer(Kind):
    """Growing size of a file."""

    def change(self, directory: Path, number: int) -> None:
        os.ftruncate(self.fd(directory), number)

    def look(self, directory: Path, number: int) -> int:
        fd = self.fd(directory)
        return os.lseek(fd, 0, os.SEEK_END) if number % 2 else os.fstat(fd).st_size


class Extended(Longer):
    """Writes at the end of a file, without O_APPEND."""

    def change(self, directory: Path, number: int) -> None:
        os.pwrite(self.fd(directory), b"x", number - 1)


class Shorter(Longer):
    """Shrinking size of a file."""

    def change(self, directory: Path, number: int) -> None:
        super().change(directory, LARGEST - number)

    def look(self, directory: Path, number: int) -> int:
        return LARGEST - super().look(directory, number)


class Timed(Kind):
    """Modification time of a file."""

    def change(self, directory: Path, number: int) -> None:
        os.utime(self.fd(directory), ns=(0, number))

    def look(self, directory: Path, number: int) -> int:
        return os.stat(self.path(directory)).st_mtime_ns


class Renamed(Kind):
    """Renames: the old name must be gone."""

    def change(self, directory: Path, number: int) -> None:
        if number == 1:
            self.path(directory, 1).touch()
        else:
            self.path(directory, number - 1).rename(self.path(directory, number))

    def look(self, directory: Path, number: int) -> int:
        return -1 if self.path(directory, number - 1).exists() else number


class Replaced(Kind):
    """Replacement of a file by a new one."""

    def change(self, directory: Path, number: int) -> None:
        new = self.path(directory, ".new")
        new.write_text(str(number))
        new.rename(self.path(directory))

    def look(self, directory: Path, number: int) -> int:
        return int(self.path(directory).read_text() or -1)


class Created(Kind):
    """New entries of a directory, which are removed later."""

    def change(self, directory: Path, number: int) -> None:
        self.path(directory).mkdir(exist_ok=True)
        (self.path(directory) / str(number)).touch()
        if number > STAYS:
            (self.path(directory) / str(number - STAYS)).unlink()

    def look(self, directory: Path, number: int) -> int:
        names = {int(name) for name in os.listdir(self.path(directory))}
        return -1 if number - STAYS in names else max(names)


KINDS = (Written, Mapped, Appended, Longer, Extended, Shorter, Timed, Renamed, Replaced, Created)


def _change(kind: type[Kind], directories: list[Path], end: float, last: Any) -> None:
    changes, number = kind(), 0
    while time.monotonic() < end:
        number += 1
        changes.change(random.choice(directories), number)
        last.value = number
        time.sleep(random.uniform(0, 2 * PAUSE))


def _look(kind: type[Kind], directories: list[Path], end: float, last: Any) -> None:
    changes = kind()
    while time.monotonic() < end:
        number, directory = last.value, random.choice(directories)
        if number:
            found = changes.look(directory, number)
            if found < number:
                sys.exit(f"{kind.__name__}: {directory} shows change {found} after change {number}")
        time.sleep(random.uniform(0, 2 * PAUSE))


def main() -> int:
    """Run the command line program in new directories."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.conformance.visibility",
        description=__doc__.splitlines()[0],
        epilog="example: python -m tests.conformance.visibility --seconds 60 /mnt/a/new /mnt/b/new",
    )
    parser.add_argument("directory", type=Path, nargs="+", help="an empty directory, in one or several mounts")
    parser.add_argument("--seconds", type=float, default=10, help="for each kind of change (default: 10)")
    parser.add_argument("--kind", choices=[kind.__name__ for kind in KINDS], action="append", help="only this kind")
    args = parser.parse_args()
    failed = False
    for kind in KINDS:
        if args.kind and kind.__name__ not in args.kind:
            continue
        last = multiprocessing.Value(ctypes.c_long, 0)
        arguments = kind, args.directory, time.monotonic() + args.seconds, last
        works = [_change] + READERS * [_look]
        processes = [multiprocessing.Process(target=work, args=arguments) for work in works]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
            failed |= process.exitcode != 0
        print(f"{kind.__name__}: {last.value} changes")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
