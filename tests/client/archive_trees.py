"""Trees of files with operations of administrators and archives: see `file_trees.Tree`."""

import stat
import struct
from collections.abc import Callable
from functools import partial
from typing import Any

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.acl import set_attribute
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import punch_offline, release, release_past_eof, stage
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode
from scoutfs.files.namespace.create import create, create_unlinked
from scoutfs.files.namespace.linking import link, unlink
from scoutfs.files.quota import add_rule, delete_rule
from scoutfs.files.quota_rules import Rule, RuleName
from scoutfs.files.store import inode_request
from scoutfs.files.versions import is_open
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.payloads import LockMode
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource
from scoutfs.locks.ranges import LOCK_GROUP
from tests.client.file_trees import Action, Node, Tree, truncated

TAGGED = (b"scoutfs.indx.5.100", b"scoutfs.hide.srch.totl.t.1.2.4", b"scoutfs.srch.indx.7.1")
SPARSE_BLOCKS = 60
ACL_USER = 1000


def build_acl(mode: int) -> bytes:
    """Return an access control list with an entry for a user; the other permissions are those of `mode`."""
    entries = ((1, mode >> 6 & 7, -1), (2, 6, ACL_USER), (4, 5, -1), (16, mode >> 3 & 7, -1), (32, mode & 7, -1))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def mode_of(acl: bytes) -> int:
    """Return the permissions of owner, mask and others in an access control list as a mode."""
    perms = [struct.unpack_from("<HHi", acl, 4 + 8 * number)[1] for number in (0, 3, 4)]
    return int(perms[0] << 6 | perms[1] << 3 | perms[2])


