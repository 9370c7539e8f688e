"""Random concurrent operations of several processes on the same few names, like fsstress.

An operation may fail only because of changes by other processes.  At the end the tree must be consistent: all listed
names exist, link counts are correct, and everything can be removed.  With several directories, which must be the same
one in several mounts of a volume, the processes are distributed over them.
"""

import argparse
import errno
import os
import random
import shutil
import stat
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path

NAMES = "abcde"
DEEPEST = 3
LARGEST = 300_000
EXPECTED = frozenset(
    {
        *(errno.ENOENT, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.ELOOP, errno.ENODATA),
        # a directory into itself, a link to a directory, an attribute of a FIFO, a FIFO without a reader
        *(errno.EINVAL, errno.EPERM, errno.ENXIO),
    }
)
"""Errors that changes by other processes can cause."""


class Worker:
    """Runs random operations below `top`."""

    def __init__(self, top: Path, seed: str, expected: frozenset[int]) -> None:
        self._top, self._chance, self._expected = top, random.Random(seed), expected
        self._operations: dict[Callable[[Path], object], int] = {
            self._write: 8,
            self._read: 4,
            self._attribute: 3,
            self._list: 2,
            lambda path: os.rename(path, self._somewhere()): 5,
            lambda path: os.link(path, self._somewhere(), follow_symlinks=False): 3,
            os.unlink: 4,
            os.mkdir: 5,
            os.rmdir: 3,
            lambda path: os.symlink(self._chance.choice(NAMES), path): 1,
            os.mkfifo: 1,
            lambda path: os.truncate(path, self._chance.randrange(LARGEST)): 2,
            lambda path: os.chmod(path, 0o700 | self._chance.randrange(0o100)): 1,
            os.utime: 1,
        }

    def run(self, count: int) -> Counter[str]:
        """Run `count` operations; return the number of unexpected errors by kind."""
        errors: Counter[str] = Counter()
        names = {operation: getattr(operation, "__name__", "") for operation in self._operations}
        for operation in self._chance.choices([*self._operations], [*self._operations.values()], k=count):
            try:
                operation(self._somewhere())
            except OSError as error:
                if error.errno not in self._expected:
                    errors[f"{names[operation]}: {error.strerror}"] += 1
        return errors

    def _somewhere(self) -> Path:
        return self._top.joinpath(*self._chance.choices(NAMES, k=self._chance.randrange(1, DEEPEST + 1)))

    @contextmanager
    def _opened(self, path: Path, flags: int) -> Iterator[int]:
        fd = os.open(path, flags | os.O_NONBLOCK, 0o644)
        try:
            yield fd
        finally:
            os.close(fd)

    def _write(self, path: Path) -> None:
        flags = self._chance.choice([0, os.O_EXCL, os.O_TRUNC, os.O_APPEND]) | self._chance.choice([1, 2])
        with self._opened(path, flags | os.O_CREAT) as fd:
            if stat.S_ISREG(os.fstat(fd).st_mode):
                for _ in range(self._chance.randrange(4)):
                    os.pwrite(
                        fd, self._chance.randbytes(self._chance.randrange(20_000)), self._chance.randrange(LARGEST)
                    )
                if self._chance.random() < 0.02:
                    os.fsync(fd)

    def _read(self, path: Path) -> None:
        with self._opened(path, os.O_RDONLY) as fd:
            if stat.S_ISREG(os.fstat(fd).st_mode):
                os.pread(fd, self._chance.randrange(LARGEST), self._chance.randrange(LARGEST))

    def _attribute(self, path: Path) -> None:
        name = f"user.{self._chance.choice(NAMES)}"
        action = self._chance.randrange(3)
        if action == 0:
            os.setxattr(path, name, self._chance.randbytes(self._chance.randrange(600)), follow_symlinks=False)
        elif action == 1:
            os.removexattr(path, name, follow_symlinks=False)
        else:
            os.getxattr(path, name, follow_symlinks=False)

    def _list(self, path: Path) -> None:
        with os.scandir(path) as entries:
            for entry in entries:
                entry.is_dir(follow_symlinks=False)


def work(top: Path, seed: str, expected: frozenset[int], count: int) -> Counter[str]:
    """Run one worker process."""
    return Worker(top, seed, expected).run(count)


def stress(tops: list[Path], processes: int, count: int, seed: int) -> list[str]:
    """Run processes with `count` operations each, then remove the tree; return a line for each problem."""
    errors: Counter[str] = Counter()
    # the kernel may not know recent changes of another mount (spec 06 section 14)
    expected = EXPECTED | {errno.ESTALE} if len(tops) > 1 else EXPECTED
    with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
        workers = [pool.submit(work, tops[nr % len(tops)], f"{seed} {nr}", expected, count) for nr in range(processes)]
        for worker in workers:
            errors += worker.result()
    found = [f"{error}, {times} times" for error, times in errors.items()]
    for top in tops:
        found += disorder(top)
    for name in os.listdir(tops[0]):
        path = tops[0] / name
        if stat.S_ISDIR(path.lstat().st_mode):
            shutil.rmtree(path)
        else:
            path.unlink()
    return [*found, *(f"{top} still has {os.listdir(top)}" for top in tops if os.listdir(top))]


def disorder(top: Path) -> list[str]:
    """Return the problems of a tree that does not change: names without an inode, and wrong link counts."""
    found, names, links = [], Counter[int](), {}
    for directory, below, files in os.walk(top):
        for name in [*below, *files]:
            path = Path(directory, name)
            try:
                status = path.lstat()
            except OSError as error:
                found.append(f"{path} is listed: {error.strerror}")
                continue
            if stat.S_ISDIR(status.st_mode):
                expected = 2 + sum(entry.is_dir(follow_symlinks=False) for entry in os.scandir(path))
                if status.st_nlink != expected:
                    found.append(f"{path} has {status.st_nlink} links instead of {expected}")
            else:
                names[status.st_ino] += 1
                links[status.st_ino] = status.st_nlink
    return found + [
        f"inode {ino} has {links[ino]} links and {count} names" for ino, count in names.items() if links[ino] != count
    ]


def main() -> int:
    """Run the command line program on an empty directory."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.conformance.fsstress",
        description=__doc__.splitlines()[0],
        epilog="example: python -m tests.conformance.fsstress -p 8 /mnt/a/empty /mnt/b/empty",
    )
    parser.add_argument("directory", type=Path, nargs="+", help="an empty directory, in one or several mounts")
    parser.add_argument("-p", type=int, default=4, dest="processes", help="processes (default: 4)")
    parser.add_argument("-N", type=int, default=5000, dest="count", help="operations of each (default: 5000)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="begin as the run with this seed")
    args = parser.parse_args()
    found = stress(args.directory, args.processes, args.count, args.seed)
    print(*found, f"{args.processes} x {args.count} operations, seed {args.seed}: {len(found)} things wrong", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
