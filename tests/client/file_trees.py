"""Random trees of files: the expected state after any number of operations, and the state found on a volume."""

import random
import stat
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import remove_attribute, set_attribute
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.data.zeroing import zero
from scoutfs.files.errors import TruncatePending
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode
from scoutfs.files.namespace.create import create, symlink
from scoutfs.files.namespace.directory import find_entry, list_directory
from scoutfs.files.namespace.linking import link, rmdir, unlink
from scoutfs.files.namespace.links import read_target
from scoutfs.files.namespace.rename import Names
from scoutfs.files.quota_rules import read_rules
from scoutfs.files.xattr.reading import read_xattrs
from scoutfs.storage.volume import Volume
from tests.client.renames import run_rename
from tests.files.contents import read_data

ROOT_INO = 1
XATTRS = (b"user.a", b"user.long", b"scoutfs.srch.s", b"scoutfs.totl.t.1.2.3", b"scoutfs.hide.h")


Action = Callable[[VolumeClient], Awaitable[None]]


class State(NamedTuple):
    """State of a tree: entries and inodes in `shape`, file contents by inode number."""

    shape: frozenset[tuple[Any, ...]]
    contents: dict[int, bytes]


ABSENT = State(frozenset(), {})


@dataclass
class Node:
    """Linked inode."""

    mode: int
    nlink: int = 1
    contents: bytes = b""
    xattrs: dict[bytes, bytes] = field(default_factory=dict)
    names: dict[bytes, int] = field(default_factory=dict)
    project: int = 0
    retained: bool = False
    offline: frozenset[int] = frozenset()
    """Offline blocks of 4 KiB."""

    def shape(self, ino: int) -> tuple[Any, ...]:
        """Return the attributes that tests compare."""
        contents = self.contents if stat.S_ISLNK(self.mode) else len(self.contents)
        more = self.project, self.retained, self.offline
        return ino, self.mode, self.nlink, contents, tuple(sorted(self.xattrs.items())), more

    def stored(self) -> bytes:
        """Return the contents, with zeros for offline blocks."""
        contents = bytearray(self.contents)
        for block in self.offline:
            part = slice(block * BLOCK_SIZE, (block + 1) * BLOCK_SIZE)
            contents[part] = bytes(len(contents[part]))
        return bytes(contents)


