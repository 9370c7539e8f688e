"""The loss of each kind of block of an aged volume: only what depended on it changes, and all of that is reported."""

import functools
import random
import re
import stat
from collections.abc import Iterator
from typing import Any

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.files import caller
from scoutfs.files.acl import set_attribute
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.rebuild import LOST_FOUND
from scoutfs.files.replayed import with_logs_replayed
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.fsck.replayed import check_replayed
from scoutfs.metadata.shared_trees.replay_view import read_logs
from scoutfs.repair.repair import Repaired, repair_volume
from scoutfs.repair.suspect_inodes import Reason
from scoutfs.storage.device import Device
from scoutfs.storage.volume import Volume
from tests.budget import SEED, budget, soak
from tests.memory import MemoryIO
from tests.repair.aged import STATES, Block, Images, age, blocks_by_kind
from tests.world import steps
from tests.world.operations import Operations
from tests.world.world import World, simulate

pytestmark = pytest.mark.long

ROOT = 1
Files = dict[int, dict[str, Any]]

ITEM_LEAVES = ("fs_root leaf", "log tree leaf", "finalized tree leaf")


class Aged:
    """One state of an aged volume, with its `files` and its `blocks`."""

    def __init__(self, images: Images) -> None:
        self.images = images
        self.files = Reader(images).files
        self.blocks = blocks_by_kind(images)
        volume = Volume.open("data", "meta", writable=False, io=MemoryIO(images))
        self.orphans = set(Filesystem(with_logs_replayed(volume, None)).orphans())
        records = read_logs(volume.meta, volume.super).records.values()
        keys = (key for log in records for record in log for key in record.items.keys)
        self.logged = {int.from_bytes(key[1:9], "big") for key in keys if key[0] == Zone.FS}

    def dependents(self, kind: str, block: Block) -> set[int]:
        """Return the inodes that may change if a block is lost."""
        if kind in ITEM_LEAVES:
            return {key.first for key in block.keys(self.images) if key.zone == Zone.FS}
        return self.logged if kind == "intent log" else set()


class Reader:
    """All `files` that `scoutfs cp` and `ro,norecovery` find, by inode number, and the inodes in `doubts`."""

    def __init__(self, images: Images) -> None:
        self.files: Files = {}
        self.doubts: set[int] = set()
        volume = Volume.open("data", "meta", writable=False, io=MemoryIO(images))
        volume = with_logs_replayed(volume, lambda text, is_lost: None)
        self.has_lost_log = bool(volume.log_losses)
        self._filesystem = Filesystem(volume, report_damage=lambda text, is_lost: None)
        # Readers meet damage only when they get there, and rebuild lost names from then on.
        self._walk(ROOT, None)
        if self._filesystem.damage.holes or self._filesystem.damage.logs_lost:
            self.files.clear()
            self.doubts.clear()
            self._walk(ROOT, None)
        self.doubts |= set(filter(self._filesystem.may_be_older, self.files))

    def _walk(self, ino: int, name: tuple[int, bytes] | None) -> None:
        if ino in self.files:
            self.files[ino]["names"].add(name)
            return
        self.files[ino] = {"names": {name}}
        entries = []
        try:
            inode = self._filesystem.inode(ino)
            entries = list(self._filesystem.readdir(ino))[2:] if inode.is_directory else []
            self.files[ino] |= self._fields(inode)
        except ScoutfsError:
            self.doubts.add(ino)
        for entry in entries:
            self._walk(entry.ino, (ino, entry.name))

    def _fields(self, inode: Inode) -> dict[str, Any]:
        fields = {name: getattr(inode, name) for name in ("mode", "uid", "gid", "mtime", "ctime", "data_version")}
        fields["xattrs"] = sorted(self._filesystem.xattrs(inode.ino))
        if inode.is_regular:
            fields["contents"] = hash(self._filesystem.read(inode.ino, 0, inode.size))
        elif inode.is_symlink:
            fields["target"] = self._filesystem.readlink(inode.ino)
        return fields


@functools.lru_cache(maxsize=1)
def aged(seed: int) -> dict[str, Aged]:
    run = simulate(lambda world: age(world, budget(24, 123), has_intent_log=bool(seed % 2)), seed)
    assert not run.failure, run.report()
    return {state: Aged(images) for state, images in run.value.items()}


def repair(images: Images, *, may_mix: bool = False) -> Repaired:
    io = MemoryIO(images)
    with Device.open("meta", writable=True, io=io) as meta, Device.open("data", writable=True, io=io) as data:
        result = repair_volume(meta, data, check_replayed(meta, data), now=0, may_mix=may_mix)
    assert not result.after.report.errors, result.reason
    return result


def faults(before: Files, after: Files, dependents: set[int], named: set[int]) -> Iterator[str]:
    """Yield a text for each file that has changed without need, or without being named."""
    for ino in sorted(before.keys() | after.keys()):
        old, new = before.get(ino, {}), after.get(ino, {})
        if old == new or new.get("names") == {(ROOT, LOST_FOUND)}:
            continue
        change = {name: (old.get(name), new.get(name)) for name in old | new if old.get(name) != new.get(name)}
        what = f"inode {ino} " + ("is missing" if not new else "has returned" if not old else f"has {change!s:.200}")
        if ino not in dependents:
            yield f"{what}, but did not depend on the block"
        # If no trace of a file is left, only the directory that lacks it can be named.
        while ino not in named and ino not in after:
            ino = min(before[ino]["names"])[0]
        if ino not in named:
            yield f"{what}, but is not named"


