"""Release, stage, punch and move through the socket of a mount, with readers that wait for staging."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import write
from scoutfs.files.namespace.create import create
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.readwrite.open_file import ReadWriteOpenFile
from tests.mount.ioctl.programs import Program, Served, connects_as, served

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
    return ReadWriteOpenFile(mount.runner, ino, flags, 0)


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await trio.sleep(0.001)


async def release(mount: Served, program: Program, ino: int) -> None:
    size = -(-mount.client.world.inode(ino).size // BLOCK) * BLOCK
    answer = await program.ask("release", ino=ino, offset=0, length=size, data_version=version(mount, ino))
    assert answer == {"errno": 0}


async def test_readers_continue_as_soon_as_their_data_is_staged(tmp_path: Path):
    async with served(tmp_path / "s") as mount, mount.program() as program, trio.open_nursery() as nursery:
        ino = make(mount, b"file")
        reader = opened(mount, ino)
        await release(mount, program, ino)
        assert mount.client.world.inode(ino).offline_blocks == 21
        results: dict[int, bytes] = {}

        async def read(offset: int) -> None:
            results[offset] = bytes(await reader.read(offset, 100))

        for offset in (0, 15 * BLOCK + 7):
            nursery.start_soon(read, offset)
        await until(lambda: len(list(mount.runner.staging.waiters.behind(0, 0))) == 2)
        waiting = [{"ino": ino, "block": block, "ops": 1} for block in (0, 15)]
        assert await program.ask("data_waiting", ino=0, block=0) == {"errno": 0, "waiting": waiting}
        assert await program.ask("data_waiting", ino=ino, block=0) == {"errno": 0, "waiting": waiting[1:]}
        with trio.fail_after(5):
            first = CONTENTS[: 10 * BLOCK]
            staged = await program.ask("stage", first, ino=ino, offset=0, data_version=version(mount, ino))
            assert staged == {"errno": 0, "staged": len(first)}
            await until(lambda: results)
            assert results == {0: CONTENTS[:100]}
            rest = CONTENTS[10 * BLOCK :]
            refused = await program.ask("stage", rest, ino=ino, offset=10 * BLOCK, data_version=99)
            assert (refused["errno"], results) == (errno.ESTALE, {0: CONTENTS[:100]})
            await program.ask("stage", rest, ino=ino, offset=10 * BLOCK, data_version=version(mount, ino))
            await until(lambda: len(results) == 2)
        assert results[15 * BLOCK + 7] == CONTENTS[15 * BLOCK + 7 :][:100]
        assert await program.ask("data_waiting", ino=0, block=0) == {"errno": 0, "waiting": []}
        assert mount.client.world.contents(ino) == CONTENTS
        mount.client.world.check()


async def test_waiting_readers_get_the_error_that_the_archive_sends(tmp_path: Path):
    async with served(tmp_path / "s") as mount, mount.program() as program, trio.open_nursery() as nursery:
        ino = make(mount, b"file")
        await release(mount, program, ino)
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
            answer = await program.ask("data_wait_err", **everything, ops=op, err=-number)
            assert answer == {"errno": 0, "waiters": 1}
            await until(lambda name=name: name in failed)
        assert failed == {"read": 1, "write": 2, "truncate": 3}
        wrong = {"err": 5}, {"err": -4096}, {"ops": 8}, {"offset": 2**64 - 1}, {"ino": 9999}, {"ino": 1}
        answers = [await program.ask("data_wait_err", **everything | {"ops": 1, "err": -5} | one) for one in wrong]
        assert [answer["errno"] for answer in answers] == [errno.EINVAL] * 4 + [errno.ESTALE, errno.EINVAL]


async def test_punched_offline_data_is_a_hole(tmp_path: Path):
    async with served(tmp_path / "s") as mount, mount.program() as program:
        ino = make(mount, b"file")
        await release(mount, program, ino)
        part = {"ino": ino, "offset": BLOCK, "length": 2 * BLOCK, "data_version": version(mount, ino)}
        for wrong, number in (
            ({"offset": 1}, errno.EOVERFLOW),
            ({"data_version": 99}, errno.ESTALE),
            ({"flags": 1}, errno.EINVAL),
            ({"ino": 1}, errno.EINVAL),
        ):
            assert (await program.ask("punch_offline", **part | wrong))["errno"] == number
        assert await program.ask("punch_offline", **part) == {"errno": 0}
        assert bytes(await opened(mount, ino).read(BLOCK, 2 * BLOCK)) == bytes(2 * BLOCK)
        assert mount.client.world.inode(ino).offline_blocks == 19


async def test_a_move_uses_several_transactions(tmp_path: Path):
    async with served(tmp_path / "s") as mount, mount.program() as program:
        world = mount.client.world
        source, target = make(mount, b"source", b""), make(mount, b"target", OTHERS[:BLOCK])
        # each block is a separate extent: together they exceed one transaction
        for number in range(40):
            world.run(write, source, number * 2 * BLOCK, bytes([number + 1]) * BLOCK, ROOT)
        before, size = world.contents(source), world.inode(source).size
        move = {"from_ino": source, "from_offset": 0, "length": size, "ino": target, "offset": BLOCK}
        assert await program.ask("move_blocks", **move) == {"errno": 0}
        assert (world.contents(target), world.contents(source)) == (OTHERS[:BLOCK] + before, bytes(size))
        assert (await program.ask("move_blocks", **move | {"ino": source}))["errno"] == errno.EINVAL
        world.check()


async def test_an_open_file_finds_its_moved_blocks(tmp_path: Path):
    """All moves are in one transaction, so the inode item is the same before and after."""
    async with served(tmp_path / "s") as mount, mount.program() as program:
        ino, copy = make(mount, b"file"), make(mount, b"copy")
        mount.client.world.run(set_attributes, ino, NewAttributes(mode=0o600), ROOT)
        file = opened(mount, ino)
        assert bytes(await file.read(0, len(CONTENTS))) == CONTENTS
        await release(mount, program, ino)
        move = {"from_ino": copy, "from_offset": 0, "length": len(CONTENTS), "ino": ino, "offset": 0}
        answer = await program.ask("move_blocks", **move, stage=True, data_version=version(mount, ino))
        assert answer == {"errno": 0}
        other = make(mount, b"other", OTHERS)
        assert bytes(await file.read(0, len(CONTENTS))) == CONTENTS
        assert mount.client.world.contents(other) == OTHERS
        file.close()


async def test_the_owner_of_a_retained_file_cannot_replace_its_contents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    async with served(tmp_path / "s") as mount:
        ino, own = make(mount, b"file"), make(mount, b"own", OTHERS)
        for each in (ino, own):
            mount.client.world.run(set_attributes, each, NewAttributes(uid=1000), ROOT)
        mount.client.world.run(set_attr_x, ino, NewAttrX(retention=True), ROOT)
        block = {"ino": ino, "offset": 0, "length": BLOCK, "data_version": version(mount, ino)}
        with monkeypatch.context() as patch:
            connects_as(patch, 1000, 1000)
            async with mount.program() as program:
                assert (await program.ask("release", **block))["errno"] == errno.EPERM
                assert (await program.ask("stage", OTHERS[:BLOCK], **block))["errno"] == errno.EPERM
                move = await program.ask("move_blocks", **block, stage=True, from_ino=own, from_offset=0)
                assert move["errno"] == errno.EPERM
        async with mount.program() as program:
            assert await program.ask("release", **block) == {"errno": 0}
            assert (await program.ask("stage", CONTENTS[:BLOCK], **block))["errno"] == 0
        assert mount.client.world.contents(ino) == CONTENTS


async def test_files_of_another_user_cannot_be_released(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async with served(tmp_path / "s") as mount:
        ino, own = make(mount, b"file"), make(mount, b"own")
        mount.client.world.run(set_attributes, own, NewAttributes(uid=1000), ROOT)
        connects_as(monkeypatch, 1000, 1000)
        async with mount.program() as program:
            arguments = {"offset": 0, "length": BLOCK, "data_version": version(mount, ino)}
            for op in ("release", "stage", "punch_offline"):
                assert (await program.ask(op, ino=ino, **arguments))["errno"] == errno.EPERM
            move = {"from_ino": ino, "from_offset": 0, "ino": own} | arguments
            assert (await program.ask("move_blocks", **move))["errno"] == errno.EPERM
            assert (await program.ask("release", ino=own, **arguments))["errno"] == 0
            assert (await program.ask("data_wait_err", ino=own))["errno"] == errno.EPERM
        assert mount.client.world.inode(ino).offline_blocks == 0