class Tree:
    """Expected state of a tree under the name `name` in the root directory."""

    def __init__(self, name: bytes, seed: int) -> None:
        self.name = name
        self.random = random.Random(seed)
        self.root = 0
        self.nodes: dict[int, Node] = {}
        self.rules: set[int] = set()
        """Limits of the quota rules for this tree."""
        self.between: Callable[[], None] = lambda: None
        """Callback between the steps of an operation that takes several transactions."""
        self.run_on: Callable[[VolumeClient, Action], Awaitable[None]] = lambda files, action: action(files)
        """Function that runs an action in the event loop of a node, which may be another than the caller's."""

    @classmethod
    def of(cls, name: bytes, seed: int, root: int, state: State) -> Tree:
        """Return a tree with the state that was found on a volume."""
        tree = cls(name, seed)
        tree.root = root
        for fields in state.shape:
            if len(fields) == 6:
                ino, mode, nlink, contents, xattrs, more = fields
                contents = contents if stat.S_ISLNK(mode) else state.contents.get(ino, b"")
                tree.nodes[ino] = Node(mode, nlink, contents, dict(xattrs), {}, *more)
        for ino, child_name, child in (fields for fields in state.shape if len(fields) == 3):
            tree.nodes[ino].names[child_name] = child
        tree.rules = {fields[1] for fields in state.shape if len(fields) == 2}
        return tree

    def state(self) -> State:
        """Return the expected state."""
        shape: set[tuple[Any, ...]] = {node.shape(ino) for ino, node in self.nodes.items()}
        shape |= {(ino, name, child) for ino, node in self.nodes.items() for name, child in node.names.items()}
        shape |= {("rule", limit) for limit in self.rules}
        files = {ino: node.stored() for ino, node in self.nodes.items() if stat.S_ISREG(node.mode)}
        return State(frozenset(shape), files)

    # -- operations --------------------------------------------------------------------------------------------------

    async def begin(self, files: VolumeClient) -> None:
        """Create the directory of the tree."""
        self.root = await files.new_ino(directory=True)
        mode = stat.S_IFDIR | 0o755
        await files.run(create, ROOT_INO, self.name, self.root, mode, ROOT)
        self.nodes[self.root] = Node(mode, 2)

    async def step(self, files: VolumeClient) -> None:
        """Run a random operation."""
        await self.random.choice(self._actions())(files)

    def _actions(self) -> list[Action]:
        """Return the possible operations; likely ones appear more than once."""
        actions: list[Action] = [self.unlink] * (6 if len(self.nodes) > 16 else 1)
        actions += [self.write] * 3 + [self.append] * 2 + [self.rename] * 2
        actions += [self.create, self.mkdir, self.truncate, self.set_xattr, self.link, self.fail]
        return [*actions, self.symlink, self.chmod, self.remove_xattr, self.rmdir, self.preallocate, self.zero]

    def left(self, files: VolumeClient) -> None:
        """Handle the unmount of a mount."""

    def _pick(self, choose: Callable[[Node], bool]) -> int | None:
        found = [ino for ino, node in sorted(self.nodes.items()) if choose(node)]
        return self.random.choice(found) if found else None

    def _directory(self) -> int:
        found = self._pick(lambda node: stat.S_ISDIR(node.mode))
        assert found is not None
        return found

    def _file(self) -> int | None:
        return self._pick(lambda node: stat.S_ISREG(node.mode))

    def _entry(self, choose: Callable[[Node], bool]) -> tuple[int, bytes, int] | None:
        found = [
            (ino, name, child)
            for ino, node in sorted(self.nodes.items())
            for name, child in sorted(node.names.items())
            if choose(self.nodes[child])
        ]
        return self.random.choice(found) if found else None

    def _new_name(self, directory: int) -> bytes:
        while True:
            name = b"n%d" % self.random.randrange(1000)
            if name not in self.nodes[directory].names:
                return name

    async def create(self, files: VolumeClient) -> None:
        directory = self._directory()
        name, ino = self._new_name(directory), await files.new_ino(directory=False)
        mode = self.random.choice((stat.S_IFREG, stat.S_IFREG, stat.S_IFIFO)) | 0o640
        await files.run(create, directory, name, ino, mode, ROOT)
        self._made(directory, name, ino, Node(mode))

    async def mkdir(self, files: VolumeClient) -> None:
        directory = self._directory()
        name, ino = self._new_name(directory), await files.new_ino(directory=True)
        mode = stat.S_IFDIR | 0o755
        await files.run(create, directory, name, ino, mode, ROOT)
        self._made(directory, name, ino, Node(mode, 2))
        self.nodes[directory].nlink += 1

    async def symlink(self, files: VolumeClient) -> None:
        directory = self._directory()
        name, ino = self._new_name(directory), await files.new_ino(directory=False)
        target = b"t" * self.random.randrange(1, 3000)
        await files.run(symlink, directory, name, ino, target, ROOT)
        self._made(directory, name, ino, Node(stat.S_IFLNK | 0o777, 1, target))

    def _made(self, directory: int, name: bytes, ino: int, node: Node) -> None:
        """Record a new inode."""
        self.nodes[ino] = node
        self.nodes[directory].names[name] = ino

    async def fail(self, files: VolumeClient) -> None:
        """Run operations that fail; they must change nothing."""
        entry = self._entry(lambda node: True)
        if entry is None:
            return
        ino = await files.new_ino(directory=False)
        try:
            await files.run(create, entry[0], entry[1], ino, stat.S_IFREG | 0o600, ROOT)
        except ScoutfsError:
            return
        raise AssertionError("a name was made twice")

    async def link(self, files: VolumeClient) -> None:
        ino, directory = self._file(), self._directory()
        if ino is not None:
            name = self._new_name(directory)
            await files.run(link, ino, directory, name)
            self.nodes[ino].nlink += 1
            self.nodes[directory].names[name] = ino

    async def unlink(self, files: VolumeClient) -> None:
        entry = self._entry(lambda node: not stat.S_ISDIR(node.mode))
        if entry is not None:
            await files.run(unlink, *entry[:2])
            del self.nodes[entry[0]].names[entry[1]]
            self._dropped(files, entry[2])

    def _dropped(self, files: VolumeClient, ino: int) -> None:
        """Record the removal of a link."""
        node = self.nodes[ino]
        node.nlink -= 1
        if not node.nlink:
            del self.nodes[ino]
            files.drop_inode(ino, unlinked=True)

    async def rmdir(self, files: VolumeClient) -> None:
        entry = self._entry(lambda node: stat.S_ISDIR(node.mode) and not node.names)
        if entry is not None:
            await files.run(rmdir, *entry[:2])
            self._dropped_directory(files, *entry)

    def _dropped_directory(self, files: VolumeClient, directory: int, name: bytes, ino: int) -> None:
        del self.nodes[directory].names[name]
        self.nodes[directory].nlink -= 1
        del self.nodes[ino]
        files.drop_inode(ino, unlinked=True)

    async def rename(self, files: VolumeClient) -> None:
        entry = self._entry(lambda node: not stat.S_ISDIR(node.mode))
        if entry is None:
            return
        directory, name, ino = entry
        target = self._entry(lambda node: not stat.S_ISDIR(node.mode))
        if target is not None and self.random.random() < 0.5 and target[2] != ino:
            await run_rename(files, Names(directory, name, *target[:2]), 0)
            new, replaced = target[:2], target[2]
        else:
            to = self._directory()
            new, replaced = (to, self._new_name(to)), 0
            await run_rename(files, Names(directory, name, *new), 0)
        del self.nodes[directory].names[name]
        self.nodes[new[0]].names[new[1]] = ino
        if replaced:
            self._dropped(files, replaced)

    async def write(self, files: VolumeClient) -> None:
        ino = self._file()
        if ino is not None:
            offset = self.random.choice((0, 4096, self.random.randrange(30_000)))
            data = self.random.randbytes(self.random.choice((1, 700, 4096, 9000)))
            await self._write(files, ino, offset, data)

    async def append(self, files: VolumeClient) -> None:
        ino = self._file()
        if ino is not None:
            await self._write(files, ino, None, self.random.randbytes(self.random.randrange(1, 5000)))

    async def _write(self, files: VolumeClient, ino: int, offset: int | None, data: bytes) -> None:
        written = await truncated(files, ino, lambda: files.run(write, ino, offset, data, ROOT))
        assert written.length == len(data)
        old = self.nodes[ino].contents
        start = len(old) if offset is None else offset
        assert written.offset == start
        self.nodes[ino].contents = old[:start].ljust(start, b"\0") + data + old[start + len(data) :]

    async def grow(self, files: VolumeClient) -> None:
        """Append to all files."""
        for ino, node in list(self.nodes.items()):
            if stat.S_ISREG(node.mode) and not (node.offline or node.retained):
                await self.resize(files, ino, len(node.contents) + 5000)

    async def truncate(self, files: VolumeClient) -> None:
        ino = self._file()
        if ino is not None:
            await self.resize(files, ino, self.random.choice((0, self.random.randrange(40_000))))
            while self.random.random() < 0.7 and not await files.run(finish_truncate, ino):
                pass

    async def resize(self, files: VolumeClient, ino: int, size: int) -> None:
        """Set the size of a file."""
        await truncated(files, ino, lambda: files.run(set_size, ino, size, ROOT))
        self.nodes[ino].contents = self.nodes[ino].contents[:size].ljust(size, b"\0")

    async def preallocate(self, files: VolumeClient) -> None:
        ino = self._file()
        if ino is not None:
            offset, length = self.random.randrange(20_000), self.random.randrange(1, 20_000)
            done = await truncated(files, ino, lambda: files.run(preallocate, ino, offset, length, ROOT))
            assert done >= offset + length
            node = self.nodes[ino]
            node.contents = node.contents.ljust(offset + length, b"\0")

    async def zero(self, files: VolumeClient) -> None:
        """Punch a hole or zero a range, as far as one step gets."""
        ino = self._file()
        if ino is not None:
            old = self.nodes[ino].contents
            offset, length = self.random.randrange(len(old) + 100), self.random.choice((700, 9000, 200_000))
            keep = self.random.random() < 0.5
            end = await truncated(files, ino, lambda: files.run(zero, ino, offset, length, ROOT, keep_blocks=keep))
            self.nodes[ino].contents = old[:offset] + bytes(len(old[offset:end])) + old[end:]

    async def set_xattr(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: stat.S_ISREG(node.mode) or stat.S_ISDIR(node.mode))
        if ino is not None:
            name = self.random.choice(XATTRS)
            length = 2000 if name == b"user.long" else 5
            value = b"%d" % self.random.randrange(99) if b"totl" in name else self.random.randbytes(length)
            await files.run(set_attribute, ino, name, value, ROOT)
            self.nodes[ino].xattrs[name] = value

    async def remove_xattr(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: bool(node.xattrs))
        if ino is not None:
            name = self.random.choice(sorted(self.nodes[ino].xattrs))
            await files.run(remove_attribute, ino, name, ROOT)
            del self.nodes[ino].xattrs[name]

    async def chmod(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: not stat.S_ISLNK(node.mode))
        if ino is not None:
            await self._chmod(files, ino)

    async def chmod_root(self, files: VolumeClient) -> None:
        """Change the mode of the tree's directory."""
        await self._chmod(files, self.root)

    async def _chmod(self, files: VolumeClient, ino: int) -> None:
        mode = self.random.randrange(0o1000)
        await files.run(set_attributes, ino, NewAttributes(mode=mode), ROOT)
        self.nodes[ino].mode = stat.S_IFMT(self.nodes[ino].mode) | mode


