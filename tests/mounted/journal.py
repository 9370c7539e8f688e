"""Workloads that change files and keep a journal, outside of the mount, of their operations and syncs.

The journal has the tree before and after each operation.  It is written ahead: an operation in progress when a mount
died may or may not have been done.  An fsync covers the last change of
its file, and all operations that had returned before that one.
"""

import errno
import itertools
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

SECTOR = 512
MAX_NAMES = 40
MAX_SIZE = 60_000
GONE = frozenset({errno.ENOTCONN, errno.ECONNABORTED, errno.ENODEV, errno.EIO})
"""Errors that a workload gets from a mount whose processes were killed."""


class File(NamedTuple):
    """A file or, without contents, a directory.  `number` does not change with a rename."""

    number: int
    contents: bytes | None


Tree = dict[str, File]


def found_tree(top: Path) -> dict[str, bytes | None]:
    """Return the tree below `top`: contents by relative path, None for directories."""
    found: dict[str, bytes | None] = {}
    for directory, directories, files in os.walk(top, onerror=_fail):
        below = Path(directory).relative_to(top)
        found |= {str(below / name): None for name in directories}
        found |= {str(below / name): Path(directory, name).read_bytes() for name in files}
    return found


def _own_state(tree: Tree, number: int) -> tuple[File, File | None, str] | None:
    """Return a file with its parent and its name there.  The rename of an ancestor changes none of them."""
    for path, file in tree.items():
        if file.number == number:
            parent, name = os.path.split(path)
            return file, tree.get(parent), name
    return None


def _fail(error: OSError) -> None:
    raise error


class Worker:
    """A workload that runs until it is stopped, or until the mount is gone."""

    def __init__(self) -> None:
        self.steps = self.syncs = 0
        self.slowest = 0.0
        """Duration in seconds of the slowest operation since the last reset to 0."""

    def act(self) -> None:
        """Run one operation."""
        raise NotImplementedError

    def run(self, stop: Callable[[], bool]) -> None:
        """Run until `stop` returns True; raises OSError for every failure."""
        while not stop():
            start = time.monotonic()
            self.act()
            self.slowest = max(self.slowest, time.monotonic() - start)
            self.steps += 1

    def run_until_killed(self) -> None:
        """Run until the mount is gone; raises OSError for every other failure."""
        try:
            self.run(lambda: False)
        except OSError as error:
            if error.errno not in GONE:
                raise


