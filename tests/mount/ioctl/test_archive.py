"""Release, stage, punch and move on a mount in memory, with readers that wait for staging."""

import errno
import os
import struct
from collections.abc import Callable

import pytest
import trio

from scoutfs.files.acl import ACCESS_NAME, set_attribute
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import write
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.namespace.create import create
from scoutfs.format import ioctl as abi
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.open_file import ReadWriteOpenFile
from tests.deadlines import until
from tests.mount.ioctl.programs import DATA_AT, USER, Served
from tests.mount.memory_client import Held

BLOCK = 4096
CONTENTS = b"".join(bytes([65 + number]) * BLOCK for number in range(20)) + b"end"
OTHERS = b"x" * len(CONTENTS)


def make(mount: Served, name: bytes, contents: bytes = CONTENTS) -> int:
    """Return a file with contents."""
    world = mount.client.world
    ino = world.run(create, 1, name, world.new_ino(), 0o100644, ROOT).ino
    at = 0
    while at < len(contents):
        at += world.run(write, ino, at, contents[at:], ROOT).length
    world.commit()
    return ino


def version(mount: Served, ino: int) -> int:
    return mount.client.world.inode(ino).data_version


def opened(mount: Served, ino: int, flags: int = os.O_RDONLY) -> ReadWriteOpenFile:
    return ReadWriteOpenFile(mount.runner, InodeItem(mount.client.world.inode(ino)), flags, Request())


