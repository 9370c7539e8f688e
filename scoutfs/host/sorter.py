"""External sort for any number of byte strings, with bounded memory and few file descriptors.

Records that do not fit in memory are written out as sorted *runs*.  The runs of a *level* share one temporary file.
When a level has `FAN_IN` runs, they are merged into one run of the next level.  With the default limits, two levels
hold 768 GiB of records, and three hold 192 TiB.
"""

import errno
import heapq
import marshal
import os
import pickle
import struct
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress

from scoutfs.errors import ScoutfsError

MEMORY_MAX = 12 << 20
"""Memory limit in bytes for the records of one sorter.  Beyond it, records spill to temporary files.

Reading the runs of a full level takes about as much memory again.
"""
FAN_IN = 256
"""Number of runs at which a level is merged."""

_RECORD_COST = 45
"""Bytes of memory that a record takes in addition to its contents."""
_BUFFER = 4096
"""Bytes in the write buffer of a level.  Python's default of 128 KiB would exceed the limit of a small sorter."""
_BATCH_LENGTH = struct.Struct("<Q")


class Sorter:
    """A collection of byte strings that iterates in ascending order, and spills to disk when it grows large.

    Add all records first, then iterate as often as needed.  Both raise ScoutfsError if a temporary file fails.  The
    temporary files are anonymous, so they disappear when the process exits.
    """

    def __init__(self, memory_max: int = MEMORY_MAX) -> None:
        self._memory_max = memory_max
        self._records: list[bytes] = []
        self._used = 0
        self._levels: list[_Level] = []
        """The levels, starting with the one that has the shortest runs."""
        self.count = 0

    def add(self, record: bytes) -> None:
        """Add a record."""
        self._records.append(record)
        self.count += 1
        self._used += len(record) + _RECORD_COST
        if self._used > self._memory_max:
            self._spill()

    def __iter__(self) -> Iterator[bytes]:
        self._records.sort()
        if not self._levels:
            return iter(self._records)
        runs = [run for level in self._levels for run in level.runs()]
        return heapq.merge(*runs, self._records)

    def close(self) -> None:
        """Delete all records."""
        for level in self._levels:
            level.close()
        self._levels = []
        self._records = []

    def _spill(self) -> None:
        self._records.sort()
        self._add_run(0, self._records)
        self._records = []
        self._used = 0
        number = 0
        while len(self._levels[number]) == FAN_IN:
            full = self._levels[number]
            number += 1
            self._add_run(number, heapq.merge(*full.runs()))
            full.clear()

    def _add_run(self, number: int, records: Iterable[bytes]) -> None:
        if number == len(self._levels):
            self._levels.append(_Level(self._memory_max // FAN_IN))
        self._levels[number].add_run(records)


def sorted_values[Value](pairs: Iterable[tuple[bytes, Value]]) -> Iterator[Value]:
    """Yield the values of (key, value) pairs in key order.  No key may be a prefix of a longer key."""
    with closing(Sorter(MEMORY_MAX)) as sorter:
        for key, value in pairs:
            sorter.add(key + pickle.dumps(value) + len(key).to_bytes(4, "big"))
        for record in sorter:
            yield pickle.loads(record[int.from_bytes(record[-4:], "big") : -4])


class _Level:
    """Sorted runs, stored back to back in one temporary file.  Its length is the number of runs.

    A run is a series of batches of records, each preceded by its length in bytes.

    batch_memory: approximate bytes of memory for one batch, which is all that the reader of a run holds
    """

    def __init__(self, batch_memory: int) -> None:
        self._batch_memory = batch_memory
        self._spans: list[tuple[int, int]] = []
        """The start and end offset of each run."""
        self._directory = _temporary_directory()
        with self._explained():
            self._file = tempfile.TemporaryFile(buffering=_BUFFER, dir=self._directory)  # noqa: SIM115 - see `close`

    def __len__(self) -> int:
        return len(self._spans)

    def add_run(self, records: Iterable[bytes]) -> None:
        """Append a run of records, which must be in ascending order."""
        with self._explained():
            start = self._file.tell()
            for batch in _batches(records, self._batch_memory):
                data = marshal.dumps(batch)
                self._file.write(_BATCH_LENGTH.pack(len(data)) + data)
            self._file.flush()
            self._spans.append((start, self._file.tell()))

    def runs(self) -> list[Iterator[bytes]]:
        """Return a new iterator for each run.  All iterators are independent of each other."""
        return [self._read_run(start, end) for start, end in self._spans]

    def clear(self) -> None:
        """Delete all runs, and free their space."""
        with self._explained():
            self._file.seek(0)
            self._file.truncate()
        self._spans = []

    def close(self) -> None:
        """Delete the file."""
        # After a failed write, closing tries to flush the buffer again.  That data is no longer needed.
        with suppress(OSError):
            self._file.close()

    def _read_run(self, offset: int, end: int) -> Iterator[bytes]:
        while offset < end:
            with self._explained():
                (length,) = _BATCH_LENGTH.unpack(os.pread(self._file.fileno(), _BATCH_LENGTH.size, offset))
                offset += _BATCH_LENGTH.size
                batch = marshal.loads(os.pread(self._file.fileno(), length, offset))
            offset += length
            yield from batch

    @contextmanager
    def _explained(self) -> Iterator[None]:
        """Turn an OSError into a ScoutfsError that names the cause and its remedy."""
        try:
            yield
        except OSError as error:
            text = f"temporary files in {self._directory}: {error.strerror}: nothing was changed; {_remedy(error)}"
            raise ScoutfsError(text, error.errno or errno.EIO) from error


def _batches(records: Iterable[bytes], memory: int) -> Iterator[list[bytes]]:
    """Split records into lists, and end each list with the record that makes it take `memory` bytes or more."""
    batch = []
    used = 0
    for record in records:
        batch.append(record)
        used += len(record) + _RECORD_COST
        if used >= memory:
            yield batch
            batch = []
            used = 0
    if batch:
        yield batch


def _temporary_directory() -> str:
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        # No candidate accepted a file, and `tempfile` hides the reason.  Trying the first one again reveals it.
        return os.environ.get("TMPDIR") or "/tmp"


def _remedy(error: OSError) -> str:
    match error.errno:
        case errno.ENOSPC | errno.EDQUOT:
            return "set TMPDIR to a directory with more space"
        case errno.EMFILE:
            return "raise the limit on open files with `ulimit -n`"
        case errno.ENFILE:
            return "stop other programs, or raise the sysctl fs.file-max"
        case errno.EFBIG:
            return "raise `ulimit -f`, or set TMPDIR to a directory on a filesystem that allows larger files"
        case _:
            return "set TMPDIR to a writable directory on a working device"
