"""Types of the compiled module `block_codec.pyx`."""

from collections.abc import Sequence
from typing import overload

from scoutfs.format.block import Ref

class Column[T](Sequence[T]):
    def __len__(self) -> int: ...
    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...

def encode_leaf(
    fsid: int, blkno: int, block_seq: int, keys: list[bytes], seqs: list[int], flags: list[int], values: list[bytes]
) -> bytes | None: ...
def decode_leaf(data: bytes) -> tuple[Column[bytes], Column[int], Column[int], Column[bytes], int] | None: ...
def encode_parent(
    fsid: int, blkno: int, block_seq: int, level: int, keys: list[bytes], refs: list[Ref]
) -> bytes | None: ...
