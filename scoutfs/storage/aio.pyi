"""Binding of libaio: direct reads and writes that the kernel either starts at once or refuses, see io_submit(2)."""

from collections.abc import Iterable
from typing import Generic, TypeVar

from scoutfs.format.checksum import Buffer

_Tag = TypeVar("_Tag")

class Context(Generic[_Tag]):
    fd: int

    def submit(self, fd: int, start: int, spans: Iterable[tuple[int, Buffer]], writes: bool, tag: _Tag) -> int: ...
    def completed(self) -> list[tuple[_Tag, int]]: ...
