"""A volume that three nodes have aged, in several states, and its blocks by kind."""

import random
import stat
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.namespace.rename import Names, RenameFlag
from scoutfs.format.alloc import read_list_block
from scoutfs.format.block import LARGE_BLOCK_SIZE, QUORUM_BLKNO
from scoutfs.format.btree import read_items
from scoutfs.format.keys import Key, Zone
from scoutfs.format.logs import LogMergeComplete, LogMergeFreeing, LogMergeRequest, LogTrees, LogTreesFlag
from scoutfs.format.srch import SrchFile
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage.volume import SUPER_OFFSET, Volume
from tests.client.file_trees import Action, Tree, found_tree
from tests.client.recovery import log_areas, replayed_volume
from tests.client.renames import run_rename
from tests.memory import PAGE, Image, MemoryIO
from tests.memory_volume import snapshot
from tests.world import steps
from tests.world.machine import Machine
from tests.world.storage import META
from tests.world.world import World

Images = dict[str, Image]

_MERGE_STATES = {
    Zone.LOG_MERGE_REQUEST: "merging",
    Zone.LOG_MERGE_COMPLETE: "merged",
    Zone.LOG_MERGE_FREEING: "freeing",
}
STATES = ("unmounted", "crashed", *_MERGE_STATES.values())
"""States of the volume.  The last three are crashes during a merge: before its result, its splice, and its end."""
_MERGE_ITEMS = dict(zip(_MERGE_STATES, (LogMergeRequest, LogMergeComplete, LogMergeFreeing)))
_META_BLOCKS = 6000
"""So few that the free lists soon consist of blocks that were used before."""
_INODES = 250
_STEPS_PER_TURN = 50
_TURNS_PER_MERGE = 9
_SPARE_MERGES = 20
"""The server may free the inputs of a merge in the commit that ends it, so not every merge shows all states."""


class AgingTree(Tree):
    """Tree that grows to `_INODES` inodes, and whose directories move."""

    def _actions(self) -> list[Action]:
        growth = [self.create] * 6 + [self.mkdir] * 2 if len(self.nodes) < _INODES else [self.unlink] * 2
        return [*super()._actions(), *growth, self.exchange, *[self.create, self.move_directory, self.set_xattr] * 3]

    async def move_directory(self, files: VolumeClient) -> None:
        entry = self._entry(lambda node: stat.S_ISDIR(node.mode))
        to = self._directory()
        if entry is None or to in self._below(entry[2]):
            return
        directory, name, ino = entry
        new = self._new_name(to)
        await run_rename(files, Names(directory, name, to, new), 0)
        del self.nodes[directory].names[name]
        self.nodes[to].names[new] = ino
        self.nodes[directory].nlink -= 1
        self.nodes[to].nlink += 1

    async def exchange(self, files: VolumeClient) -> None:
        one, other = (self._entry(lambda node: not stat.S_ISDIR(node.mode)) for _ in range(2))
        if one is not None and other is not None and one[2] != other[2]:
            await run_rename(files, Names(*one[:2], *other[:2]), int(RenameFlag.EXCHANGE))
            self.nodes[one[0]].names[one[1]] = other[2]
            self.nodes[other[0]].names[other[1]] = one[2]

    def _below(self, ino: int) -> Iterator[int]:
        yield ino
        for child in self.nodes[ino].names.values():
            yield from self._below(child)

    async def work(self, files: VolumeClient, count: int, *, syncs: bool = False) -> None:
        """Run random operations, and commit in between.  With `syncs`, write records to the intent log instead."""
        for number in range(1, count + 1):
            await self.step(files)
            if syncs:
                await self.chmod_root(files)
                await files.fsync(self.root)
            elif not number % 17 or number == count:
                await files.commit()


def age(world: World, turns: int, *, has_intent_log: bool) -> dict[str, Images]:
    """Let three nodes change one tree for at least so many turns, and return the devices in each of the `STATES`."""
    world.has_intent_log = has_intent_log
    hosts = world.start(1, 2, meta_blocks=_META_BLOCKS)
    # Merges leave the leaves of the cold tree as they are.
    cold, tree = (AgingTree(name, world.scheduler.random.getrandbits(32)) for name in (b"cold", b"tree"))
    states: dict[str, Images] = {}
    _copy_merges(world, states)

    def work(host: Machine, count: int, *, syncs: bool = False) -> None:
        host.inside.call(lambda: tree.work(host.inside.files, count, syncs=syncs))

    def merge() -> None:
        # The log tree of a node that leaves is finalized, which starts a merge.
        steps.unmount(world, hosts[2])
        steps.mount_all(hosts[2])
        world.sleep(5)

    def copy(state: str) -> None:
        volume = replayed_volume(world.volume())
        for each in (cold, tree):
            assert found_tree(volume, snapshot(volume), each.name).state == each.state()
        states[state] = world.storage.copy_volume()

    hosts[2].inside.call(cold.begin, hosts[2].inside.files)
    hosts[2].inside.call(cold.work, hosts[2].inside.files, 800)
    merge()
    hosts[0].inside.call(tree.begin, hosts[0].inside.files)
    for turn in range(1, turns + _SPARE_MERGES * _TURNS_PER_MERGE):
        work(hosts[turn % 3], _STEPS_PER_TURN)
        if not turn % _TURNS_PER_MERGE:
            merge()
        if turn >= turns and len(states) == len(_MERGE_STATES):
            break
    else:
        raise AssertionError(f"the merges were committed only in the states {list(states)}")
    work(hosts[1], 40, syncs=True)
    copy("crashed")
    steps.unmount(world, *hosts)
    copy("unmounted")
    return states


