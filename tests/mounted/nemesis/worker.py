"""The load of one mount: `worker.py MOUNT JOURNALS NAME` writes, syncs, removes, reads and trims until it is killed.

The contents of a file follow from its name.  The worker reports to the file JOURNALS/NAME, outside of the volume, in
lines of the time and one of these:

    written PATH        covered by the next `synced` or `appended`
    removing PATH       may be gone from now on
    removed PATH        covered like `written`
    synced
    appended NUMBER     its record of that number is in the shared log, and is synced
    counted FILE NUMBER it has raised a counter to that number under a lock, and synced it
    trimmed BYTES       it has discarded free blocks
    unsynced TEXT       the sync of a file that all workers change has failed
    error TEXT          another system call has failed
    wrong TEXT          a read has returned wrong or stale data

Uses only the standard library, to start quickly.
"""

import contextlib
import fcntl
import hashlib
import itertools
import os
import random
import sqlite3
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator

DIRECTORIES = ("a", "b", "c")
BYSTANDERS = tuple(f"bystanders/{number}" for number in range(40))
"""Files that nothing changes after the start."""
LOG = "log"
RECORD_SIZE = 32
COUNTERS = {"flock": fcntl.flock, "fcntl": fcntl.lockf}
"""Files with a number, and the call that locks each."""
DATABASE = "sqlite"
"""Database whose rows are numbered without a gap."""
SHARED_FILES = (LOG, *COUNTERS, DATABASE, f"{DATABASE}-journal", ".")
"""Files that all workers change and sync."""

_SIZES = (1, 700, 4096, 20_000, 70_000, 300_000)
_KEPT = 12
_PAUSE = 0.1
_TAIL = 4096
_FITRIM, _TRIM_RANGE = 0xC0185879, struct.Struct("=QQQ")


class SyncFailed(Exception):
    """Failure to sync one of `SHARED_FILES`."""


def contents(path: str) -> bytes:
    """Return the contents of the file with this relative path."""
    stream = hashlib.shake_128(path.encode())
    return stream.digest(_SIZES[stream.digest(1)[0] % len(_SIZES)])


def record(name: str, number: int) -> bytes:
    """Return a record of the shared log."""
    return f"{name} {number}".encode().ljust(RECORD_SIZE - 1) + b"\n"


def read(path: str) -> bytes:
    """Return the contents of a file, from the device if it is not changed."""
    with opened(path, os.O_RDONLY) as fd:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        return b"".join(iter(lambda: os.read(fd, 1 << 20), b""))


@contextlib.contextmanager
def opened(path: str, flags: int) -> Iterator[int]:
    """Yield the descriptor of a file."""
    fd = os.open(path, flags, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)


def database(path: str, timeout: float) -> contextlib.closing[sqlite3.Connection]:
    """Return a connection to the database, with a rollback journal; it waits `timeout` seconds for locks."""
    return contextlib.closing(sqlite3.connect(path, timeout=timeout, isolation_level=None))


