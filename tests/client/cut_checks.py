"""Checks of a volume after a power cut: no damage, and all synced changes are present."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, field

import trio

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.fsck.check import check_volume
from scoutfs.fsck.kinds import Severity
from scoutfs.server.trees.mounted_clients import recorded_nodes
from scoutfs.storage import Device
from scoutfs.storage.volume import SUPER_OFFSET
from tests.client.file_trees import ABSENT, Found, State, found_tree
from tests.client.power_cuts import SECTOR, Cut, TrackedImage
from tests.memory import PAGE, Image, MemoryIO
from tests.memory_volume import snapshot
from tests.server.mounts import Server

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

    def with_shape(self, shape: frozenset) -> list[int]:
        """Return the numbers of operations after which the tree had this shape."""
        for number in range(self._known, len(self.states)):
            self._by_shape[self.states[number].shape].append(number)
        self._known = len(self.states)
        return self._by_shape.get(shape, [])


@dataclass
class Opened:
    """Volume opened after a cut: the metadata pages that were read, and the trees that were found."""

    pages: dict[int, bytes]
    found: dict[bytes, Found]
    images: dict[str, Image]


class Checker:
    """Checks the cuts of one run.

    The result of a recovery and a check depends only on the pages that they read.  If all these pages are the same as
    after another cut, the result is the same.  So the volume is opened once for each pair of superblocks; for other
    cuts only the pages are compared.  Every `sample`-th cut is opened in any case.
    """

    def __init__(self, histories: list[History], sample: int) -> None:
        self.histories, self.sample = histories, sample
        self.known: dict[tuple[bytes, bytes], Opened] = {}
        self.count = self.opened = 0

    def check(self, cut: Cut) -> Opened:
        """Check the volume after a cut."""
        self.count += 1
        superblocks = cut.page("meta", SUPER_PAGE), cut.page("data", SUPER_PAGE)
        known = self.known.get(superblocks)
        where = self._where(cut)
        if known is None or self.count % self.sample == 0 or not self._same(cut, known):
            self.opened += 1
            known = self.reopened(cut)
            self.known.setdefault(superblocks, known)
        for history in self.histories:
            self._check_tree(cut, history, known.found[history.name], where)
        return known

    def reopened(self, cut: Cut) -> Opened:
        """Open the volume after a cut, on independent images."""
        return trio.run(opened, cut.built(), [history.name for history in self.histories], self._where(cut))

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


def nearest(history: History, found: State) -> str:
    """Return the differences between a state and the most similar state of a history."""
    number = min(range(len(history.states)), key=lambda each: len(history.states[each].shape ^ found.shape))
    wanted = history.states[number].shape
    return (
        f"after {number} there was {sorted(wanted - found.shape, key=str)}, now {sorted(found.shape - wanted, key=str)}"
    )


def damage(images: dict[str, Image]) -> list[str]:
    """Return the errors that `fsck` finds."""
    io = MemoryIO(images)
    with Device.open("meta", io=io) as meta, Device.open("data", io=io) as data:
        findings = check_volume(meta, data).report.findings()
    return [finding.text for finding in findings if finding.kind.severity is Severity.ERROR]


async def opened(images: dict[str, Image], names: list[bytes], where: str) -> Opened:
    """Recover a volume whose nodes are all dead; check it before and after the recovery."""
    found_damage = damage(images)
    assert not found_damage, f"{where}: {found_damage}"
    meta = images["meta"]
    assert isinstance(meta, TrackedImage)
    before = dict(meta.pages)
    server = Server(images)
    async with server.running():
        for node in await server.volume.change(recorded_nodes):
            await server.requests.reclaim(node.rid)
        assert await server.volume.change(recorded_nodes) == []
    found = {}
    items = snapshot(server.device_volume)
    for name in names:
        found[name] = found_tree(server.device_volume, items, name)
    found_damage = damage(images)
    assert not found_damage, f"{where}, recovered: {found_damage}"
    zeros = bytes(PAGE)
    return Opened({number: before.get(number, zeros) for number in meta.read_pages}, found, images)
