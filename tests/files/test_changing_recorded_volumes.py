"""Changes to volumes written by the kernel module: equal items, and changes to every file."""

import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import pytest

from scoutfs.files.acl import inherit
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.batch import ItemChange, WriteBatch, run_operation
from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode, encode_inode
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import fs_key, key_fields
from scoutfs.files.namespace.create import write_target
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.directory import list_directory
from scoutfs.files.namespace.entries import add_entry
from scoutfs.files.namespace.linking import rmdir, unlink
from scoutfs.files.namespace.links import read_target
from scoutfs.files.namespace.rename import Names, rename
from scoutfs.files.store import LockRequest, OperationContext
from scoutfs.files.xattr.indexes import orphans
from scoutfs.files.xattr.writing import add_xattr
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, build_acl, parse_acl
from scoutfs.format.keys import FsType, Zone
from scoutfs.storage.volume import Volume
from tests.budget import budget, soak
from tests.files.world import BLOCK, ROOT_INO, Held, World
from tests.fsck.corruption import SMALL, Corruption
from tests.memory import MemoryIO

RICH = budget(SMALL, "rich-v2-merged")
Open = Callable[[str], Filesystem]


@pytest.fixture(scope="module")
def rich() -> Iterator[Filesystem]:
    """The volume `RICH`, whose data is not read."""
    c = Corruption(RICH)
    with Volume.open("d", "m", writable=False, io=MemoryIO({"m": c.meta, "d": c.data})) as volume:
        yield Filesystem(volume)


def load(volume: Filesystem) -> World:
    """Return the items of a volume as a writable store."""
    world = World(volume.volume.fmt_vers)
    world.space.total_blocks = volume.volume.data.size // BLOCK
    world.load(volume.forest.items(), seq=10**6)
    return world


def inos_of(items: Iterable[bytes]) -> list[int]:
    """Return the numbers of all inodes that have items with these keys."""
    fields = map(key_fields, items)
    return [ino for zone, ino, type, *_ in fields if (zone, type) == (Zone.FS, FsType.INODE)]


def remove_all(world: World, dir_ino: int = ROOT_INO) -> None:
    """Empty a directory and delete it."""
    for entry in list(list_directory(world.reader(), dir_ino, 2)):
        inode = world.inode(entry.ino)
        if inode.is_directory:
            remove_all(world, entry.ino)
            world.run(rmdir, dir_ino, entry.name, entry.ino)
        else:
            if inode.retention:
                world.run(set_attr_x, entry.ino, NewAttrX(retention=False), ROOT)
            world.run(unlink, dir_ino, entry.name, entry.ino)
        if not world.inode(entry.ino).nlink:
            world.steps(delete_some, entry.ino)


@pytest.mark.long
@soak
@pytest.mark.parametrize("name", [RICH, "crash1-D_merge", "multi3-M2_killed"])
def test_everything_can_be_removed(name: str, opened: Open, rich: Filesystem) -> None:
    world = load(rich if name == RICH else opened(name))
    world.check()
    for ino in list(orphans(world.reader())):
        world.steps(delete_some, ino)
    world.check()
    remove_all(world)
    world.check()
    root = world.inode(ROOT_INO)
    assert (root.size, root.nlink, world.inode_count) == (0, 2, 1)
    assert not world.space.used
    left = [key_fields(key) for key in world.store.keys]
    zones = {zone for zone, *_ in left}
    assert zones <= {Zone.FS, Zone.INODE_INDEX, Zone.QUOTA}
    assert {first for zone, first, *_ in left if zone == Zone.FS} == {ROOT_INO}


@soak
def test_everything_can_be_changed(rich: Filesystem) -> None:
    world = load(rich)
    for ino in inos_of(world.store.keys):
        inode = world.inode(ino)
        if inode.retention or inode.is_symlink:
            continue
        world.run(set_attributes, ino, NewAttributes(mode=0o700), ROOT)
        if inode.is_directory:
            for entry in list(list_directory(world.reader(), ino, 2))[:50]:
                if not world.inode(entry.ino).retention:
                    world.run(rename, Names(ino, entry.name, ino, entry.name[:100] + b" moved"))
    world.check()


class Collector(Held):
    """Store that accepts every change under any lock."""

    blocks = None

    def __init__(self) -> None:
        super().__init__()
        self.table: dict[bytes, bytes] = {}

    def holds(self, request: LockRequest) -> bool:
        """True for every lock."""
        return True

    def apply(self, changes: Sequence[ItemChange], write: Callable[[], None]) -> None:
        """Apply changes."""
        for change in changes:
            assert change.key not in self.table
            self.table[change.key] = change.value


