"""Linked lists of free metadata blocks, which transactions allocate from and free to (spec 04 §6.1, §6.3)."""

from array import array
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from scoutfs.format.alloc import LIST_MAX_BLOCKS, build_list_block, read_list_block
from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO, NO_REF, BlockError, Magic, Ref
from scoutfs.metadata.blocks import DamagedBlock, StaleBlockError
from scoutfs.metadata.writer import BlockWriter

_KIND = "list of blocks"
_COUNT_MAX = 2**64 - 1


class ListHead(NamedTuple):
    """Head of a block list (`scoutfs.format.alloc.AllocListHead`).

    ref: reference to the first block of the list
    total_nr: number of entries in all blocks
    first_nr: number of entries in the first block
    """

    ref: Ref = NO_REF
    total_nr: int = 0
    first_nr: int = 0
    flags: int = 0

    @classmethod
    def of(cls, parsed: Any) -> ListHead:
        """Convert a parsed `scoutfs.format.alloc.AllocListHead`."""
        return cls(Ref(parsed.ref.blkno, parsed.ref.seq), parsed.total_nr, parsed.first_nr, parsed.flags)

    def fields(self) -> dict[str, Any]:
        """Return the fields of a `scoutfs.format.alloc.AllocListHead`."""
        return self._asdict() | {"ref": self.ref._asdict(), "total_nr": min(self.total_nr, _COUNT_MAX)}


NO_LIST = ListHead()
"""Head of an empty list."""


class ListNode:
    """Mutable, decoded block of a block list.

    next: reference to the next block in the list
    blknos: the entries, which are block numbers
    start: index of the first entry within the on-disk array
    """

    magic = Magic.ALLOC_LIST

    def __init__(self, next: Ref = NO_REF, blknos: Iterable[int] = (), start: int = 0) -> None:
        self.next = next
        self.blknos = array("Q", blknos)
        self.start = start
        self._unsorted = len(self.blknos)
        """Number of entries at the front after which all are known to be in ascending order."""

    def copy(self) -> ListNode:
        """Return an independent copy of this block."""
        node = ListNode(self.next, self.blknos, self.start)
        node._unsorted = self._unsorted
        return node

    def add(self, blknos: Sequence[int]) -> None:
        """Append entries while there is room at the end of the on-disk array, and prepend the rest."""
        room = LIST_MAX_BLOCKS - self.start - len(self.blknos)
        self.blknos.extend(blknos[:room])
        in_front = array("Q", blknos[room:])
        in_front.reverse()
        self.blknos[:0] = in_front
        self.start -= len(in_front)
        if blknos:
            self._unsorted = len(self.blknos)

    def prepend(self, blknos: Sequence[int]) -> None:
        """Insert entries at the front, in the given order."""
        self.blknos[:0] = array("Q", blknos)
        self.start = max(self.start - len(blknos), 0)
        self._unsorted += len(blknos)

    def rearrange(self, front: Sequence[int], lowest: int) -> list[int]:
        """Make `front` the first entries.  Remove and return the entries below `lowest`, and those that do not fit."""
        others = [blkno for blkno in self.blknos if blkno not in front]
        kept = [*front, *(blkno for blkno in others if blkno >= lowest)]
        self.blknos = array("Q", kept[:LIST_MAX_BLOCKS])
        self.start = 0
        self._unsorted = len(self.blknos)
        return [blkno for blkno in others if blkno < lowest] + kept[LIST_MAX_BLOCKS:]

    def take(self, count: int) -> list[int]:
        """Remove entries from the front and return them."""
        taken = self.blknos[:count].tolist()
        del self.blknos[:count]
        self.start = self.start + count if self.blknos else 0
        self._unsorted = max(self._unsorted - count, 0)
        return taken

    def sort(self, except_last: int = 0) -> None:
        """Sort the entries in ascending order, but leave the last `except_last` entries where they are."""
        if self._unsorted:
            count = max(len(self.blknos) - except_last, 0)
            self.blknos[:count] = array("Q", sorted(self.blknos[:count]))
            self._unsorted = len(self.blknos) if except_last else 0

    def run(self) -> int:
        """Return the number of entries at the front that are consecutive block numbers."""
        first = self.blknos[0]
        for count, blkno in enumerate(self.blknos):
            if blkno != first + count:
                return count
        return len(self.blknos)

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the encoded 64 KiB block, including its header and checksum."""
        return build_list_block(fsid, ref, self.blknos, start=self.start, next=self.next)

    def clean(self) -> tuple[ListNode, int]:
        """Return (block, memory cost in bytes) for a reader's cache.  The block must not be modified afterwards."""
        return self, LARGE_BLOCK_SIZE


