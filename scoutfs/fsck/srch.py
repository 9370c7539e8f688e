"""Checks of search files and their compactions (spec 06 §8)."""

from collections.abc import Callable, Container, Iterator
from typing import Any

from scoutfs.format.block import BlockError, Magic, Ref
from scoutfs.format.keys import Key, SrchType, Zone
from scoutfs.format.srch import (
    COMPACT_FILES,
    PARENT_REFS,
    SearchEntry,
    SrchBlock,
    SrchCompact,
    SrchCompactFlag,
    SrchFile,
    read_entries,
    read_parent,
)
from scoutfs.fsck.blocks import Blocks
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.text import key_text
from scoutfs.fsck.tree import FOREIGN, TreeRules, Walker

_FILE = SrchFile.sizeof()
_COMPACT = SrchCompact.sizeof()
_SIZES = {SrchType.LOG: _FILE, SrchType.BLOCKS: _FILE, SrchType.PENDING: _COMPACT, SrchType.BUSY: _COMPACT}
_HEIGHT_MAX = 7
_ENTRIES_OFFSET = 112


def _problem_of(item: Any) -> str | None:
    size = _SIZES.get(item.key.type) if item.key.zone == Zone.SRCH else None
    if size is None:
        return FOREIGN
    return None if len(item.value) == size else f"{len(item.value)} bytes, expected {size}"


_SRCH = TreeRules("srch_root", _problem_of)


