"""Report of the reason for a delayed request."""

import errno
import queue
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format import ioctl as abi
from scoutfs.host.mount_table import MountEntry
from scoutfs.ioctl import client


def test_the_reason_for_a_delay_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reason, said = "waiting for a server for 3.0 s: no quorum slot has a leader", queue.Queue[str]()
    (tmp_path / ".scoutfs").mkdir()
    (tmp_path / ".scoutfs/waiting").write_text(reason + "\n")

    def blocks(*arguments: int) -> int:
        assert said.get(timeout=60) == f"scoutfs: {reason}"
        raise OSError(errno.ENOTCONN, "the mount has ended")

    monkeypatch.setattr(client, "REPORT_TIMEOUT", 0.001)
    monkeypatch.setattr(client, "mount_table", lambda: [MountEntry(1, "", "/", str(tmp_path), "fuse.scoutfs", "")])
    monkeypatch.setattr(client, "print", lambda text, file: said.put(text), raising=False)
    monkeypatch.setattr(client.linux, "ioctl", blocks)
    with client.MountedPath(tmp_path) as path, pytest.raises(ScoutfsError, match="the mount has ended"):
        path.call(abi.STATFS_MORE)
