"""Random operations on one file, compared with a copy in memory: the first different byte ends the run.

Like fsx, it reads, writes, zeroes and truncates at any offset and length, also through mappings, and through several
descriptors with different flags, for which a filesystem may use different code.  The seed determines the whole run.
`python -m tests.conformance.fsx --help` shows how to run it on any filesystem.
"""

import argparse
import ctypes
import mmap
import os
import random
import sys
import time
from collections import deque
from pathlib import Path

from tests.conformance.coherence.syscalls import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, fallocate
from tests.sparse import data_segments

PAGE = mmap.PAGESIZE
LARGEST = 256 << 10
SHOWN = 30
"""Number of latest operations that an error message lists."""

ONE_WAY = {"rw": os.O_RDWR}
ALL_WAYS = {
    "rw": os.O_RDWR,
    "other": os.O_RDWR,
    "wronly": os.O_WRONLY,
    "rdonly": os.O_RDONLY,
    "append": os.O_RDWR | os.O_APPEND,
    "direct": os.O_RDWR | os.O_DIRECT,
}
"""Flags of open(2) by name of the descriptor."""


class Difference(Exception):
    """The file has wrong contents or a wrong size; the text lists the latest operations."""


class Exerciser:
    """Random operations on a new file.

    `paths` name the same file in one or several mounts; each operation uses one of them.

    mapped: use mappings too
    switch_every: mean number of operations between two switches to another path
    fstat: call fstat(2) after each switch, which makes the kernel request the size
    """

    def __init__(
        self,
        paths: list[Path],
        seed: int,
        *,
        mapped: bool = True,
        ways: dict[str, int] = ALL_WAYS,
        largest: int = LARGEST,
        switch_every: int = 2,
        fstat: bool = False,
    ) -> None:
        self._paths, self._ways, self._largest = paths, ways, largest
        self._path, self._switch_every, self._fstat = paths[0], switch_every, fstat
        self._random = random.Random(seed)
        self._contents = bytearray()
        self._log: deque[str] = deque(maxlen=SHOWN)
        self._operations = {
            self._read: 400,
            self._write: 400,
            self._append: 100 if "append" in ways else 0,
            self._truncate: 200,
            self._zero: 150,
            self._check_size: 100,
            self._check_holes: 30,
            self._reopen: 50,
            # takes a hundred times as long as any other operation
            self._sync: 5,
            self._load: 300 if mapped else 0,
            self._store: 300 if mapped else 0,
            self._store_behind_the_end: 50 if mapped else 0,
        }
        self._aligned = mmap.mmap(-1, largest + PAGE)
        self._fds: dict[tuple[Path, str], int] = {}

    def run(self, count: int) -> None:
        """Perform `count` operations, then compare everything.  Raises Difference."""
        os.close(os.open(self._path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
        try:
            for number, operation in enumerate(
                self._random.choices([*self._operations], [*self._operations.values()], k=count)
            ):
                self._log.append(f"{number}:")
                if len(self._paths) > 1 and not self._random.randrange(self._switch_every):
                    self._switch()
                operation()
            self._log.append("at the end:")
            for path in self._paths:
                self._path = path
                self._check_size()
                self._compare(f"{path}, opened anew", 0, path.read_bytes())
        finally:
            self._close()
            self._aligned.close()

    # -- operations ----------------------------------------------------------------------------------------------------

    def _switch(self) -> None:
        self._path = self._random.choice([path for path in self._paths if path != self._path])
        if self._fstat:
            self._note("fstat", "rw", 0, 0)
            self._compare_size(self._open("rw"))

    def _read(self) -> None:
        way, fd = self._descriptor(os.O_RDONLY)
        start, length = self._range(self._largest)
        if way == "direct":
            start, length = start // PAGE * PAGE, -(-length // PAGE) * PAGE
            self._note("read", way, start, length)
            found = self._aligned[: os.preadv(fd, [memoryview(self._aligned)[:length]], start)]
        else:
            self._note("read", way, start, length)
            found = os.pread(fd, length, start)
        if len(found) != max(0, min(length, len(self._contents) - start)):
            raise self._failed(f"{len(found)} bytes were read where the file has {len(self._contents)} bytes")
        self._compare("read", start, found)

    def _write(self) -> None:
        way, fd = self._descriptor(os.O_WRONLY)
        start, length = self._range(self._largest)
        if way == "direct":
            start, length = start // PAGE * PAGE, -(-length // PAGE) * PAGE
        self._note("write", way, start, length)
        data = self._random.randbytes(length)
        if way == "direct":
            self._aligned[:length] = data
            done = os.pwritev(fd, [memoryview(self._aligned)[:length]], start)
        else:
            done = os.pwrite(fd, data, start)
        self._written(start, data, done)

    def _append(self) -> None:
        data = self._random.randbytes(self._random.randrange(1, 2 * PAGE))
        start = len(self._contents)
        if start + len(data) <= self._largest:
            self._note("append", "append", start, len(data))
            self._written(start, data, os.write(self._open("append"), data))

    def _truncate(self) -> None:
        size = self._random.choice([0, self._random.randrange(self._largest + 1), *self._edges()])
        if self._random.random() < 0.5:
            self._note("truncate", "path", size, 0)
            os.truncate(self._path, size)
        else:
            way, fd = self._descriptor(os.O_WRONLY)
            self._note("truncate", way, size, 0)
            os.ftruncate(fd, size)
        del self._contents[size:]
        self._contents.extend(bytes(size - len(self._contents)))

    def _zero(self) -> None:
        way, fd = self._descriptor(os.O_WRONLY)
        start, length = self._range(self._largest)
        mode = self._random.choice([PUNCH_HOLE, PUNCH_HOLE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE])
        self._note(f"fallocate {mode:#x}", way, start, length)
        fallocate(fd, mode, start, length)
        if mode & KEEP_SIZE:
            length = min(length, len(self._contents) - start)
        if length > 0:
            self._written(start, bytes(length), length)

    def _load(self) -> None:
        """Read through a mapping, including the zeros behind the end of the file."""
        if not self._contents:
            return
        start, length = self._range(len(self._contents))
        self._note("load", "rw", start, length)
        with mmap.mmap(self._open("rw"), 0, access=mmap.ACCESS_READ) as mapped:
            if len(mapped) != len(self._contents):
                raise self._failed(f"mapped are {len(mapped)} bytes instead of {len(self._contents)}")
            self._compare("load", start, mapped[start : start + length])

    def _store(self) -> None:
        if not self._contents:
            return
        start, length = self._range(len(self._contents))
        length = min(length, len(self._contents) - start)
        self._note("store", "rw", start, length)
        data = self._random.randbytes(length)
        with mmap.mmap(self._open("rw"), 0) as mapped:
            mapped[start : start + length] = data
            if self._random.random() < 0.01:
                self._note("msync", "rw", 0, len(mapped))
                mapped.flush()
        self._contents[start : start + length] = data

    def _store_behind_the_end(self) -> None:
        """Write to the last page behind the end of the file: these bytes must never appear in the file."""
        size = len(self._contents)
        if size % PAGE:
            self._note("store", "rw", size, -size % PAGE)
            with mmap.mmap(self._open("rw"), 0) as mapped:
                start = ctypes.c_char.from_buffer(mapped)
                ctypes.memset(ctypes.addressof(start) + size, 0xFF, -size % PAGE)
                del start

    def _sync(self) -> None:
        way, fd = self._descriptor(os.O_WRONLY)
        self._note("fsync", way, 0, 0)
        self._random.choice([os.fsync, os.fdatasync])(fd)

    def _reopen(self) -> None:
        self._note("close", "all", 0, 0)
        for place in [place for place in self._fds if place[0] == self._path]:
            os.close(self._fds.pop(place))

    def _check_size(self) -> None:
        # not through the other mounts: that would move the lock, and refresh their sizes
        self._note("stat", "all", 0, 0)
        for place in (*(fd for (path, _), fd in self._fds.items() if path == self._path), self._path):
            self._compare_size(place)

    def _check_holes(self) -> None:
        way, fd = self._descriptor(os.O_RDONLY)
        self._note("lseek", way, 0, 0)
        rest = bytearray(self._contents)
        for start, length in data_segments(fd):
            rest[start : start + length] = bytes(length)
        if any(rest):
            raise self._failed(f"byte {len(rest) - len(rest.lstrip(bytes(1))):#x} has data, and is in a hole")

    # -- helpers -------------------------------------------------------------------------------------------------------

    def _range(self, end: int) -> tuple[int, int]:
        """Return an offset below `end` and a length; short lengths are as frequent as long ones."""
        start = self._random.choice([self._random.randrange(end), *(edge for edge in self._edges() if edge < end)])
        longest = self._random.choice([16, PAGE, 64 << 10])
        return start, min(self._random.randrange(1, longest + 1), self._largest - start)

    def _edges(self) -> list[int]:
        """Return the end of the file and of its last whole page, where mistakes are likely."""
        return [edge for edge in (len(self._contents), len(self._contents) // PAGE * PAGE) if edge < self._largest]

    def _descriptor(self, access: int) -> tuple[str, int]:
        """Return a descriptor for reading, or for writing if requested."""
        without = {os.O_RDONLY: os.O_WRONLY, os.O_WRONLY: os.O_RDONLY}[access]
        ways = [way for way, flags in self._ways.items() if flags & os.O_ACCMODE != without]
        # with O_APPEND, pwrite(2) on Linux ignores the offset
        way = self._random.choice([way for way in ways if access == os.O_RDONLY or way != "append"])
        return way, self._open(way)

    def _open(self, way: str) -> int:
        place = self._path, way
        if place not in self._fds:
            self._fds[place] = os.open(self._path, self._ways[way])
        return self._fds[place]

    def _close(self) -> None:
        while self._fds:
            os.close(self._fds.popitem()[1])

    def _written(self, start: int, data: bytes, done: int) -> None:
        if done != len(data):
            raise self._failed(f"only {done} bytes were written")
        self._contents.extend(bytes(max(0, start - len(self._contents))))
        self._contents[start : start + len(data)] = data

    def _compare_size(self, place: Path | int) -> None:
        if (size := os.stat(place).st_size) != len(self._contents):
            raise self._failed(f"the size is {size} instead of {len(self._contents)}, says {place}")

    def _compare(self, what: str, start: int, found: bytes) -> None:
        expected = self._contents[start : start + len(found)]
        if found != expected:
            wrong = [at for at, (one, other) in enumerate(zip(found, expected)) if one != other]
            first = wrong[0] if wrong else min(len(found), len(expected))
            raise self._failed(
                f"{what}: byte {start + first:#x} is {found[first : first + 8].hex()}... instead of "
                f"{expected[first : first + 8].hex()}...; {len(wrong)} bytes differ up to {start + max([0, *wrong]):#x}"
            )

    def _note(self, operation: str, way: str, start: int, length: int) -> None:
        where = f"{self._paths.index(self._path)}:" if len(self._paths) > 1 else ""
        self._log[-1] += f" {operation}({where}{way}, {start:#x}, {length:#x}) of {len(self._contents):#x}"

    def _failed(self, what: str) -> Difference:
        return Difference("\n".join([*self._log, what]))


def main() -> int:
    """Run the command line program on a new file."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.conformance.fsx",
        description=__doc__.splitlines()[0],
        epilog="example: python -m tests.conformance.fsx -N 200000 --no-mmap /mnt/file",
    )
    parser.add_argument("file", type=Path, nargs="+", help="a file that is not there yet, in one or several mounts")
    parser.add_argument("-N", type=int, default=200_000, dest="count", help="operations (default: 200000)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="repeat the run with this seed")
    parser.add_argument("--no-mmap", action="store_true", help="leave mappings out")
    parser.add_argument("--one", action="store_true", help="open the file in one way only, as fsx does")
    parser.add_argument(
        "--switch-every", metavar="N", type=int, default=2, help="mean operations in one mount (default: 2)"
    )
    parser.add_argument("--fstat", action="store_true", help="call fstat after each switch to another mount")
    args = parser.parse_args()
    if args.switch_every < 1:
        parser.error("--switch-every is at least 1")
    start = time.monotonic()
    ways = ONE_WAY if args.one else ALL_WAYS
    try:
        Exerciser(
            args.file, args.seed, mapped=not args.no_mmap, ways=ways, switch_every=args.switch_every, fstat=args.fstat
        ).run(args.count)
    except Difference as difference:
        print(f"{difference}\nfsx: {args.file[0]} differs; seed {args.seed}", file=sys.stderr)
        return 1
    print(f"{args.count} operations in {time.monotonic() - start:.1f} s, seed {args.seed}: nothing differs")
    return 0


if __name__ == "__main__":
    sys.exit(main())