class BlockList:
    """Block list that a single writer modifies.  `head` always reflects its current state."""

    def __init__(self, head: ListHead = NO_LIST) -> None:
        self.head = head

    def counted(self, change: int) -> None:
        """Update the head's counts after `change` entries were added to the first block, or removed if negative."""
        nr = self.head.first_nr + change
        self.head = self.head._replace(first_nr=nr, total_nr=max(nr, self.head.total_nr + change))


def read_node(writer: BlockWriter, ref: Ref) -> ListNode:
    """Return the list block that `ref` refers to: the block itself if it is dirty, otherwise a mutable copy.

    Raises DamagedBlock or DeviceError.  A list has only one writer, so an unexpected block is corrupt, not stale.
    """
    node = writer.find(ref, ListNode, _KIND)
    if node is not None:
        return node
    try:
        return writer.reader.decoded(ref, Magic.ALLOC_LIST, _KIND, partial(_decoded, writer, ref)).copy()
    except StaleBlockError as error:
        raise DamagedBlock(str(error)) from error


def _decoded(writer: BlockWriter, ref: Ref, data: bytes) -> tuple[ListNode, int]:
    try:
        block = read_list_block(data, writer.name(ref, _KIND))
    except BlockError as error:
        raise DamagedBlock(str(error)) from error
    return ListNode(block.next, _possible(writer, ref, block.blknos), block.start), LARGE_BLOCK_SIZE


def _possible(writer: BlockWriter, ref: Ref, blknos: Sequence[int]) -> Sequence[int]:
    """Return the valid block numbers in `blknos`, and report any that are out of range or duplicated.

    A duplicate would be allocated twice, and the block would be overwritten.
    """
    reader = writer.reader
    if not blknos:
        return blknos
    if min(blknos) < META_START_BLKNO or not reader.is_metadata(max(blknos)):
        writer.report_damage(f"{_KIND} {ref.blkno}", "has entries that are not metadata blocks of the device")
        blknos = [blkno for blkno in blknos if blkno >= META_START_BLKNO and reader.is_metadata(blkno)]
    if len(set(blknos)) < len(blknos):
        writer.report_damage(f"{_KIND} {ref.blkno}", "has the same entry more than once")
        blknos = list(dict.fromkeys(blknos))
    return blknos


def read_first(writer: BlockWriter, list: BlockList) -> ListNode:
    """Return a mutable version of the first block of a list, or a new block if the list is empty.

    If the counts in the list's head do not match the block, they are reported and corrected.
    """
    head = list.head
    node = read_node(writer, head.ref) if head.ref.blkno else ListNode()
    count = len(node.blknos)
    total = head.total_nr
    if count != head.first_nr:
        text = f"has {count} entries, its head says {head.first_nr}"
        total = max(total + count - head.first_nr, count)
    elif total < count:
        text = f"has {count} entries, its head says that all blocks of the list have {total}"
        total = count
    else:
        return node
    writer.report_damage(f"{_KIND} {head.ref.blkno}", text)
    list.head = head._replace(first_nr=count, total_nr=total)
    return node
