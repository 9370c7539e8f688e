"""External sort for any number of byte strings in bounded memory."""

from __future__ import annotations

import heapq
import marshal
import pickle
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import IO, TypeVar

from scoutfs.errors import ScoutfsError

MEMORY_MAX = 12 << 20
"""Memory limit in bytes for the records of one sorter.  Beyond it, records spill to temporary files."""

_RECORD_COST = 45
_BATCH = 256

_Value = TypeVar("_Value")


class Sorter:
    """A collection of byte strings that iterates in ascending order, and spills to disk when it grows large.

    Add all records first, then iterate as often as needed.  The temporary files are anonymous, so they disappear when
    the process exits.
    """

    def __init__(self, memory_max: int = MEMORY_MAX) -> None:
        self._memory_max = memory_max
        self._records: list[bytes] = []
        self._used = 0
        self._runs: list[IO[bytes]] = []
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
        if not self._runs:
            return iter(self._records)
        return heapq.merge(*map(_run, self._runs), self._records)

    def close(self) -> None:
        """Delete all records."""
        for run in self._runs:
            run.close()
        self._runs = []
        self._records = []

    def _spill(self) -> None:
        try:
            self._write_run()
        except OSError as error:
            text = f"temporary files in {tempfile.gettempdir()}: {error.strerror}: nothing was changed; set TMPDIR"
            raise ScoutfsError(f"{text} to a directory with more space", error.errno or 0) from error

    def _write_run(self) -> None:
        self._records.sort()
        run = tempfile.TemporaryFile()  # noqa: SIM115 - open until `close`
        for start in range(0, len(self._records), _BATCH):
            marshal.dump(self._records[start : start + _BATCH], run)
        run.flush()
        self._runs.append(run)
        self._records = []
        self._used = 0


def sorted_values(pairs: Iterable[tuple[bytes, _Value]]) -> Iterator[_Value]:
    """Yield the values of (key, value) pairs in key order.  No key may be a prefix of a longer key."""
    with closing(Sorter(MEMORY_MAX)) as sorter:
        for key, value in pairs:
            sorter.add(key + pickle.dumps(value) + len(key).to_bytes(4, "big"))
        for record in sorter:
            yield pickle.loads(record[int.from_bytes(record[-4:], "big") : -4])


def _run(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the records of a sorted run.  Several iterations over the same file may be interleaved."""
    place = 0
    end = file.seek(0, 2)
    while place < end:
        file.seek(place)
        records = marshal.load(file)
        place = file.tell()
        yield from records
