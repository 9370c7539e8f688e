"""Checks of a volume after a power cut: no damage, and all synced changes are present."""

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, field, replace

from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.xattr.indexes import IndexedInode
from scoutfs.format.block import is_sealed
from scoutfs.format.keys import InodeIndexType
from scoutfs.fsck.check import check_volume
from scoutfs.fsck.kinds import Kind, Severity
from scoutfs.storage import Device, read_super_block
from scoutfs.storage.volume import SUPER_OFFSET, Volume
from tests.client.file_trees import ABSENT, Found, State, found_tree
from tests.client.power_cuts import SECTOR, ZEROS, Cut, Flush, TrackedImage, Write
from tests.client.recovery import LogReader, recover, replayed_volume
from tests.memory import PAGE, Image, MemoryIO
from tests.memory_volume import snapshot

SUPER_PAGE = SUPER_OFFSET // PAGE


@dataclass
class History:
    """History of a tree: its state after each operation, start and end of each operation, and syncs.

    Times are lengths of the log of the devices.  `synced` has, for each sync, its end, and the number of operations
    that had ended before it began.
    """

    name: bytes
    states: list[State] = field(default_factory=lambda: [ABSENT])
    begun: list[int] = field(default_factory=list)
    ended: list[int] = field(default_factory=list)
    synced: list[tuple[int, int]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._by_shape: dict[frozenset, list[int]] = defaultdict(list)
        self._known = 0

    def possible(self, place: int) -> range:
        """Return the numbers of operations after which the tree may be found if the power was cut at `place`."""
        first = max((count for time, count in self.synced if time < place), default=0)
        return range(first, bisect_right(self.begun, place) + 1)

    def last_change(self, ino: int, count: int) -> int:
        """Return the number of operations, at most `count`, after which an inode last changed; 0 if it never did."""
        while count and _of_inode(self.states[count], ino) == _of_inode(self.states[count - 1], ino):
            count -= 1
        return count

    def first_with_size(self, ino: int, count: int) -> int:
        """Return the least number of operations after which a file had the size that it has after `count`."""
        size = len(self.states[count].contents[ino])
        sizes = (len(state.contents[ino]) if ino in state.contents else None for state in self.states)
        return next(number for number, each in enumerate(sizes) if each == size)

    def with_shape(self, shape: frozenset) -> list[int]:
        """Return the numbers of operations after which the tree had this shape."""
        for number in range(self._known, len(self.states)):
            self._by_shape[self.states[number].shape].append(number)
        self._known = len(self.states)
        return self._by_shape.get(shape, [])


def _of_inode(state: State, ino: int) -> tuple[set[tuple], bytes | None]:
    return {fields for fields in state.shape if fields[0] == ino}, state.contents.get(ino)


@dataclass
class Opened:
    """Volume that was recovered after a cut.

    pages: the metadata pages that were read, except for those of intent logs
    found: the trees, by name
    images: the devices after the recovery
    log: the writes of the recovery
    records: for each node that had records in its intent log, the number that was replayed
    """

    pages: dict[int, bytes]
    found: dict[bytes, Found]
    images: dict[str, Image]
    log: list[Write | Flush]
    records: list[int]


class Checker:
    """Checks the cuts of one run.

    The result of a recovery and a check depends only on the pages that they read.  If all these pages are the same as
    after another cut, the result is the same.  So a cut is first compared with those that had the same
    superblocks and numbers of records in the intent logs, and is opened only if it differs from all.  Every `sample`-th
    cut is opened in any case.

    seed: see `recover`; a checker of the recovery's own cuts needs another one than the checker that made it
    only_replays: save the time for a recovery and fsck if there are no records, and just read the trees

    The attribute `replays` counts the opened volumes on which records were replayed.
    """

    def __init__(self, histories: list[History], sample: int, *, seed: int = 0, only_replays: bool = False) -> None:
        self.histories, self.sample = histories, sample
        self.seed = seed
        self.only_replays = only_replays
        self.known: dict[tuple[bytes, bytes, tuple[int, ...]], list[Opened]] = defaultdict(list)
        self.count = self.opened = 0
        self.replays = 0
        self.logs = LogReader()

    def check(self, cut: Cut) -> Opened:
        """Check the volume after a cut."""
        self.count += 1
        whole = _without_tear(cut)
        key = whole.page("meta", SUPER_PAGE), cut.page("data", SUPER_PAGE), self.logs.records(whole)
        known = next((each for each in reversed(self.known[key]) if self._same(whole, each)), None)
        where = self._where(cut)
        if known is None or self.count % self.sample == 0:
            self.opened += 1
            known = self.reopened(cut)
            self.replays += bool(known.records)
            self.known[key].append(known)
        for history in self.histories:
            self._check_tree(cut, history, known.found[history.name], where)
        return known

    def reopened(self, cut: Cut) -> Opened:
        """Open the volume after a cut, on independent images."""
        names = [history.name for history in self.histories]
        whole = _without_tear(cut)
        records = sorted(filter(None, self.logs.records(whole)))
        if self.only_replays and not records:
            return _only_read(cut.built(), names)
        after = opened(cut.built(), names, self._where(cut), seed=self.count + self.seed)
        assert sorted(after.records) == records
        for number in self.logs.pages(whole):
            after.pages.pop(number, None)
        return after

    def _where(self, cut: Cut) -> str:
        return f"cut {self.count} ({cut.kind} of what was pending) at {cut.place}"

    def _same(self, cut: Cut, known: Opened) -> bool:
        page = cut.page
        return all(page("meta", number) == data for number, data in known.pages.items())

    def _check_tree(self, cut: Cut, history: History, found: Found, where: str) -> None:
        possible = history.possible(cut.place)
        numbers = [number for number in history.with_shape(found.state.shape) if number in possible]
        if not numbers:
            raise AssertionError(
                f"{where}: tree {history.name!r} is not as after {possible} operations, {nearest(history, found.state)}"
            )
        wrong = ""
        for number in numbers:
            wrong = self._wrong_contents(cut, history, found, number, possible.stop)
            if not wrong:
                return
        raise AssertionError(f"{where}: tree {history.name!r} after {numbers} operations: {wrong}")

    def _wrong_contents(self, cut: Cut, history: History, found: Found, number: int, stop: int) -> str:
        """Return the first difference in file contents from the state after `number` operations, "" if there is none.

        Existing blocks are overwritten in place: a sector may have data of a later operation that is otherwise absent.
        """
        contents = history.states[number].contents
        mapped: dict[int, set[int]] = defaultdict(set)
        for ino, extent in found.extents:
            for block in range(extent.start, extent.end):
                start = block * BLOCK_SIZE
                expected = contents[ino][start : start + BLOCK_SIZE]
                mapped[ino].add(block)
                page = cut.page("data", extent.blkno + block - extent.start)
                if page.startswith(expected):
                    continue
                for sector in range(0, len(expected), SECTOR):
                    there = page[sector : sector + SECTOR][: len(expected) - sector]
                    at = slice(start + sector, start + sector + len(there))
                    states = history.states[number:stop]
                    may_be = {state.contents.get(ino, b"")[at].ljust(len(there), b"\0") for state in states}
                    if there not in may_be:
                        return f"inode {ino}, byte {at.start}: not what was written"
        for ino, data in contents.items():
            for start in range(0, len(data), BLOCK_SIZE):
                if start // BLOCK_SIZE not in mapped[ino] and any(data[start : start + BLOCK_SIZE]):
                    return f"inode {ino}, byte {start}: a hole"
        return ""


def _without_tear(cut: Cut) -> Cut:
    """Return the cut with the superblock that readers make of a torn one."""
    if is_sealed(cut.page("meta", SUPER_PAGE)):
        return cut
    with Device.open("meta", io=MemoryIO(cut.built())) as meta:
        return replace(cut, overlay=cut.overlay | {("meta", SUPER_PAGE): read_super_block(meta).build()})


def nearest(history: History, found: State) -> str:
    """Return the differences between a state and the most similar state of a history."""
    number = min(range(len(history.states)), key=lambda each: len(history.states[each].shape ^ found.shape))
    wanted = history.states[number].shape
    return (
        f"after {number} there was {sorted(wanted - found.shape, key=str)}, now {sorted(found.shape - wanted, key=str)}"
    )


def damage(images: dict[str, Image]) -> list[str]:
    """Return the errors that `fsck` finds, and any search entry that has outlived its attribute."""
    io = MemoryIO(images)
    with Device.open("meta", io=io) as meta, Device.open("data", io=io) as data:
        findings = check_volume(meta, data).report.findings()
    return [each.text for each in findings if each.kind.severity is Severity.ERROR or each.kind is Kind.SRCH_STALE]


def opened(images: dict[str, Image], names: list[bytes], where: str, seed: int) -> Opened:
    """Recover a volume whose nodes are all dead; check it before and after the recovery.

    fsck compares the totals, the search entries, the indexes, the inode count and the free space with the files.
    """
    found_damage = damage(images)
    assert not found_damage, f"{where}: {found_damage}"
    meta = images["meta"]
    assert isinstance(meta, TrackedImage)
    before = {name: image.copy() for name, image in images.items()}
    log, records = recover(images, seed)
    volume = _volume(images)
    items = snapshot(volume)
    found = {name: found_tree(volume, items, name) for name in names}
    found_damage = damage(images)
    assert not found_damage, f"{where}, recovered: {found_damage}"
    if records:
        _check_indexes(Filesystem(_volume(before)), Filesystem(volume), where)
        in_memory = snapshot(replayed_volume(_volume(before)))
        assert list(in_memory.items()) == list(items.items()), f"{where}: the replay in memory gives other items"
    pages = {number: before["meta"].pages.get(number, ZEROS) for number in meta.read_pages}
    return Opened(pages, found, images, log, records)


def _only_read(images: dict[str, Image], names: list[bytes]) -> Opened:
    """Read the committed trees of a volume, without a recovery."""
    volume = _volume(images)
    items = snapshot(volume)
    found = {name: found_tree(volume, items, name) for name in names}
    meta = images["meta"]
    assert isinstance(meta, TrackedImage)
    return Opened({number: meta.pages.get(number, ZEROS) for number in meta.read_pages}, found, images, [], [])


def _volume(images: dict[str, Image]) -> Volume:
    return Volume.open("data", "meta", io=MemoryIO(images))


def _check_indexes(committed: Filesystem, replayed: Filesystem, where: str) -> None:
    """Assert that an archiver which had walked up to the stable seq before a replay finds all that the replay did."""
    first = IndexedInode(committed.last_stable_seq() + 1, 0)
    last = IndexedInode(replayed.last_stable_seq(), NUMBER_MAX)
    inos = [entry.ino for entry in replayed.walk_inodes(InodeIndexType.META_SEQ)]
    old = committed.inodes(inos)
    changed = {ino: inode for ino, inode in replayed.inodes(inos).items() if inode != old.get(ino)}
    missed = changed.keys() - {entry.ino for entry in replayed.walk_inodes(InodeIndexType.META_SEQ, first, last)}
    assert not missed, f"{where}: an archiver misses the changes of the inodes {missed}"
    files = {ino for ino, inode in changed.items() if inode.is_regular and inode.nlink}
    written = {ino for ino in files if ino not in old or old[ino].data_seq != changed[ino].data_seq}
    missed = written - {entry.ino for entry in replayed.walk_inodes(InodeIndexType.DATA_SEQ, first, last)}
    assert not missed, f"{where}: an archiver misses the data of the inodes {missed}"
