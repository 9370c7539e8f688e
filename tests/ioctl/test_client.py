"""Report of the reason for a delayed response."""

from __future__ import annotations

import queue
import socket
import threading
from pathlib import Path

import pytest

from scoutfs.ioctl import client
from scoutfs.ioctl.client import MountedVolume
from scoutfs.ioctl.framing import build


def test_the_reason_for_a_delay_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "REPORT_TIMEOUT", 0.001)
    reason = "waiting for a server for 3.0 s: no quorum slot has a leader"
    (tmp_path / "waiting").write_text(reason + "\n")
    said: queue.Queue[str] = queue.Queue()
    ours, theirs = socket.socketpair()
    heard = []

    def answer() -> None:
        heard.append(said.get(timeout=60))
        theirs.sendall(build({"id": 1, "errno": 0}, b""))

    mount = threading.Thread(target=answer)
    mount.start()
    with theirs, MountedVolume(ours, tmp_path, said.put) as volume:
        volume.ask("statfs")
        mount.join()
    assert heard == [f"scoutfs: {reason}"]
    assert said.empty()
