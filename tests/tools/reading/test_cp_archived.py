"""Tests that `scoutfs cp` leaves the archive with the volume that owns it."""

import os
import stat
from pathlib import Path

import pytest

from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.caller import ROOT
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.xattr.writing import set_xattr
from scoutfs.storage.volume import Volume
from scoutfs.tools.reading.cp.copier import Copier, Settings
from scoutfs.tools.reading.cp.report import CopyReport
from tests.memory import Image, MemoryIO
from tests.world.operations import Operations
from tests.world.storage import DATA, META
from tests.world.world import World, simulate

LEFT = (
    b"scoutfs.hide.archive.policy",
    b"scoutfs.hide.archive.head",
    b"scoutfs.hide.archive.1",
    b"scoutfs.hide.archive.conflict",
    b"scoutfs.hide.indx.archive.241.1",
    b"scoutfs.hide.totl.archive.1634886400.2.0",
)
COPIED = (b"scoutfs.hide.archive.rule", b"scoutfs.hide.other", b"user.name")


def build(world: World) -> dict[str, Image]:
    """Return the devices of a volume with the archiver's state, and with names that only resemble it."""
    [host] = world.start(1)
    operations = Operations(host)
    directory_mode = stat.S_IFDIR | 0o700
    operations.make(b"records", at=operations.make(b".scoutfs-archive", mode=directory_mode))
    operations.make(b".scoutfs-archive", at=operations.make(b"directory", mode=directory_mode), mode=directory_mode)
    offline = NewAttrX(data_version=1, size=10, size_offline=True)
    operations.run(set_attr_x, operations.make(b"offline"), offline, ROOT)
    ino = operations.make(b"file")
    for name in (*LEFT, *COPIED):
        operations.run(set_xattr, ino, name, b"" if b"indx" in name else b"1", ROOT)
    host.inside.call(operations.files.sync)
    return world.storage.images


@pytest.mark.long
def test_the_state_of_the_archiver_is_not_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    built = simulate(build)
    assert not built.failure, built.report()
    report = CopyReport(None)
    names = []
    monkeypatch.setattr(os, "setxattr", lambda path, name, value: names.append(name))
    with Volume.open(DATA, META, writable=False, io=MemoryIO(built.value)) as volume:
        files = Filesystem(volume)
        copier = Copier(files, Settings(with_owner=False), report, lambda count, size: None)
        copier.copy(files.inode(1), b"/", os.fsencode(tmp_path), b"")
    assert sorted(names) == sorted(COPIED)
    copied = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*"))
    assert copied == ["directory", "directory/.scoutfs-archive", "file"]
    report.print_error_summary(None)
    assert "'scoutfs archive restore --merge DIR TARGET'" in capsys.readouterr().err