async def truncated(files: VolumeClient, ino: int, work: Callable[[], Awaitable[Any]]) -> Any:
    """Run an operation on a file; finish a pending truncation first if necessary."""
    while True:
        try:
            return await work()
        except TruncatePending:
            while not await files.run(finish_truncate, ino):
                pass


class Found(NamedTuple):
    """Tree on a volume, with the extents of its written blocks as (inode, extent)."""

    root: int
    state: State
    extents: list[tuple[int, DataExtent]]


def _read_stored(volume: Volume, items: Any, inode: Inode, extents: Sequence[DataExtent]) -> bytes:
    """Return the contents of a file, with zeros for offline blocks."""
    if not inode.offline_blocks:
        return read_data(volume, items, inode, 0, inode.size)
    contents = bytearray(inode.size)
    for extent in extents:
        if extent.written:
            start, size = extent.start * BLOCK_SIZE, extent.length * BLOCK_SIZE
            data = read_data(volume, items, inode, start, size)
            contents[start : start + len(data)] = data
    return bytes(contents)


def found_tree(volume: Volume, items: Any, name: bytes) -> Found:
    """Return the tree with the given name in the root directory of a volume."""
    entry = find_entry(items, ROOT_INO, name)
    if entry is None:
        return Found(0, ABSENT, [])
    number = int.from_bytes(name, "big")
    shape: set[tuple[Any, ...]] = {("rule", rule.limit) for rule in read_rules(items) if rule.names[0].value == number}
    contents: dict[int, bytes] = {}
    extents: list[tuple[int, DataExtent]] = []
    waiting, seen = [entry.ino], {entry.ino}
    while waiting:
        ino = waiting.pop()
        inode = read_inode(items, ino, volume.fmt_vers)
        assert inode is not None, f"inode {ino} has a name only"
        xattrs = {xattr.name: xattr.value for xattr in read_xattrs(items, ino)}
        node = Node(inode.mode, inode.nlink, b"", xattrs, {}, inode.proj, inode.retention)
        if inode.is_directory:
            for listed in list_directory(items, ino, 2):
                by_name = find_entry(items, ino, listed.name)
                assert by_name is not None
                assert by_name.ino == listed.ino
                shape.add((ino, listed.name, listed.ino))
                if listed.ino not in seen:
                    seen.add(listed.ino)
                    waiting.append(listed.ino)
        elif inode.is_regular:
            found = list(read_extents(items, ino, volume.data.size // BLOCK_SIZE))
            extents += [(ino, extent) for extent in found if extent.written]
            blocks = -(-inode.size // BLOCK_SIZE)
            offline = [range(extent.start, min(extent.end, blocks)) for extent in found if extent.offline]
            node.offline = frozenset(chain(*offline))
            node.contents = contents[ino] = _read_stored(volume, items, inode, found)
        elif inode.is_symlink:
            node.contents = read_target(items, inode)
        shape.add(node.shape(ino))
    return Found(entry.ino, State(frozenset(shape), contents), extents)