def _copy_merges(world: World, states: dict[str, Images]) -> None:
    """Keep a copy of the devices as of the latest commit in each state of a merge."""
    write = world.storage.write

    def write_and_copy(path: str, offset: int, data: bytes, is_durable: bool) -> None:
        write(path, offset, data, is_durable)
        if (path, offset) == (META, SUPER_OFFSET):
            for item in _items(world.storage.images[META], SuperBlock.parse(data[:PAGE]).raw.log_merge):
                if item.key.zone in _MERGE_STATES:
                    states[_MERGE_STATES[item.key.zone]] = world.storage.copy_volume()

    world.storage.write = write_and_copy


class Block(NamedTuple):
    """A metadata block.  `first` and `last` are the keys that it covers if it belongs to a tree."""

    blkno: int
    first: Key = Key.ZEROS
    last: Key = Key.ONES
    size: int = LARGE_BLOCK_SIZE

    def keys(self, images: Images) -> list[Key]:
        """Return the keys of the items in a leaf, including the deletions."""
        return [item.key for item in read_items(_read(images["meta"], self.blkno), "").items]

    def destroy(self, images: Images) -> Images:
        """Return a copy of the devices in which this block is overwritten."""
        meta = images["meta"].copy()
        meta.write(self.blkno * self.size, random.Random(self.blkno).randbytes(self.size))
        return {"meta": meta, "data": images["data"].copy()}


def blocks_by_kind(images: Images) -> dict[str, list[Block]]:
    """Return the blocks that are in use, under names such as "log tree leaf"."""
    meta = images["meta"]
    raw = SuperBlock.parse(meta.read(SUPER_OFFSET, PAGE)).raw
    kinds: dict[str, list[Block]] = defaultdict(list)

    def add_tree(name: str, root: Any) -> None:
        for block, level in _tree(meta, root.ref.blkno, root.height - 1):
            kinds[f"{name} {'parent' if level else 'leaf'}"].append(block)

    def add(name: str, blkno: int) -> None:
        if blkno:
            kinds[name].append(Block(blkno))

    def add_list(name: str, head: Any) -> None:
        blkno = head.ref.blkno
        while blkno:
            add(name, blkno)
            blkno = read_list_block(_read(meta, blkno), "").next.blkno

    kinds["quorum block"].append(Block(QUORUM_BLKNO, size=PAGE))
    for name in ("fs_root", "logs_root", "srch_root", "log_merge", "mounted_clients"):
        add_tree(name, raw[name])
    add_tree("data_alloc", raw.data_alloc.root)
    for allocator in raw.meta_alloc:
        add_tree("meta_alloc", allocator.root)
    for head in (*raw.server_meta_avail, *raw.server_meta_freed):
        add_list("server list", head)
    for item in _items(meta, raw.logs_root):
        trees = LogTrees.parse(item.value)
        add_tree("finalized tree" if trees.flags & LogTreesFlag.FINALIZED else "log tree", trees.item_root)
        add("bloom filter", trees.bloom_ref.blkno)
        add("search file", trees.srch_file.ref.blkno)
        for name in ("data_avail", "data_freed"):
            add_tree(name, trees[name].root)
        for name in ("meta_avail", "meta_freed"):
            add_list(name, trees[name])
    for item in _items(meta, raw.srch_root):
        if len(item.value) == SrchFile.sizeof():
            add("search file", SrchFile.parse(item.value).ref.blkno)
    main = {block.blkno for block, _ in _tree(meta, raw.fs_root.ref.blkno, raw.fs_root.height - 1)}
    for item in _items(meta, raw.log_merge):
        if item.key.zone in _MERGE_ITEMS:
            parsed = _MERGE_ITEMS[item.key.zone].parse(item.value)
            if parsed.root.ref.blkno not in main:
                add("merge tree", parsed.root.ref.blkno)
            for name in parsed.keys() & {"meta_avail", "meta_freed"}:
                add_list("merge list", parsed[name])
    for area in log_areas(Volume.open("data", "meta", io=MemoryIO(images))):
        # The loss of the end of a log looks like a crash during its last record, so nothing can notice it.
        used = [blkno for blkno in area.blknos if _read(meta, blkno)[16:24] == area.tag.to_bytes(8, "little")]
        for blkno in used[:-1]:
            add("intent log", blkno)
    return kinds


def _read(meta: Image, blkno: int) -> bytes:
    return meta.read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)


def _tree(
    meta: Image, blkno: int, level: int, first: Key = Key.ZEROS, last: Key = Key.ONES
) -> Iterator[tuple[Block, int]]:
    """Yield each block of a tree with its level."""
    if blkno:
        yield Block(blkno, first, last), level
    for item in read_items(_read(meta, blkno), "").items if level > 0 else ():
        yield from _tree(meta, item.ref.blkno, level - 1, first, item.key)
        first = item.key.increment()


def _items(meta: Image, root: Any) -> Iterator[Any]:
    for block, level in _tree(meta, root.ref.blkno, root.height - 1):
        if not level:
            yield from read_items(_read(meta, block.blkno), "").items