async def release(mount: Served, ino: int) -> None:
    size = -(-mount.world.inode(ino).size // BLOCK) * BLOCK
    assert await mount.result(abi.RELEASE, ino, length=size, data_version=version(mount, ino)) == 0


async def waiting(mount: Served, **after: int) -> list[tuple[int, int, int]]:
    entries = (await mount.call(abi.DATA_WAITING, **after)).entries(abi.WaitingEntry)
    return [(entry.ino, entry.block, entry.ops) for entry in entries]


async def test_a_read_by_number_ends_at_eof_and_never_waits_for_offline_data():
    mount = Served()
    ino = make(mount, b"file")
    for offset, length in (0, 0), (0, BLOCK), (BLOCK - 3, 2 * BLOCK), (20 * BLOCK - 1, 100), (len(CONTENTS), 1):
        reply = await mount.call(abi.READ_INODE, ino=ino, data=abi.BUFFER_AT, offset=offset, length=length)
        assert (reply.result >= 0, reply.rows[: reply.result]) == (True, CONTENTS[offset : offset + length])
    assert await mount.result(abi.READ_INODE, ino=ino, length=abi.READ_MAX + 1) == -errno.EINVAL
    assert await mount.result(abi.READ_INODE, ino=ino, offset=2**64 - 1, length=1) == -errno.EINVAL
    assert await mount.result(abi.READ_INODE, ino=1, length=1) == -errno.EINVAL
    assert await mount.result(abi.READ_INODE, ino=ino + 1, length=1) == -errno.ENOENT
    await release(mount, ino)
    assert await mount.result(abi.READ_INODE, ino=ino, length=1) == -errno.ENODATA
    mount.caller = USER
    assert await mount.result(abi.READ_INODE, ino=ino, length=1) == -errno.EPERM


async def test_a_read_by_number_discards_blocks_that_were_freed_meanwhile(monkeypatch: pytest.MonkeyPatch):
    mount = Served()
    ino = make(mount, b"file")

    async def read_reused_blocks(held: Held, pieces: object, buffer: memoryview) -> bool:
        monkeypatch.undo()
        buffer[:] = OTHERS[: len(buffer)]
        return False

    monkeypatch.setattr(Held, "read_blocks", read_reused_blocks)
    reply = await mount.call(abi.READ_INODE, ino=ino, data=abi.BUFFER_AT, length=BLOCK)
    assert reply.rows[: reply.result] == CONTENTS[:BLOCK]


async def test_readers_continue_as_soon_as_their_data_is_staged(nursery: trio.Nursery):
    mount = Served()
    ino = make(mount, b"file")
    reader = opened(mount, ino)
    await release(mount, ino)
    assert mount.world.inode(ino).offline_blocks == 21
    results: dict[int, bytes] = {}

    async def read(offset: int) -> None:
        results[offset] = bytes(await reader.read(offset, 100))

    for offset in (0, 15 * BLOCK + 7):
        nursery.start_soon(read, offset)
    await until(lambda: len(list(mount.runner.staging.waiters.behind(0, 0))) == 2)
    assert await waiting(mount) == [(ino, 0, 1), (ino, 15, 1)]
    assert await waiting(mount, ino=ino) == [(ino, 15, 1)]
    with trio.fail_after(30):
        first, rest = CONTENTS[: 10 * BLOCK], CONTENTS[10 * BLOCK :]
        assert await mount.stage(ino, first, data_version=version(mount, ino)) == len(first)
        await until(lambda: results)
        assert await mount.stage(ino, rest, offset=10 * BLOCK, data_version=99) == -errno.ESTALE
        assert results == {0: CONTENTS[:100]}
        await mount.stage(ino, rest, offset=10 * BLOCK, data_version=version(mount, ino))
        await until(lambda: len(results) == 2)
    assert results[15 * BLOCK + 7] == CONTENTS[15 * BLOCK + 7 :][:100]
    assert await waiting(mount) == []
    assert mount.world.contents(ino) == CONTENTS
    mount.world.check()


async def test_waiting_readers_get_the_error_that_the_archive_sends(nursery: trio.Nursery):
    mount = Served()
    ino = make(mount, b"file")
    await release(mount, ino)
    failed: dict[str, int | None] = {}

    async def fails(what: str, call: Callable) -> None:
        with pytest.raises(OSError) as caught:
            await call()
        failed[what] = caught.value.errno

    nursery.start_soon(fails, "read", lambda: opened(mount, ino).read(5 * BLOCK, 10))
    nursery.start_soon(fails, "write", lambda: opened(mount, ino, os.O_WRONLY).write(0, b"x", Request()))
    nursery.start_soon(fails, "truncate", lambda: mount.runner.truncate(ino, 7 * BLOCK, ROOT, 0))
    await until(lambda: sum(bin(one.ops).count("1") for one in mount.runner.staging.waiters.behind(0, -1)) == 3)
    everything = {"ino": ino, "data_version": 1, "offset": 0, "count": len(CONTENTS)}
    for number, (op, name) in enumerate(((1, "read"), (2, "write"), (4, "truncate")), 1):
        assert await mount.result(abi.DATA_WAIT_ERR, **everything, ops=op, err=-number) == 1
        await until(lambda name=name: name in failed)
    assert failed == {"read": 1, "write": 2, "truncate": 3}
    wrong = {"err": 5}, {"err": -4096}, {"ops": 8}, {"offset": 2**64 - 1}, {"ino": 9999}, {"ino": 1}
    results = [await mount.result(abi.DATA_WAIT_ERR, **everything | {"ops": 1, "err": -5} | one) for one in wrong]
    assert results == [-errno.EINVAL] * 4 + [-errno.ESTALE, -errno.EINVAL]


async def test_punched_offline_data_is_a_hole():
    mount = Served()
    ino = make(mount, b"file")
    await release(mount, ino)
    part = {"offset": BLOCK, "length": 2 * BLOCK, "data_version": version(mount, ino)}
    assert await mount.result(abi.PUNCH_OFFLINE, 1, **part) == -errno.EINVAL
    assert await mount.result(abi.PUNCH_OFFLINE, ino, **part) == 0
    assert bytes(await opened(mount, ino).read(BLOCK, 2 * BLOCK)) == bytes(2 * BLOCK)
    assert mount.world.inode(ino).offline_blocks == 19


async def test_many_ranges_are_punched_and_staged_at_once_and_online_data_stays():
    async def request(ioctl: abi.Ioctl, runs: list[tuple[int, int]], data: bytes = b"") -> int:
        rows = b"".join(abi.RUN.pack(block * BLOCK, count * BLOCK) for block, count in runs)
        mount._data = rows + data
        fields = {"ino": ino, "data_version": version(mount, ino), "count": len(runs)}
        return await mount.result(ioctl, ino, rows=DATA_AT, data=DATA_AT + len(rows), **fields)

    mount = Served()
    ino = make(mount, b"file", bytes(80 * BLOCK))
    fields = {"offset": 0, "length": 80 * BLOCK, "data_version": version(mount, ino)}
    assert await mount.result(abi.RELEASE, ino, **fields) == 0
    data = [bytes([number + 1]) * BLOCK for number in range(40)]
    assert await request(abi.STAGE_RUNS, [(2 * number, 1) for number in range(40)], b"".join(data)) == 40 * BLOCK
    assert await request(abi.PUNCH_RUNS, [(2 * number + 1, 2) for number in range(40)]) == 0
    assert mount.world.inode(ino).offline_blocks == 0
    assert bytes(await opened(mount, ino).read(0, 80 * BLOCK)) == bytes(BLOCK).join([*data, b""])
    for runs in [], [(0, 0)], [(0, 2), (1, 1)], [(0, 257)]:
        assert await request(abi.STAGE_RUNS, runs) == -errno.EINVAL


async def test_a_move_uses_several_transactions():
    mount = Served()
    world = mount.world
    source, target = make(mount, b"source", b""), make(mount, b"target", OTHERS[:BLOCK])
    # each block is a separate extent: together they exceed one transaction
    for number in range(40):
        world.run(write, source, number * 2 * BLOCK, bytes([number + 1]) * BLOCK, ROOT)
    before, size = world.contents(source), world.inode(source).size
    assert await mount.result(abi.MOVE_BLOCKS, target, from_fd=source, length=size, offset=BLOCK) == 0
    assert (world.contents(target), world.contents(source)) == (OTHERS[:BLOCK] + before, bytes(size))
    world.check()


async def test_an_open_file_finds_its_moved_blocks():
    """All moves are in one transaction, so the inode item is the same before and after."""
    mount = Served()
    ino, copy = make(mount, b"file"), make(mount, b"copy")
    mount.world.run(set_attributes, ino, NewAttributes(mode=0o600), ROOT)
    file = opened(mount, ino)
    assert bytes(await file.read(0, len(CONTENTS))) == CONTENTS
    await release(mount, ino)
    move = {"from_fd": copy, "length": len(CONTENTS), "flags": 1, "data_version": version(mount, ino)}
    assert await mount.result(abi.MOVE_BLOCKS, ino, **move) == 0
    other = make(mount, b"other", OTHERS)
    assert bytes(await file.read(0, len(CONTENTS))) == CONTENTS
    assert mount.world.contents(other) == OTHERS
    file.close()


async def test_the_owner_of_a_retained_file_cannot_replace_its_contents():
    mount = Served("user_archive")
    ino, own = make(mount, b"file"), make(mount, b"own", OTHERS)
    for each in (ino, own):
        mount.world.run(set_attributes, each, NewAttributes(uid=1000), ROOT)
    mount.world.run(set_attr_x, ino, NewAttrX(retention=True), ROOT)
    block = {"length": BLOCK, "data_version": version(mount, ino)}
    mount.caller = USER
    assert await mount.result(abi.RELEASE, ino, **block) == -errno.EPERM
    assert await mount.stage(ino, OTHERS[:BLOCK], **block) == -errno.EPERM
    assert await mount.result(abi.MOVE_BLOCKS, ino, **block, flags=1, from_fd=own) == -errno.EPERM
    mount.caller = ROOT
    assert await mount.result(abi.RELEASE, ino, **block) == 0
    assert await mount.stage(ino, CONTENTS[:BLOCK], **block) == BLOCK
    assert mount.world.contents(ino) == CONTENTS


@pytest.mark.parametrize(("options", "result"), [("acl", 0), ("noacl", -errno.EACCES)])
async def test_an_acl_that_the_kernel_ignores_does_not_let_a_user_read_by_moving_blocks(options: str, result: int):
    mount = Served(f"archive_group=1000,{options}")
    box, own = make(mount, b"box"), make(mount, b"own", b"")
    # user::rw- user:1000:rw- group::--- mask::rw- other::-w-
    entries = (1, 6, -1), (2, 6, 1000), (4, 0, -1), (16, 6, -1), (32, 2, -1)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    mount.world.run(set_attribute, box, ACCESS_NAME, acl, ROOT)
    mount.world.run(set_attributes, own, NewAttributes(uid=1000), ROOT)
    mount.caller = USER
    assert await mount.result(abi.MOVE_BLOCKS, own, from_fd=box, length=BLOCK) == result


@pytest.mark.parametrize("ioctl", [abi.MOVE_BLOCKS, abi.SETATTR_MORE], ids=["move", "setattr"])
async def test_all_kernels_get_the_size_of_a_file_that_an_ioctl_extends(ioctl: abi.Ioctl):
    mount = Served()
    source, ino = make(mount, b"source"), make(mount, b"file", b"")
    opened(mount, ino)
    fields = {"from_fd": source, "length": BLOCK} if ioctl is abi.MOVE_BLOCKS else {"size": BLOCK, "data_version": 1}
    assert await mount.result(ioctl, ino, **fields) == 0
    assert (mount.client.announced, mount.runner.cache.known(ino).size_state().low()) == ([{ino: BLOCK}], BLOCK)