class Worker:
    """The load, in the working directory."""

    def __init__(self, journals: str, name: str) -> None:
        self._journals, self._name = journals, name
        self._journal = os.open(f"{journals}/{name}", os.O_WRONLY | os.O_APPEND)
        self._random = random.Random(name)
        self._numbers = itertools.count()
        self._own: deque[str] = deque()
        self._foreign: deque[str] = deque(maxlen=50)

    def run(self) -> None:
        """Work without end."""
        steps = self._append, self._create, self._remove, self._count, self._append, self._read, self._insert
        for step in itertools.cycle((*steps, self._trim, *steps)):
            try:
                step()
            except (SyncFailed, OSError, sqlite3.Error) as error:
                event = "unsynced" if isinstance(error, SyncFailed) else "error"
                self._report(f"{event} {step.__name__[1:]}: {error}")
                time.sleep(_PAUSE)
            time.sleep(_PAUSE * self._random.random())

    def _append(self) -> None:
        number = next(self._numbers)
        with opened(LOG, os.O_WRONLY | os.O_APPEND) as fd:
            os.write(fd, record(self._name, number))
            _sync_shared(fd)
            self._report(f"appended {number}")

    def _count(self) -> None:
        for name, lock in COUNTERS.items():
            with opened(name, os.O_RDWR) as fd:
                lock(fd, fcntl.LOCK_EX)
                number = int(os.pread(fd, RECORD_SIZE, 0)) + 1
                time.sleep(_PAUSE * self._random.random() / 4)  # so that faults hit holders
                os.pwrite(fd, b"%d" % number, 0)
                _sync_shared(fd)
                self._report(f"counted {name} {number}")

    def _insert(self) -> None:
        try:
            with database(DATABASE, 2.0) as rows:
                rows.executescript("PRAGMA synchronous = EXTRA; BEGIN IMMEDIATE")
                number = rows.execute("INSERT INTO rows (data) VALUES (randomblob(500))").lastrowid
                rows.execute("COMMIT")
                self._report(f"counted {DATABASE} {number}")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode in (sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_DIR_FSYNC):
                raise SyncFailed(error.sqlite_errorname) from error
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise

    def _create(self) -> None:
        directory = self._random.choice(DIRECTORIES)
        for _ in range(self._random.randint(1, 6)):
            path = f"{directory}/{self._name}.{next(self._numbers)}"
            with opened(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as fd:
                self._own.append(path)
                data = contents(path)
                while data:
                    data = data[os.write(fd, data) :]
                self._report(f"written {path}")
                if self._random.random() < 0.3:
                    os.fsync(fd)
                    self._report("synced")

    def _remove(self) -> None:
        """Remove old files, so that other files get their blocks."""
        while len(self._own) > _KEPT:
            path = self._own.popleft()
            self._report(f"removing {path}")
            os.unlink(path)
            self._report(f"removed {path}")

    def _trim(self) -> None:
        with opened(".", os.O_RDONLY) as fd:
            _, length, _ = _TRIM_RANGE.unpack(fcntl.ioctl(fd, _FITRIM, _TRIM_RANGE.pack(0, 2**64 - 1, 0)))
        self._report(f"trimmed {length}")

    def _read(self) -> None:
        """Read what another worker has reported, and a bystander."""
        other = self._random.choice(sorted(os.listdir(self._journals), key=int)[-8:])
        with opened(f"{self._journals}/{other}", os.O_RDONLY) as fd:
            tail = os.pread(fd, _TAIL, max(0, os.fstat(fd).st_size - _TAIL)).decode()
        lines = [line.split() for line in tail.split("\n")[1:-1]]
        self._foreign += [words[2] for words in lines if words[1] == "written"][-3:]
        for words in [words for words in lines if words[1] == "appended"][-1:]:
            if not _log_has(record(other, int(words[2]))):
                self._report(f"wrong {LOG} lacks the synced record {words[2]} of worker {other}")
        if self._foreign:
            path = self._random.choice(self._foreign)
            with contextlib.suppress(FileNotFoundError):
                if not contents(path).startswith(read(path)):
                    self._report(f"wrong {path} has bytes that were never written to it")
        path = self._random.choice(BYSTANDERS)
        if read(path) != contents(path):
            self._report(f"wrong {path} has changed")

    def _report(self, text: str) -> None:
        os.write(self._journal, f"{time.time():.3f} {text}\n".encode())


def _sync_shared(fd: int) -> None:
    try:
        os.fsync(fd)
    except OSError as error:
        raise SyncFailed(error) from error


def _log_has(wanted: bytes) -> bool:
    with opened(LOG, os.O_RDONLY) as fd:
        return any(wanted in os.pread(fd, _TAIL, at) for at in reversed(range(0, os.fstat(fd).st_size, _TAIL)))


if __name__ == "__main__":
    top, *arguments = sys.argv[1:]
    os.chdir(top)
    Worker(*arguments).run()
