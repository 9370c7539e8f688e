"""Binding for libaio: direct I/O that Linux either starts immediately or rejects; see io_submit(2)."""

from collections.abc import Iterable, Sequence
from typing import Generic, Protocol, TypeVar

from scoutfs.format.checksum import Buffer

class _Spans(Protocol):
    spans: Sequence[tuple[int, Buffer]]
    writes: bool
    durable: bool

_Transfer = TypeVar("_Transfer", bound=_Spans)

class Context(Generic[_Transfer]):
    fd: int

    def submit(self, fd: int, start: int, transfers: Iterable[_Transfer]) -> int: ...
    def completed(self) -> list[tuple[_Transfer, int]]: ...
