"""Search for inodes by attribute name, in the srch files (spec 06 §8.1, §8.2)."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.xattr.tags import BadTag, parse_tags
from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError, Magic, Ref
from scoutfs.format.hashes import hash64
from scoutfs.format.keys import Key, SrchType, Zone
from scoutfs.format.srch import PARENT_REFS, SearchEntry, SrchBlock, SrchFile, read_entries, read_parent
from scoutfs.metadata.blocks import BlockReader, DamagedBlock
from scoutfs.metadata.btree import Btree
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.metadata.snapshot import Snapshot

MEMBERS_MAX = 1_000_000
"""Maximum number of entries that a search holds in memory.  A larger result is produced in several passes."""

_HEIGHT_MAX = 7
"""Maximum height of a search file: 2^64 blocks need six levels of parents."""
_HEAD_SIZE = 112
_PARENT = "srch parent block"
_FILE_SIZE = SrchFile.sizeof()
_FIRST_FILE = Key(Zone.SRCH, 0, SrchType.LOG).sort_bytes
_LAST_FILE = Key(Zone.SRCH, 0, SrchType.BLOCKS, NUMBER_MAX, NUMBER_MAX, 255).sort_bytes

Run = Callable[[Callable[[Snapshot], "_Found"]], "_Found"]
"""Type of `Forest.run`."""


class _Found(NamedTuple):
    members: list[SearchEntry]
    end: SearchEntry


def search_xattrs(
    run: Run, name: bytes, first_ino: int = 0, last_ino: int = NUMBER_MAX, *, members_max: int = MEMBERS_MAX
) -> Iterator[int]:
    """Yield the inodes from `first_ino` to `last_ino` that probably have the attribute `name`, in ascending order.

    run: `Forest.run`

    Verify the result: an inode may have lost the attribute since.  Raises BadTag for a name without the srch tag,
    DamagedBlock, and errors from reading items.
    """
    if not parse_tags(name).srch:
        raise BadTag(
            f"attribute {name.decode(errors='backslashreplace')}: only names with the srch tag can be searched"
        )
    hash = hash64(name)
    start = SearchEntry(hash, first_ino, 0)
    final = SearchEntry(hash, last_ino, NUMBER_MAX)
    previous = None
    while start <= final:
        found = run(lambda snapshot, start=start: _search(snapshot, start, final, members_max))  # type: ignore[misc]
        for member in found.members:
            if member.ino != previous:
                yield member.ino
            previous = member.ino
        if found.end >= final:
            return
        start = _after(found.end)


def _search(snapshot: Snapshot, start: SearchEntry, final: SearchEntry, members_max: int) -> _Found:
    """Return the search entries from `start` to `final`, and the end of the range that was actually searched.

    The range ends before `final` if there are too many entries.
    """
    members: set[SearchEntry] = set()
    end = final
    for file, sorted_entries in _files(snapshot):
        for entry in file.entries(start, end, sorted_entries):
            if not start <= entry <= end:
                continue
            members ^= {entry}  # creation and deletion log the same entry, so pairs cancel out
            if len(members) > 2 * members_max:
                kept = sorted(members)
                end = min(end, _before(kept[members_max]))
                members = set(kept[:members_max])
    kept = sorted(members)
    if len(kept) > members_max:
        end = min(end, _before(kept[members_max]))
    return _Found([entry for entry in kept if entry <= end], end)


def _files(snapshot: Snapshot) -> Iterator[tuple[SearchFile, bool]]:
    """Yield (search file, True if its entries are sorted) for all search files."""
    blocks = snapshot.blocks
    for key, _, _, value in Btree(blocks, snapshot.roots.srch_root).items(_FIRST_FILE, _LAST_FILE):
        if len(value) != _FILE_SIZE:
            raise wrong_size(blocks.device.path, key, value, _FILE_SIZE)
        yield SearchFile(blocks, value), Key.from_sort_bytes(key).type == SrchType.BLOCKS
    for tree in snapshot.log_trees:
        yield SearchFile(blocks, tree.srch_file), False


class SearchFile:
    """Reader of one search file, given its 88-byte `scoutfs.format.srch.SrchFile`.  Blocks are numbered from 0."""

    def __init__(self, blocks: BlockReader, value: bytes) -> None:
        self._blocks = blocks
        parsed = SrchFile.parse(value)
        self._ref = Ref(parsed.ref.blkno, parsed.ref.seq)
        self._height = parsed.height
        self._count = parsed.blocks
        self._first = _entry(parsed.first)
        self._last = _entry(parsed.last)
        self._parents: dict[int, tuple[Ref, dict[int, Ref]]] = {}

    def entries(self, first: SearchEntry, last: SearchEntry, sorted_entries: bool) -> Iterator[SearchEntry]:
        """Yield the entries from `first` to `last`, possibly along with others outside that range."""
        if not self._ref.blkno or last < self._first or first > self._last:
            return
        self.check()
        for number in range(self._first_block(first) if sorted_entries else 0, self._count):
            ref, data = self.block(number)
            name = self._blocks.name(ref, "srch block")
            try:
                for entry, _ in read_entries(data, name):
                    if sorted_entries and entry > last:
                        return
                    yield entry
            except BlockError as error:
                raise DamagedBlock(str(error)) from error

    def check(self) -> None:
        """Raise DamagedBlock if the height or the number of blocks is impossible."""
        most = min(PARENT_REFS ** (self._height - 1), self._blocks.device.size // LARGE_BLOCK_SIZE)
        if not 0 < self._height <= _HEIGHT_MAX or self._count > most:
            text = f"a search file of height {self._height} with {self._count} blocks"
            raise DamagedBlock(f"{self._blocks.name(self._ref, 'srch block')}: {text}")

    def refs(self, level: int, start: int = 0) -> Iterator[Ref]:
        """Yield the child references in all parent blocks at `level`, starting at index `start`.

        The reference to the root block itself is never included.
        """
        if level < self._height:
            count = -(-self._count // PARENT_REFS ** (level - 1))
            for number in range(start, count):
                yield self._ref_of(number * PARENT_REFS ** (level - 1), level - 1)

    def _first_block(self, first: SearchEntry) -> int:
        """Return the number of the first block in a sorted file that may contain entries at or after `first`."""
        low = 0
        high = self._count
        while low < high:
            middle = (low + high) // 2
            _, data = self.block(middle)
            head = SrchBlock.parse(data[:_HEAD_SIZE])
            if head.entry_nr and _entry(head.last) < first:
                low = middle + 1
            else:
                high = middle
        return low

    def block(self, number: int) -> tuple[Ref, bytes]:
        """Return the reference to a block of entries, and its 64 KiB of data.  Raises DamagedBlock."""
        ref = self._ref_of(number, 0)
        return ref, self._blocks.read(ref, Magic.SRCH_BLOCK, "srch block")

    def _ref_of(self, number: int, lowest: int) -> Ref:
        """Return a reference to an entry block's ancestor at level `lowest`.  Level 0 is the block itself."""
        ref = self._ref
        for level in range(self._height - 1, lowest, -1):
            index = number // PARENT_REFS ** (level - 1) % PARENT_REFS
            child = self._children(ref, level).get(index)
            if child is None:
                raise DamagedBlock(f"{self._blocks.name(ref, _PARENT)}: child {index} is missing")
            ref = child
        return ref

    def _children(self, ref: Ref, level: int) -> dict[int, Ref]:
        """Return the references in a parent block; the last parent read is cached for each level."""
        known, children = self._parents.get(level, (None, {}))
        if known != ref:
            name = self._blocks.name(ref, _PARENT)
            children = read_parent(self._blocks.read(ref, Magic.SRCH_PARENT, _PARENT), name)
            if len(set(children.values())) != len(children):
                raise DamagedBlock(f"{name}: refers to a block twice")
            self._parents[level] = ref, children
        return children


def _entry(parsed: Any) -> SearchEntry:
    return SearchEntry(parsed.hash, parsed.ino, parsed.id)


def _after(entry: SearchEntry) -> SearchEntry:
    number = _number(entry) + 1
    return SearchEntry(number >> 128, number >> 64 & NUMBER_MAX, number & NUMBER_MAX)


def _before(entry: SearchEntry) -> SearchEntry:
    number = _number(entry) - 1
    return SearchEntry(number >> 128, number >> 64 & NUMBER_MAX, number & NUMBER_MAX)


def _number(entry: SearchEntry) -> int:
    return entry.hash << 128 | entry.ino << 64 | entry.id
