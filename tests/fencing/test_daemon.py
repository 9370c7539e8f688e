"""Presence of the fence daemon on a host."""

import os
from pathlib import Path

from scoutfs.fencing.daemon import announce, is_needed, is_running


def test_a_daemon_is_detected_until_it_exits(tmp_path: Path) -> None:
    assert not is_running(tmp_path / "run")
    first, second = announce(tmp_path / "run"), announce(tmp_path / "run")
    assert is_running(tmp_path / "run")
    os.close(first)
    assert is_running(tmp_path / "run")
    os.close(second)
    assert not is_running(tmp_path / "run")


def test_members_on_one_host_need_no_daemon() -> None:
    remote = "192.0.2.1"  # reserved for documentation
    assert not is_needed("127.0.0.1", ["127.0.0.1", "127.0.0.2"])
    assert is_needed("127.0.0.1", ["127.0.0.1", remote])
    assert not is_needed(remote, ["127.0.0.1", remote])