class ArchiveTree(Tree):
    """Tree whose files are released, staged, retained, moved to other files, and kept open after unlink."""

    def __init__(self, name: bytes, seed: int) -> None:
        super().__init__(name, seed)
        self.open: list[tuple[VolumeClient, int]] = []
        self.users: list[VolumeClient] = []

    async def step(self, files: VolumeClient) -> None:
        """Run a random operation."""
        if files not in self.users:
            self.users.append(files)
        await super().step(files)

    def left(self, files: VolumeClient) -> None:
        """Forget the files that a mount had open."""
        self.users = [user for user in self.users if user is not files]
        self.open = [(user, ino) for user, ino in self.open if user is not files]

    def _actions(self) -> list[Action]:
        actions = super()._actions()
        actions += [self.release, self.release] + [self.stage] * 4 + [self.punch, self.move, self.move_back]
        actions += [self.scatter] * 2 + [self.allocate_offline, self.empty_offline, self.set_acl, self.set_tagged]
        actions += [self.set_project, self.retain, self.let_go, self.let_go, self.restore, self.add_rule]
        return [*actions, self.remove_rule, self.make_unlinked, self.remove_open, self.close, self.close]

    # -- expected state ----------------------------------------------------------------------------------------------

    def _made(self, directory: int, name: bytes, ino: int, node: Node) -> None:
        above = self.nodes[directory]
        node.project = above.project
        default = above.xattrs.get(DEFAULT_NAME)
        if default is not None and not stat.S_ISLNK(node.mode):
            mode = node.mode & mode_of(default)
            node.mode = stat.S_IFMT(node.mode) | mode
            node.xattrs[ACCESS_NAME] = build_acl(mode)
            if stat.S_ISDIR(node.mode):
                node.xattrs[DEFAULT_NAME] = default
        super()._made(directory, name, ino, node)

    def _pick(self, choose: Callable[[Node], bool]) -> int | None:
        return super()._pick(lambda node: not node.retained and choose(node))

    def _entry(self, choose: Callable[[Node], bool]) -> tuple[int, bytes, int] | None:
        return super()._entry(lambda node: not node.retained and choose(node))

    def _file(self) -> int | None:
        return self._pick(lambda node: stat.S_ISREG(node.mode) and not node.offline)

    def _offline(self) -> int | None:
        return self._pick(lambda node: bool(node.offline))

    async def _chmod(self, files: VolumeClient, ino: int) -> None:
        await super()._chmod(files, ino)
        node = self.nodes[ino]
        if ACCESS_NAME in node.xattrs:
            node.xattrs[ACCESS_NAME] = build_acl(node.mode)

    async def _look(self, files: VolumeClient, ino: int) -> tuple[Inode, list[DataExtent]]:
        """Return an inode and its extents.  Like the ioctls, this never reports a data version that is still open."""
        if is_open(item := await files.run(WriteBatch.open, ino)):
            await files.with_durable_version(item)
        async with files.locked(inode_request(ino // LOCK_GROUP, LockMode.READ)) as held:
            return await held.ask(_inode_and_extents, ino)

    # -- file data ---------------------------------------------------------------------------------------------------

    async def scatter(self, files: VolumeClient) -> None:
        """Write every second block, to create many extents."""
        ino = self._file()
        if ino is not None:
            for block in range(self.random.randrange(3), SPARSE_BLOCKS, self.random.randrange(2, 9)):
                data = self.random.randbytes(BLOCK_SIZE)
                await self._write(files, ino, block * BLOCK_SIZE, data)
                self.between()

    async def release(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: stat.S_ISREG(node.mode) and bool(node.contents))
        if ino is None:
            return
        node = self.nodes[ino]
        size = len(node.contents)
        blocks = -(-size // BLOCK_SIZE)
        first, end = 0, blocks
        if self.random.random() < 0.5:
            first = self.random.randrange(blocks)
            end = self.random.randrange(first, blocks) + 1
        while first < end:
            inode, extents = await self._look(files, ino)
            length = (end - first) * BLOCK_SIZE
            done = await files.run(release, ino, first * BLOCK_SIZE, length, inode.data_version)
            now = range(first, done // BLOCK_SIZE)
            node.offline |= {block for block in now if any(each.start <= block < each.end for each in extents)}
            first = now.stop
            self.between()
        while not await files.run(release_past_eof, ino):
            self.between()

    async def stage(self, files: VolumeClient) -> None:
        ino = self._offline()
        if ino is None:
            return
        node = self.nodes[ino]
        offset = self.random.choice(sorted(node.offline)) * BLOCK_SIZE
        length = self.random.choice((1, 3, 100)) * BLOCK_SIZE
        inode, _ = await self._look(files, ino)
        data = node.contents[offset : offset + length]
        done = await files.run(stage, ino, offset, data, inode.data_version)
        node.offline -= set(range(offset // BLOCK_SIZE, -(-(offset + done) // BLOCK_SIZE)))

    async def punch(self, files: VolumeClient) -> None:
        ino = self._offline()
        if ino is None:
            return
        node = self.nodes[ino]
        inode, extents = await self._look(files, ino)
        found = [each for each in extents if each.flags == ExtentFlag.OFFLINE]
        if found:
            each = self.random.choice(found)
            start, size = each.start * BLOCK_SIZE, self.random.randint(1, each.length) * BLOCK_SIZE
            assert await files.run(punch_offline, ino, start, size, inode.data_version) == start + size
            old = node.contents
            node.contents = (old[:start] + bytes(size) + old[start + size :])[: len(old)]
            node.offline -= set(range(each.start, (start + size) // BLOCK_SIZE))

    async def allocate_offline(self, files: VolumeClient) -> None:
        """Preallocate blocks for offline data."""
        ino = self._offline()
        if ino is not None:
            block, size = self.random.choice(sorted(self.nodes[ino].offline)), len(self.nodes[ino].contents)
            length = min(self.random.randrange(1, 30_000), size - block * BLOCK_SIZE)
            await truncated(
                files, ino, lambda: files.run(preallocate, ino, block * BLOCK_SIZE, length, ROOT, keep_size=True)
            )

    async def empty_offline(self, files: VolumeClient) -> None:
        """Truncate an offline file to zero, which must not block until the data is staged."""
        ino = self._offline()
        if ino is not None and self.random.random() < 0.3:
            await truncated(files, ino, lambda: files.run(set_size, ino, 0, ROOT))
            self.nodes[ino].contents, self.nodes[ino].offline = b"", frozenset()

    async def restore(self, files: VolumeClient) -> None:
        """Create a file with offline data."""
        directory, size = self._directory(), self.random.randrange(1, 40_000)
        name, ino = self._new_name(directory), await files.new_ino(directory=False)
        await files.run(create, directory, name, ino, stat.S_IFREG | 0o640, ROOT)
        self._made(directory, name, ino, Node(stat.S_IFREG | 0o640))
        self.between()
        new = NewAttrX(data_version=7, size=size, size_offline=True, crtime=5)
        await files.run(set_attr_x, ino, new, ROOT)
        self.nodes[ino].contents = self.random.randbytes(size)
        self.nodes[ino].offline = frozenset(range(-(-size // BLOCK_SIZE)))

    async def move(self, files: VolumeClient) -> None:
        """Move blocks behind the end of another file."""
        source, target = self._file(), self._file()
        if source is None or target is None or source == target or not self.nodes[source].contents:
            return
        for ino in (source, target):
            while not await files.run(finish_truncate, ino):
                pass
        _, there = await self._look(files, target)
        last = max([each.end for each in there], default=0)
        to = max(last, -(-len(self.nodes[target].contents) // BLOCK_SIZE)) + self.random.randrange(3)
        if to < 500:
            await self._move(files, source, target, to, staged=False)

    async def move_back(self, files: VolumeClient) -> None:
        """Stage by moving blocks."""
        source, target = self._file(), self._offline()
        if source is None or target is None or not self.nodes[source].contents:
            return
        while not await files.run(finish_truncate, source):
            pass
        _, extents = await self._look(files, target)
        found = [each for each in extents if each.flags == ExtentFlag.OFFLINE]
        blocks = -(-len(self.nodes[source].contents) // BLOCK_SIZE)
        room = [each for each in found if each.length >= blocks]
        if room:
            await self._move(files, source, target, self.random.choice(room).start, staged=True)

    async def _move(self, files: VolumeClient, source: int, target: int, to: int, *, staged: bool) -> None:
        old, new = self.nodes[source], self.nodes[target]
        size, first = len(old.contents), 0 if staged else self.random.randrange(-(-len(old.contents) // BLOCK_SIZE))
        offset, to_offset, done = first * BLOCK_SIZE, to * BLOCK_SIZE, 0
        while done < size - offset:
            _, extents = await self._look(files, source)
            version = (await self._look(files, target))[0].data_version if staged else 0
            move = Move(source, offset + done, size - offset - done, target, to_offset + done, staged, version)
            moved = await files.run(move_blocks, move)
            for each in extents:
                start = max(each.start * BLOCK_SIZE, offset + done)
                end = min(each.end * BLOCK_SIZE, offset + done + moved, size)
                if start < end:
                    at = start - offset + to_offset
                    data = old.contents[start:end]
                    contents = new.contents.ljust(at, b"\0")
                    rest = contents[at + -(-len(data) // BLOCK_SIZE) * BLOCK_SIZE :]
                    if len(contents) > at + len(data):
                        data = data.ljust(min(-(-len(data) // BLOCK_SIZE) * BLOCK_SIZE, len(contents) - at), b"\0")
                    new.contents = contents[:at] + data + rest
                    old.contents = old.contents[:start] + bytes(end - start) + old.contents[end:]
                    new.offline -= set(range(at // BLOCK_SIZE, -(-(at + end - start) // BLOCK_SIZE)))
            done += moved
            self.between()

    # -- attributes --------------------------------------------------------------------------------------------------

    async def set_acl(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: not stat.S_ISLNK(node.mode))
        if ino is not None:
            node, mode = self.nodes[ino], self.random.randrange(0o1000)
            name = DEFAULT_NAME if stat.S_ISDIR(node.mode) and self.random.random() < 0.5 else ACCESS_NAME
            await files.run(set_attribute, ino, name, build_acl(mode), ROOT)
            node.xattrs[name] = build_acl(mode)
            if name == ACCESS_NAME:
                node.mode = stat.S_IFMT(node.mode) | mode

    async def set_tagged(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: not stat.S_ISLNK(node.mode))
        if ino is not None:
            name = self.random.choice(TAGGED)
            value = b"" if b"indx" in name else b"%d" % self.random.randrange(99)
            await files.run(set_attribute, ino, name, value, ROOT)
            self.nodes[ino].xattrs[name] = value

    async def set_project(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: True)
        if ino is not None:
            self.nodes[ino].project = self.random.randrange(4)
            await files.run(set_attr_x, ino, NewAttrX(project_id=self.nodes[ino].project), ROOT)

    async def retain(self, files: VolumeClient) -> None:
        ino = self._pick(lambda node: stat.S_ISREG(node.mode))
        if ino is not None:
            await files.run(set_attr_x, ino, NewAttrX(retention=True), ROOT)
            self.nodes[ino].retained = True

    async def let_go(self, files: VolumeClient) -> None:
        """End retention."""
        ino = super()._pick(lambda node: node.retained)
        if ino is not None:
            await files.run(set_attr_x, ino, NewAttrX(retention=False), ROOT)
            self.nodes[ino].retained = False

    def _rule(self, limit: int) -> Rule:
        number = int.from_bytes(self.name, "big")
        first, second, third = (RuleName(value, QuotaSource.LITERAL, False) for value in (number, 1, 2))
        return Rule(limit % 3, (first, second, third), QuotaOp.INODE, limit, QuotaRuleFlag(0))

    async def add_rule(self, files: VolumeClient) -> None:
        limit = self.random.randrange(1000, 1 << 40)
        if limit not in self.rules:
            await files.run(add_rule, self._rule(limit), ROOT)
            self.rules.add(limit)

    async def remove_rule(self, files: VolumeClient) -> None:
        if self.rules:
            limit = self.random.choice(sorted(self.rules))
            await files.run(delete_rule, self._rule(limit), ROOT)
            self.rules.discard(limit)

    # -- unlinked files ----------------------------------------------------------------------------------------------

    async def make_unlinked(self, files: VolumeClient) -> None:
        """Create a file as O_TMPFILE does, write to it, and link it or not."""
        directory, ino = self._directory(), await files.new_ino(directory=False)
        data = self.random.randbytes(self.random.randrange(1, 9000))
        await files.run(create_unlinked, directory, ino, 0o600, ROOT)
        files.keep_inode(ino)
        await files.run(write, ino, 0, data, ROOT)
        if self.random.random() < 0.5:
            name, node = self._new_name(directory), Node(stat.S_IFREG | 0o600, 1, data)
            await files.run(link, ino, directory, name, revive=True)
            self._made(directory, name, ino, node)
            files.drop_inode(ino, unlinked=False)
        else:
            self.open.append((files, ino))

    async def remove_open(self, files: VolumeClient) -> None:
        """Unlink a file that a mount has open."""
        entry = self._entry(lambda node: stat.S_ISREG(node.mode) and node.nlink == 1 and not node.offline)
        if entry is not None:
            directory, name, ino = entry
            user = self.random.choice(self.users)
            await self.run_on(user, partial(_keep_open, ino))
            await files.run(unlink, directory, name)
            del self.nodes[directory].names[name]
            del self.nodes[ino]
            self.open.append((user, ino))
            if user is not files:
                files.drop_inode(ino, unlinked=True)

    async def close(self, files: VolumeClient) -> None:
        """Write to an unlinked file and close it."""
        if self.open:
            user, ino = self.open.pop(self.random.randrange(len(self.open)))
            await self.run_on(user, partial(_write_and_close, ino))


async def _keep_open(ino: int, files: VolumeClient) -> None:
    async with files.locked(inode_request(ino // LOCK_GROUP, LockMode.READ)):
        files.keep_inode(ino)


async def _write_and_close(ino: int, files: VolumeClient) -> None:
    await truncated(files, ino, lambda: files.run(write, ino, None, b"last words", ROOT))
    files.drop_inode(ino, unlinked=True)


def _inode_and_extents(items: Any, ino: int) -> tuple[Inode, list[DataExtent]]:
    inode = read_inode(items, ino, 2)
    assert inode is not None
    return inode, list(read_extents(items, ino, 1 << 40))