@pytest.mark.long
@pytest.mark.parametrize("name", ["rich-v2-merged", "rich-v1"])
def test_encoded_items_match_the_kernel_module(name: str, opened: Open) -> None:
    """Items are decoded and encoded again, or created again with the same id or position."""
    volume, made = opened(name), Collector()
    stored = dict(volume.forest.items())
    world: Any = World(volume.volume.fmt_vers)
    for ino in inos_of(stored):
        inode = volume.inode(ino)
        value = stored[fs_key(ino, FsType.INODE)]
        assert encode_inode(inode, world.fmt_vers) == value
        assert read_inode_item(volume.forest, ino, world.fmt_vers).encode(world.fmt_vers) == value
        context = OperationContext(made, made, world, world.space, world, world.fmt_vers)  # type: ignore[arg-type]

        def copy(batch: WriteBatch, ino: int = ino, inode: Inode = inode) -> None:
            for xattr in volume.xattr_names(ino):
                value = volume.getxattr(ino, xattr.name)
                add_xattr(batch, InodeItem(inode._replace(next_xattr_id=xattr.id)), xattr.name, value)
            for entry in list_directory(volume.forest, ino, 2):
                directory = InodeItem(inode._replace(next_readdir_pos=entry.pos))
                add_entry(batch, directory, entry.name, InodeItem(volume.inode(entry.ino)))
            if inode.is_symlink:
                write_target(batch, ino, read_target(volume.forest, inode))

        run_operation(context, 0, copy)
    kinds = (FsType.XATTR, FsType.DIRENT, FsType.READDIR, FsType.LINK_BACKREF, FsType.SYMLINK)
    expected = {key: value for key, value in stored.items() if key[0] == Zone.FS and key_fields(key)[2] in kinds}
    assert made.table == expected
    assert len(expected) > 10_000


def paged(world: World, ino: int, first: int, length: int, offset: int = 0) -> None:
    """Write page by page, with a partial last one, as the kernel does."""
    for start in range(first * BLOCK, first * BLOCK + length, BLOCK):
        piece = min(BLOCK, first * BLOCK + length - start)
        world.run(write, ino, start + offset, bytes(piece), ROOT)


def append(world: World, ino: int, count: int, length: int) -> None:
    """Append as many times."""
    for number in range(count):
        world.run(write, ino, None, b"x" * (length // count + (number < length % count)), ROOT)


FILES: dict[bytes, Callable[[World, int], object]] = {
    b"files/empty": lambda world, ino: None,
    b"files/one": lambda world, ino: paged(world, ino, 0, 1),
    b"files/sz4095": lambda world, ino: paged(world, ino, 0, 4095),
    b"files/sz4096": lambda world, ino: paged(world, ino, 0, 4096),
    b"files/sz4097": lambda world, ino: paged(world, ino, 0, 4097),
    b"files/sz65536": lambda world, ino: paged(world, ino, 0, 65536),
    b"files/sz1048589": lambda world, ino: (
        paged(world, ino, 0, 1048589),
        world.run(preallocate, ino, 0, 2 << 20, ROOT, keep_size=True),  # the kernel module does this on its own
    ),
    b"files/maxsize": lambda world, ino: world.run(write, ino, 2251799813685246 * BLOCK, bytes(BLOCK), ROOT),
    b"files/prealloc": lambda world, ino: world.run(preallocate, ino, 0, 1 << 20, ROOT),
    b"files/append": lambda world, ino: append(world, ino, 501, 5390),
    b"files/holes_alternate": lambda world, ino: (
        [paged(world, ino, 2 * i, BLOCK) for i in range(149)] and paged(world, ino, 298, 4096)
    ),
    b"files/prealloc_keep": lambda world, ino: (
        world.run(preallocate, ino, 0, 1 << 20, ROOT, keep_size=True),
        paged(world, ino, 0, 5000),
    ),
    b"files/prealloc_part": lambda world, ino: (
        world.run(preallocate, ino, 0, 1 << 18, ROOT),
        paged(world, ino, 10, 8192),
        paged(world, ino, 60, 4096),
    ),
}
"""Recipes for the files of a recorded volume, as far as counters and extents show them."""


@pytest.mark.parametrize("path", FILES)
def test_files_written_by_the_kernel_module_are_reproduced(path: bytes, opened: Open) -> None:
    volume, world = opened("rich-v2-merged"), World()
    ino = world.make(b"f", mode=stat.S_IFREG | 0o644)
    FILES[path](world, ino)
    theirs, ours = volume.resolve(path), world.inode(ino)
    for field in ("size", "version", "data_version", "online_blocks", "offline_blocks", "nlink", "flags"):
        assert getattr(ours, field) == getattr(theirs, field), field
    layouts = [[(start, length, flags) for start, length, _, flags in found] for found in
               (volume.extents(theirs.ino), world.extents(ino))]  # fmt: skip
    assert layouts[0] == layouts[1]


@pytest.mark.parametrize("name", [b"inhdir", b"inherited"])
def test_inherited_acls_match_the_kernel_module(name: bytes, opened: Open) -> None:
    volume = opened("rich-v2-merged")
    parent = volume.resolve(b"xattrs/acldir")
    child = volume.resolve(b"xattrs/acldir/" + name)
    default = parse_acl(volume.getxattr(parent.ino, DEFAULT_NAME), "")
    inherited = inherit(child.mode, 0o077, default)
    assert inherited.mode == child.mode
    assert inherited.access is not None
    assert build_acl(inherited.access) == volume.getxattr(child.ino, ACCESS_NAME)
    names = {found.name: found.id for found in volume.xattr_names(child.ino)}
    if child.is_directory:
        assert inherited.default is not None
        assert build_acl(inherited.default) == volume.getxattr(child.ino, DEFAULT_NAME)
        assert names == {DEFAULT_NAME: 0, ACCESS_NAME: 1}