class Appender(Worker):
    """Workload that appends lines to a shared file, and creates files in a shared directory."""

    def __init__(self, shared: Path, name: str) -> None:
        super().__init__()
        self.shared, self.name = shared, name
        self.lines: list[str] = []

    def act(self) -> None:
        line = f"{self.name} {len(self.lines)}"
        fd = os.open(self.shared / "log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            os.write(fd, f"{line}\n".encode())
            self.lines.append(line)
            os.fsync(fd)
            self.syncs += 1
        finally:
            os.close(fd)
        (self.shared / "new" / line).touch()
        os.rename(self.shared / "new" / line, self.shared / "done" / line)

    def check(self, shared: Path) -> None:
        """Check that `shared` shows all lines and files, once and in order."""
        found = (shared / "log").read_text().splitlines()
        assert [line for line in found if line.split()[0] == self.name] == self.lines
        assert {name for name in os.listdir(shared / "done") if name.split()[0] == self.name} == set(self.lines)


class Program(Worker):
    """Workload that changes files below `top`, which no other process uses."""

    def __init__(self, top: Path, seed: str) -> None:
        super().__init__()
        self.top = top
        self.random = random.Random(seed)
        self.states: list[Tree] = [{}]
        self.synced = 0
        self._numbers = itertools.count(1)

    # -- working -----------------------------------------------------------------------------------------------------

    def act(self) -> None:
        names = self.states[-1]
        many = len(names) > MAX_NAMES
        actions = [self.write] * 10 + [self.rename] * 4 + [self.truncate] * 2 + [self.sync_file, self.sync_directory]
        actions += [self.remove] * (12 if many else 2) + [self.create] * (2 if many else 6) + [self.make_directory]
        self.random.choice(actions + [self.look] * 4)()

    def look(self) -> None:
        """List a directory and read a file."""
        directory, path = self._directory(), self._any(directory=False)
        prefix = f"{directory}/" if directory else ""
        names = [name[len(prefix) :] for name in self.states[-1] if name.startswith(prefix)]
        assert sorted(os.listdir(self.top / directory)) == sorted(name for name in names if "/" not in name)
        if path:
            assert (self.top / path).read_bytes() == self.states[-1][path].contents

    def sync_file(self) -> None:
        if path := self._any(directory=False):
            self._sync(path)

    def sync_directory(self) -> None:
        self._sync(self._directory())

    def create(self) -> None:
        path = self._new_name()
        self._next({path: File(next(self._numbers), b"")})
        os.close(os.open(self.top / path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))

    def make_directory(self) -> None:
        path = self._new_name()
        self._next({path: File(next(self._numbers), None)})
        os.mkdir(self.top / path)

    def write(self) -> None:
        """Write at a random offset of a file, in one request."""
        if not (path := self._any(directory=False)):
            return
        number, old = self.states[-1][path]
        assert old is not None
        start = self.random.choice((0, len(old), self.random.randrange(len(old) + 5000)))
        data = self.random.randbytes(self.random.choice((1, 700, 4096, 20_000)))
        if start + len(data) > MAX_SIZE:
            return
        new = old[:start].ljust(start, b"\0") + data + old[start + len(data) :]
        self._next({path: File(number, new)})
        fd = os.open(self.top / path, os.O_WRONLY)
        try:
            assert os.pwrite(fd, data, start) == len(data)
        finally:
            os.close(fd)

    def truncate(self) -> None:
        if path := self._any(directory=False):
            number, old = self.states[-1][path]
            assert old is not None
            size = self.random.randrange(len(old) + 2000)
            self._next({path: File(number, old[:size].ljust(size, b"\0"))})
            os.truncate(self.top / path, size)

    def rename(self) -> None:
        """Rename a file, sometimes over another one, or a directory."""
        directory = self.random.random() < 0.2
        if not (old := self._any(directory=directory)):
            return
        new = self._new_name()
        if not directory and self.random.random() < 0.5:
            new = self._any(directory=False) or new
        if new == old or new.startswith(f"{old}/"):
            return
        tree = self.states[-1]
        moved = {path: file for path, file in tree.items() if path == old or path.startswith(f"{old}/")}
        self._next({new + path[len(old) :]: file for path, file in moved.items()}, without=set(moved))
        os.rename(self.top / old, self.top / new)

    def remove(self) -> None:
        if path := self._any(directory=False):
            self._next({}, without={path})
            os.unlink(self.top / path)
        empty = [
            path
            for path, file in self.states[-1].items()
            if file.contents is None and not any(other.startswith(f"{path}/") for other in self.states[-1])
        ]
        if empty and self.random.random() < 0.3:
            path = self.random.choice(empty)
            self._next({}, without={path})
            os.rmdir(self.top / path)

    def _sync(self, path: str) -> None:
        last = len(self.states) - 1
        fd = os.open(self.top / path, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
        # a path without uncommitted changes need not commit those of others
        if path:
            number = self.states[last][path].number
            current = _own_state(self.states[last], number)
            while last > self.synced and _own_state(self.states[last - 1], number) == current:
                last -= 1
            self.synced = max(self.synced, last)
        self.syncs += 1

    def _next(self, changed: Tree, without: set[str] = frozenset()) -> None:
        """Record an operation before it starts."""
        self.states.append({path: file for path, file in self.states[-1].items() if path not in without} | changed)

    def _any(self, *, directory: bool) -> str:
        found = [path for path, file in self.states[-1].items() if (file.contents is None) == directory]
        return self.random.choice(found) if found else ""

    def _directory(self) -> str:
        return self._any(directory=True) if self.random.random() < 0.7 else ""

    def _new_name(self) -> str:
        parent = self._directory()
        while True:
            path = os.path.join(parent, f"n{self.random.randrange(10_000)}")
            if path not in self.states[-1]:
                return path

    # -- comparing ---------------------------------------------------------------------------------------------------

    def compare_all(self, top: Path) -> None:
        """Check that the tree, seen at `top`, is as after the last operation."""
        found = found_tree(top)
        expected = {path: file.contents for path, file in self.states[-1].items()}
        assert found.keys() == expected.keys()
        assert [path for path in found if found[path] != expected[path]] == []

    def compare(self) -> None:
        """Check the tree after a crash, and continue from its present state.

        Raises AssertionError unless names and sizes match the state after one operation, the last synced or a later
        one, and every sector of a file has its contents of then or later: overwrites are in place, not copy-on-write.
        """
        found = found_tree(self.top)
        shape = {path: _size(contents) for path, contents in found.items()}
        possible = range(self.synced, len(self.states))
        fitting = [
            number
            for number in possible
            if shape == {path: _size(file.contents) for path, file in self.states[number].items()}
        ]
        assert fitting, f"{self.top.name}: not as after any of the operations {possible}: {self._nearest(shape)}"
        wrong = [self._wrong_contents(found, number) for number in fitting]
        assert "" in wrong, f"{self.top.name}: as after operation {fitting} of {possible}, but {wrong}"
        tree = self.states[fitting[wrong.index("")]]
        self.states = [{path: File(file.number, found[path]) for path, file in tree.items()}]
        self.synced = 0

    def _wrong_contents(self, found: dict[str, bytes | None], number: int) -> str:
        for path, file in self.states[number].items():
            there = found[path]
            if there is None or there == file.contents:
                continue
            later = {
                other.contents
                for state in self.states[number:]
                for other in state.values()
                if other.number == file.number
            }
            for start in range(0, len(there), SECTOR):
                sector = there[start : start + SECTOR]
                if sector not in {
                    (each or b"")[start : start + len(sector)].ljust(len(sector), b"\0") for each in later
                }:
                    return f"{path} has at {start} data that was never written there"
        return ""

    def _nearest(self, shape: dict[str, int | None]) -> str:
        """Describe the difference to the most similar recorded state."""
        found = set(shape.items())
        states = [{(path, _size(file.contents)) for path, file in state.items()} for state in self.states]
        number = min(range(len(states)), key=lambda each: len(states[each] ^ found))
        missing, unexpected = sorted(states[number] - found, key=str), sorted(found - states[number], key=str)
        return f"after {number} there was {missing}, now there is {unexpected}"


def _size(contents: bytes | None) -> int | None:
    return None if contents is None else len(contents)
