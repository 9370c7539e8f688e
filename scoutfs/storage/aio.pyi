"""Binding for libaio: direct I/O that Linux either starts immediately or rejects; see io_submit(2)."""

from collections.abc import Iterable, Sequence
from typing import Protocol

from scoutfs.format.checksum import Buffer

class _Spans(Protocol):
    spans: Sequence[tuple[int, Buffer]]
    writes: bool
    durable: bool

class Context[Transfer: _Spans]:
    fd: int

    def submit(self, fd: int, start: int, transfers: Iterable[Transfer]) -> int: ...
    def completed(self) -> list[tuple[Transfer, int]]: ...