class SearchFiles:
    """Checker for search files. It passes every entry that it finds to the `take` callback."""

    def __init__(self, blocks: Blocks, walker: Walker, take: Callable[[SearchEntry], None]) -> None:
        self._blocks = blocks
        self._walker = walker
        self._take = take
        self._report = blocks.report

    def tree(self, root: Any, mounted: Container[int]) -> list[Any]:
        """Check the tree of search files and the files themselves; return the parsed compactions."""
        compactions = []
        found: set[int] = set()
        lost = self._blocks.lost
        for item in self._walker.items(root, _SRCH):
            key = item.key
            if key.type in (SrchType.PENDING, SrchType.BUSY):
                compactions.append(self._compaction(key, SrchCompact.parse(item.value)))
                if key.type == SrchType.BUSY and key.second not in mounted:
                    self._wrong_item(key, f"it is assigned to node {key.second:016x}, which is not recorded")
                continue
            file = SrchFile.parse(item.value)
            found.add(file.ref.blkno)
            expected = (file.ref.blkno, 0) if key.type == SrchType.LOG else (file.blocks, file.ref.blkno)
            if (key.second, key.third) != expected:
                self._wrong_item(key, f"its value belongs to key {expected[0]}.{expected[1]}")
            self.file(file, key_text(key), is_sorted=key.type == SrchType.BLOCKS)
        if lost == self._blocks.lost:
            for compaction in compactions:
                self._check_inputs(compaction, found)
        return compactions

    def _check_inputs(self, compaction: Any, found: set[int]) -> None:
        """Check that a compaction's input files are in the tree or, if it is deleting them, that they are not."""
        deleting = bool(compaction.flags & SrchCompactFlag.DELETE)
        for each in list(compaction["in"])[: min(compaction.nr, COMPACT_FILES)]:
            blkno = each.sfl.ref.blkno
            if (blkno in found) == deleting:
                text = f"it deletes file {blkno}, which is in use" if deleting else f"its input {blkno} does not exist"
                name = f"search compaction {compaction.id:#x}"
                self._report.add(Kind.SRCH_ITEM, "srch_root", key=name, problem=text)

    def file(self, file: Any, name: str, *, is_sorted: bool = False) -> None:
        """Check a search file, given its parsed `SrchFile`. With `is_sorted`, also check the order of its entries."""
        if not file.ref.blkno:
            if file.blocks or file.entries or file.height:
                self._wrong_file(name, "blocks", file.blocks, 0)
            return
        if not 0 < file.height <= _HEIGHT_MAX:
            self._wrong_file(name, "height", file.height, f"1 to {_HEIGHT_MAX}")
            return
        lost = self._blocks.lost
        blocks = 0
        entries = 0
        first = None  # the smallest entry so far
        last = None  # the greatest entry so far
        previous = None  # the final entry of the previous block
        for index, (number, blkno, data) in enumerate(self._leaves(file, name)):
            if number != index and lost == self._blocks.lost:
                self._report.add(Kind.SRCH_FILE, name, field="block", stored=number, expected=index)
            blocks += 1
            found = self._block(data, blkno, name)
            entries += len(found)
            if not found:
                continue
            if is_sorted and ([*found] != sorted(found) or (previous is not None and found[0] < previous)):
                self._report.add(Kind.SRCH_ORDER, name, blkno=blkno)
            previous = found[-1]
            first = min(found) if first is None else min(first, *found)
            last = max(found) if last is None else max(last, *found)
            for entry in found:
                self._take(entry)
        if lost != self._blocks.lost:
            return
        ends = _entry(file.first), _entry(file.last)
        if first is None and ends != (SearchEntry(), SearchEntry()):
            self._report.add(Kind.SRCH_EMPTY, name)
        for field, stored, expected in (
            ("blocks", file.blocks, blocks),
            ("entries", file.entries, entries),
            ("first", ends[0], first or ends[0]),
            ("last", ends[1], last or ends[1]),
        ):
            if stored != expected:
                self._wrong_file(name, field, _text(stored), _text(expected))

    def claim_output(self, compaction: Any) -> None:
        """Claim the output blocks of a compaction, or the remaining blocks of the files that it deletes."""
        name = f"search compaction {compaction.id:#x}"
        if not compaction.flags & SrchCompactFlag.DELETE:
            if compaction.out.ref.blkno:
                for _ in self._leaves(compaction.out, name):
                    pass
            return
        for index in range(min(compaction.nr, COMPACT_FILES)):
            self._claim_deleted(compaction["in"][index])

    def _claim_deleted(self, deleted: Any) -> None:
        """Claim the blocks of a partly deleted search file that have not been freed yet.

        Deletion proceeds level by level. At level `pos`, the blocks with indexes below `blk` are already free. The root
        is freed last, as if it were the child of one more level.
        """
        file = deleted.sfl
        has_root = file.ref.blkno and (deleted.pos, deleted.blk) <= (file.height, 0)
        pending = [(Ref(file.ref.blkno, file.ref.seq), file.height - 1, 0)] if has_root else []
        while pending:
            ref, level, number = pending.pop()
            data = self._blocks.read_softly(ref, Magic.SRCH_PARENT if level > 0 else Magic.SRCH_BLOCK)
            if data is None or level <= 0:
                continue
            for index, child in read_parent(data, "").items():
                place = number * PARENT_REFS + index
                if level > deleted.pos or (level == deleted.pos and place >= deleted.blk):
                    pending.append((child, level - 1, place))

    def _compaction(self, key: Key, parsed: Any) -> Any:
        known = sum(SrchCompactFlag)
        if parsed.nr > COMPACT_FILES or parsed.flags & ~known:
            self._wrong_item(key, f"{parsed.nr} input files, flags {parsed.flags:#x}")
        elif parsed.id != (key.second if key.type == SrchType.PENDING else key.third):
            self._wrong_item(key, f"its value belongs to compaction {parsed.id}")
        return parsed

    def _leaves(self, file: Any, name: str) -> Iterator[tuple[int, int, bytes]]:
        """Yield the index in the file, the block number and the contents of each leaf block, in order."""
        pending = [(Ref(file.ref.blkno, file.ref.seq), file.height - 1, 0)]
        while pending:
            ref, level, number = pending.pop()
            magic = Magic.SRCH_PARENT if level else Magic.SRCH_BLOCK
            data = self._blocks.read(ref, magic, name)
            if data is None:
                continue
            if not level:
                yield number, ref.blkno, data
                continue
            children = [
                (child, level - 1, number + index * PARENT_REFS ** (level - 1))
                for index, child in read_parent(data, name).items()
            ]
            pending += reversed(children)

    def _block(self, data: bytes, blkno: int, name: str) -> list[SearchEntry]:
        head = SrchBlock.parse(data[:_ENTRIES_OFFSET])
        entries: list[SearchEntry] = []
        size = 0
        try:
            for entry, length in read_entries(data, "entries"):
                entries.append(entry)
                size += length
        except BlockError as error:
            self._report.add(Kind.SRCH_BLOCK, name, blkno=blkno, problem=str(error))
            self._blocks.lost += 1
            return entries
        expected = (
            (min(entries), max(entries), entries[-1]) if entries else (SearchEntry(), SearchEntry(), SearchEntry())
        )
        for field, wanted in zip(("first", "last", "tail"), expected):
            if entries and _entry(head[field]) != wanted:
                text = f"{field} is {_text(_entry(head[field]))}, but its entries have {_text(wanted)}"
                self._report.add(Kind.SRCH_BLOCK, name, blkno=blkno, problem=text)
        if size != head.entry_bytes:
            text = f"entry_bytes is {head.entry_bytes}, but its entries take {size}"
            self._report.add(Kind.SRCH_BLOCK, name, blkno=blkno, problem=text)
        return entries

    def _wrong_item(self, key: Key, problem: str) -> None:
        self._report.add(Kind.SRCH_ITEM, "srch_root", key=key_text(key), problem=problem)

    def _wrong_file(self, name: str, field: str, stored: Any, expected: Any) -> None:
        self._report.add(Kind.SRCH_FILE, name, field=field, stored=stored, expected=expected)


def _entry(parsed: Any) -> SearchEntry:
    return SearchEntry(parsed.hash, parsed.ino, parsed.id)


def _text(value: Any) -> Any:
    return f"{value.hash:016x}.{value.ino}.{value.id}" if isinstance(value, SearchEntry) else value
