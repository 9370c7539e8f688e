"""Tests that `scoutfs cp` leaves the archive with the volume that owns it."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest
import trio

from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.caller import ROOT
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.namespace.create import create
from scoutfs.files.xattr.writing import set_xattr
from scoutfs.storage.volume import Volume
from scoutfs.tools.reading.cp.copier import Copier, Settings
from scoutfs.tools.reading.cp.report import CopyReport
from tests.client.memory_cluster import cluster_on, new_images
from tests.memory import MemoryIO

LEFT = (
    b"scoutfs.hide.archive.policy",
    b"scoutfs.hide.archive.head",
    b"scoutfs.hide.archive.1",
    b"scoutfs.hide.archive.conflict",
    b"scoutfs.hide.indx.archive.241.1",
    b"scoutfs.hide.totl.archive.1634886400.2.0",
)
COPIED = (b"scoutfs.hide.archive.rule", b"scoutfs.hide.other", b"user.name")


async def build(io: MemoryIO) -> None:
    async def make(parent: int, name: bytes, kind: int) -> int:
        ino = await files.new_ino(directory=kind == stat.S_IFDIR)
        await files.run(create, parent, name, ino, kind | 0o700, ROOT)
        return ino

    async with cluster_on(io) as cluster:
        files = (await cluster.mount(1)).files
        await make(await make(1, b".scoutfs-archive", stat.S_IFDIR), b"records", stat.S_IFREG)
        await make(await make(1, b"directory", stat.S_IFDIR), b".scoutfs-archive", stat.S_IFDIR)
        offline = NewAttrX(data_version=1, size=10, size_offline=True)
        await files.run(set_attr_x, await make(1, b"offline", stat.S_IFREG), offline, ROOT)
        ino = await make(1, b"file", stat.S_IFREG)
        for name in (*LEFT, *COPIED):
            await files.run(set_xattr, ino, name, b"" if b"indx" in name else b"1", ROOT)
        await files.sync()


def test_the_state_of_the_archiver_is_not_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    io, report, names = MemoryIO(new_images()), CopyReport(None), []
    trio.run(build, io)
    monkeypatch.setattr(os, "setxattr", lambda path, name, value, follow_symlinks: names.append(name))
    with Volume.open("data", "meta", writable=False, io=io) as volume:
        files = Filesystem(volume)
        copier = Copier(files, Settings(with_owner=False), report, lambda count, size: None)
        copier.copy(files.inode(1), b"/", os.fsencode(tmp_path), b"")
    assert sorted(names) == sorted(COPIED)
    copied = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*"))
    assert copied == ["directory", "directory/.scoutfs-archive", "file"]
    report.print_error_summary(None)
    assert "'scoutfs archive restore --merge DIR TARGET'" in capsys.readouterr().err