def faults_of_repair(volume: Aged, kind: str, block: Block) -> list[str]:
    images = block.destroy(volume.images)
    result = repair(images)
    assert not any(rebuilt.is_mixed for rebuilt in result.rebuilt)
    named = {file.ino for file in result.files()}
    after = Reader(images).files
    found = list(faults(volume.files, after, volume.dependents(kind, block), named))
    if kind == "fs_root leaf" or block.first.zone > Zone.INODE_INDEX:
        # The deletions or the inode index are intact.
        returned = {ino for ino in after.keys() - volume.files.keys() if after[ino]["names"] != {(ROOT, LOST_FOUND)}}
        found += [f"inode {ino} was deleted" for ino in returned - volume.orphans]
    if named and kind not in (*ITEM_LEAVES, "logs_root leaf", "intent log"):
        found.append(f"{len(named)} files are named without need")
    return found


def faults_of_reader(volume: Aged, kind: str, block: Block) -> list[str]:
    reader = Reader(block.destroy(volume.images))
    lost = volume.logged if reader.has_lost_log else set()
    dependents = volume.dependents(kind, block) | lost
    if kind == "fs_root leaf":
        # A reader refuses to list the xattrs of an inode that may have had some in the leaf.
        dependents |= {ino for ino in volume.files if block.first <= Key(Zone.FS, ino, FsType.XATTR) <= block.last}
    return list(faults(volume.files, reader.files, dependents, reader.doubts | lost))


QUICK = {
    "crashed": "",
    "unmounted": "logs_root|finalized tree parent",
    "merging": "logs_root|log_merge|merge list",
    "merged": "logs_root|fs_root parent|merge tree",
    "freeing": "logs_root|fs_root parent|merge tree",
}
"""For each state, a pattern for the kinds of blocks that are destroyed outside the soak."""


@soak
@pytest.mark.timeout(budget(300, 1200))
@pytest.mark.parametrize("find_faults", [faults_of_repair, faults_of_reader], ids=["repair", "reader"])
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(1, 10)))
def test_each_kind_of_block_is_lost_in_turn(seed, state, find_faults):
    volume = aged(seed)[state]
    found = {}
    for kind, blocks in volume.blocks.items():
        if re.match(budget(QUICK[state], ""), kind):
            count = budget(6 if kind == "log tree leaf" else 1, 20)
            for block in random.Random(seed).sample(blocks, min(count, len(blocks))):
                if texts := find_faults(volume, kind, block):
                    found[kind, block.blkno] = texts[:5]
    assert not found


def test_states_are_mixed_only_if_free_space_records_are_lost_too():
    volume = aged(SEED)["unmounted"]
    images = volume.images
    for block in (*volume.blocks["fs_root parent"], *volume.blocks["meta_alloc leaf"]):
        images = block.destroy(images)
    with pytest.raises(AssertionError, match="--merge-all-leaves"):
        repair(images)
    result = repair(images, may_mix=True)
    assert result.rebuilt[0].is_mixed
    after = Reader(images).files
    assert not list(faults(volume.files, after, {*volume.files, *after}, {file.ino for file in result.files()}))


def _lose_a_directory_with_its_files(world: World) -> tuple[Images, dict[bytes, int]]:
    """Return a volume without any block that has the latest state of a directory, and the inodes that were in it."""

    def merge() -> Operations:
        steps.unmount(world, client)
        steps.mount_all(client)
        world.sleep(5)
        return Operations(client)

    _, client = world.start(1, 1, meta_blocks=4096)
    node = Operations(client)
    for name in b"user.a", b"user.b":  # they push the other inodes out of the leaf of the inode index
        node.run(set_attribute, ROOT, name, bytes(60_000), caller.ROOT)
    inos = {b"top": node.make(b"top", mode=stat.S_IFDIR | 0o755)}
    inos[b"early"] = node.make(b"early", at=inos[b"top"])
    node = merge()
    node.write(inos[b"early"], 0, b"data")
    inos[b"latecomer"] = node.make(b"latecomer", at=inos[b"top"])
    merge()
    steps.unmount(world, *world.hosts)
    images = world.storage.copy_volume()
    for blkno in range(4096):
        if b"latecomer" in images["meta"].read(blkno << 16, 1 << 16):
            images["meta"].write(blkno << 16, bytes(1 << 16))
    return images, inos


def test_a_file_that_is_lost_with_all_copies_of_its_name_is_listed():
    """The inode index tells that it existed, and an older leaf in a free block may have its name."""
    run = simulate(_lose_a_directory_with_its_files)
    assert not run.failure, run.report()
    images, inos = run.value
    lost = {file.ino: file.path for file in repair(images).files() if file.reasons == Reason.LOST}
    assert lost == {inos[b"top"]: b"/top", inos[b"early"]: b"/top/early", inos[b"latecomer"]: b""}
