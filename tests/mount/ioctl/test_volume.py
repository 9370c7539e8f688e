"""Requests for a whole volume, for paths and for extents through the socket of a mount."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.linking import link
from scoutfs.format.net import Command
from scoutfs.mount.ioctl import inodes
from tests.mount.ioctl.programs import Program, connects_as, served

BLOCK = 4096


async def rows(program: Program, op: str, name: str, **arguments: int) -> list:
    """Return the rows of all answers."""
    await program.send(op, **arguments)
    found = []
    while True:
        answer = await program.receive()
        assert answer["errno"] == 0, answer
        found += answer[name]
        if not answer.get("more"):
            return found


async def test_statfs_resize_and_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async with served(tmp_path / "s") as mount:
        async with mount.program() as program:
            answer = await program.ask("statfs")
            assert (answer["fsid"], answer["rid"], answer["committed_seq"]) == (0x0123456789ABCDEF, 7, 77)
            assert answer["total_data_blocks"] == mount.client.total_data_blocks
            assert await program.ask("resize", data_blocks=9) == {"errno": 0}
            assert mount.server.asked[-1] == (Command.RESIZE_DEVICES, bytes(8) + (9).to_bytes(8, "little"))
            assert await program.ask("resize", whole=True) == {"errno": 0}
            devices = (mount.client.total_meta_blocks, mount.client.total_data_blocks)
            assert mount.server.asked[-1][1] == b"".join(blocks.to_bytes(8, "little") for blocks in devices)
            refused = await program.ask("resize", data_blocks=2**64 - 1)
            assert (refused["errno"], "cannot shrink" in refused["text"]) == (errno.EINVAL, True)
            assert (await program.ask("sync"), mount.client.commits) == ({"errno": 0}, 1)
        connects_as(monkeypatch, 1000, 1000)
        async with mount.program() as program:
            assert (await program.ask("statfs"))["errno"] == 0
            assert (await program.ask("resize", data_blocks=9))["errno"] == errno.EPERM


async def test_all_paths_of_an_inode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(inodes, "PATHS_AT_ONCE", 1)
    async with served(tmp_path / "s") as mount, mount.program() as program:
        world = mount.client.world
        # directories under other locks than their entries
        outer = world.run(create, 1, b"outer", 5000, 0o040755, ROOT).ino
        inner = world.run(create, outer, b"inner", 3000, 0o040755, ROOT).ino
        ino = world.run(create, inner, b"\xff", 9000, 0o100644, ROOT).ino
        world.run(link, ino, 1, b"top")
        found = await rows(program, "ino_path", "paths", ino=ino)
        assert found == [
            {"path": "top", "dir_ino": 1, "pos": 3},
            {"path": "outer/inner/\udcff", "dir_ino": inner, "pos": 2},
        ]
        assert await rows(program, "ino_path", "paths", ino=1) == []
        assert (await program.ask("ino_path", ino=77))["errno"] == errno.ENOENT


async def test_extents_in_several_replies_equal_those_in_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(inodes, "ROWS_AT_ONCE", 3)
    async with served(tmp_path / "s") as mount, mount.program() as program:
        world = mount.client.world
        ino = world.run(create, 1, b"file", 1100, 0o100644, ROOT).ino
        world.run(preallocate, ino, 0, 5 * BLOCK + 1, ROOT)
        assert world.inode(ino).size == 5 * BLOCK + 1
        for number in range(8):
            world.run(write, ino, (10 + 2 * number) * BLOCK, b"x" * BLOCK, ROOT)
        found = await rows(program, "fiemap", "extents", ino=ino)
        places = [(logical // BLOCK, length // BLOCK) for logical, _, length, _ in found]
        assert places == [(0, 6), *((10 + 2 * number, 1) for number in range(8))]
        # FIEMAP_EXTENT_UNWRITTEN, and FIEMAP_EXTENT_LAST of the last one only
        assert [flags for *_, flags in found] == [0x800, *[0] * 7, 1]
        size = world.inode(ino).size
        world.run(preallocate, ino, size, BLOCK, ROOT, keep_size=True)
        assert (world.inode(ino).size, (await program.ask("fiemap", ino=1))["errno"]) == (size, errno.EINVAL)
        assert (await program.ask("stat", ino=ino))["inode"] == world.inode(ino)._asdict()
        world.check()
