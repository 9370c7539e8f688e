"""`scoutfs cp` into directories that users can change, as they can once an earlier run has given them back."""

import json
import os
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.files.filesystem import Filesystem
from scoutfs.format.xattr import Xattr
from tests.archive.written_catalog import acl
from tests.tools.reading.conftest import Commands

USER = 4242
CAPABILITY = Xattr(b"security.capability", struct.pack("<5I", 0x02000001, 1 << 7, 0, 0, 0))

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may give files to others")


def plant(path: Path, uid: int, gid: int) -> None:
    """Replace a file by an unprivileged one that has other contents, but the same size and mtime."""
    found = path.stat()
    path.unlink()
    path.write_bytes(b"!" * found.st_size)
    os.chown(path, uid, gid)
    os.utime(path, ns=(0, found.st_mtime_ns))


def before_call(monkeypatch: pytest.MonkeyPatch, name: str, action: Callable[[], None]) -> None:
    """Run `action` before the next call of a method of `Filesystem`."""
    real = getattr(Filesystem, name)

    def method(*arguments: object) -> object:
        monkeypatch.setattr(Filesystem, name, real)
        action()
        return real(*arguments)

    monkeypatch.setattr(Filesystem, name, method)


@pytest.mark.parametrize("gain", ["owner", "setgid", "capability"])
def test_a_planted_file_is_replaced(rich: Commands, target: Path, monkeypatch: pytest.MonkeyPatch, gain: str) -> None:
    if gain == "capability":
        monkeypatch.setattr(Filesystem, "xattrs", lambda files, ino: [CAPABILITY])
    command = "cp", "perms/m2755" if gain == "setgid" else "perms/m0777", str(path := target / "file")
    rich.on_paths(*command)
    contents, found = path.read_bytes(), path.stat()
    plant(path, USER if gain == "owner" else found.st_uid, found.st_gid)
    assert rich.on_paths(*command).status == 0
    assert (path.read_bytes(), path.stat().st_mode) == (contents, found.st_mode)
    assert json.loads(rich.on_paths("cp", "--json", *command[1:]).out)["kept"] == 1


def test_a_file_that_replaces_the_temporary_one_gets_nothing(
    rich: Commands, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_call(monkeypatch, "read_with_inode", lambda: plant(next(target.iterdir()), USER, USER))
    rich.on_paths("cp", "perms/m4755", str(target / "file"))
    found = (target / "file").stat()
    assert (found.st_uid, found.st_mode & 0o6000) == (USER, 0)


def test_a_planted_symlink_is_not_followed(
    rich: Commands, target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (victim := tmp_path / "victim").touch(0o600)
    command = "cp", "perms/m4755", str(path := target / "file")

    def swap() -> None:
        [temporary] = target.iterdir()
        temporary.unlink()
        temporary.symlink_to(victim)

    before_call(monkeypatch, "xattrs", swap)
    rich.on_paths(*command)
    assert path.is_symlink()
    assert victim.stat().st_mode == 0o100600


@pytest.mark.parametrize("options", [(), ("--no-owner",)])
def test_a_planted_file_gets_no_hard_links(
    rich: Commands, target: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    before_call(monkeypatch, "xattrs", lambda: plant(next(target.iterdir()), USER, USER))
    rich.on_paths("cp", *options, "links/b/hl0", "links/b/hl1", str(target))
    assert [(target / name).stat().st_uid for name in ("hl0", "hl1")] == [USER, 0]


def test_no_owner_makes_no_program_setuid_root(rich: Commands, target: Path) -> None:
    rich.on_paths("cp", "--no-owner", "perms/m6711", str(target / "file"))
    assert (target / "file").stat().st_mode == 0o100711


def test_copies_are_kept_on_a_target_without_owners(
    rich: Commands, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object) -> None:
        raise PermissionError(1, os.strerror(1))

    monkeypatch.setattr(os, "chown", refuse)
    rich.on_paths("cp", "-r", "perms", str(target))
    assert json.loads(rich.on_paths("cp", "-r", "--json", "perms", str(target)).out)["copied"] == 0


def test_copies_inherit_no_acl(rich: Commands, target: Path) -> None:
    target.mkdir()
    entries = (1, 7, -1), (2, 7, USER), (4, 0, -1), (0x10, 7, -1), (0x20, 0, -1)
    os.setxattr(target, "system.posix_acl_default", acl(*entries))
    assert rich.on_paths("cp", "-r", "files/one", "dirs/empty", str(target)).status == 0
    assert [os.listxattr(path) for path in target.iterdir()] == [[], []]
