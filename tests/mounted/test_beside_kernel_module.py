"""Mounts of the kernel module on the same host: mount(8) and umount(8) run our helpers for their type, too.

The module is not needed: a tmpfs appears in the mount table as a mount of the module.
"""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.host import mount_table
from scoutfs.host.mount_table import mounted_at
from scoutfs.mount.commands import mount, umount
from scoutfs.mount.host.daemonize import ExitCode


class _Table:
    """Mount table in which a tmpfs from `source` has the type scoutfs."""

    def __init__(self, source: str) -> None:
        self._source = source

    def read_bytes(self) -> bytes:
        text = Path("/proc/self/mountinfo").read_text()
        return text.replace(f" - tmpfs {self._source} ", f" - scoutfs {self._source} ").encode()


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Mount point of the tmpfs."""
    source = f"/dev/{tmp_path.name}"
    subprocess.run(["mount", "-t", "tmpfs", source, str(tmp_path)], check=True, timeout=30)
    monkeypatch.setattr(mount_table, "PATH", _Table(source))
    yield str(tmp_path)
    while mounted_at(str(tmp_path)) is not None:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True, timeout=30)


@pytest.mark.parametrize("options", [[], ["-f"], ["-l"], ["-n", "-v", "-t", "scoutfs"]])
def test_unmounting(directory: str, options: list[str]):
    assert umount.main([directory, *options]) == ExitCode.SUCCESS
    assert mounted_at(directory) is None


def test_unmounting_by_device(directory: str):
    assert umount.main([f"/dev/{Path(directory).name}"]) == ExitCode.SUCCESS
    assert mounted_at(directory) is None


def test_a_busy_mount(directory: str, capfd: pytest.CaptureFixture[str]):
    fd = os.open(directory, os.O_RDONLY)
    try:
        assert umount.main([directory]) == ExitCode.FAILURE
        assert "busy" in capfd.readouterr().err
        assert mounted_at(directory) is not None
        assert umount.main(["-l", directory]) == ExitCode.SUCCESS
    finally:
        os.close(fd)


def test_remounting(directory: str):
    """The options may be ones that only the module has."""
    source = f"/dev/{Path(directory).name}"
    assert mount.main([source, directory, "-o", "remount,ro"]) == ExitCode.SUCCESS
    with pytest.raises(OSError, match="Read-only"):
        (Path(directory) / "file").touch()
