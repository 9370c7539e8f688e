"""Tests of reading control directories, as recorded from kernel mounts, and of reads with a timeout."""

import errno
import os
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import NoAnswer
from scoutfs.quorum.status import Exchange, Role
from scoutfs.tools.quorum.as_json import mount_fields
from scoutfs.tools.quorum.control import (
    ControlError,
    control_above,
    control_directory,
    mount_point,
    mounts_of,
    read_mount,
)
from scoutfs.tools.quorum.live import FenceRequest
from scoutfs.tools.quorum.watcher import Poller
from tests.tools.control_directories import CLIENT, FOLLOWERS, LEADER, add_fence, recreate

FSID = 0xE55DD1F5F7AFAA8E


def test_the_leader(tmp_path: Path) -> None:
    view = read_mount(recreate(LEADER, tmp_path / "c"), "/mnt")
    assert (view.path, view.rid, view.slot, view.is_leader) == ("/mnt", 0xC9E76D255F984B63, 0, True)
    assert view.fsid >> 40 == 0xE55DD1
    assert view.fences == ()
    assert view.notes == ()
    assert view.status is not None
    assert (view.status.role, view.status.term, view.status.votes) == (Role.LEADER, 11, 0b11)
    assert view.status.last_recv == {1: Exchange(11, 1, -3.386831493)}
    assert view.status.timeout == 0.05828991


@pytest.mark.parametrize(("listing", "slot"), [(FOLLOWERS[0], 1), (FOLLOWERS[1], 2)])
def test_followers(tmp_path: Path, listing: str, slot: int) -> None:
    view = read_mount(recreate(listing, tmp_path / "c"), "/mnt")
    assert (view.slot, view.is_leader) == (slot, False)
    assert view.status is not None
    assert view.status.role is Role.FOLLOWER


def test_a_mount_that_is_not_a_member(tmp_path: Path) -> None:
    view = read_mount(recreate(CLIENT, tmp_path / "c"), "/mnt")
    assert (view.slot, view.status, view.is_leader, view.fences) == (-1, None, False, ())
    assert mount_fields(view)["slot"] is None


def test_a_mount_that_starts_or_ends(tmp_path: Path) -> None:
    control = recreate(LEADER, tmp_path / "c")
    # During unmount, the mount options disappear first.
    shutil.rmtree(control / "mount_options")
    assert read_mount(control, "/mnt").slot == 0
    (control / "quorum" / "status").write_text("")
    assert read_mount(control, "/mnt").status is None
    (control / "rid").unlink()
    with pytest.raises(ControlError, match=r"the mount no longer exists$"):
        read_mount(control, "/mnt")


def test_notes_of_user_space_mounts(tmp_path: Path) -> None:
    control = recreate(LEADER, tmp_path / "c")
    (control / "connection").write_text("server none\nterm 0\n")
    (control / "waiting").write_text("waiting for a server for 1.5 s: none found\n")
    notes = ("server none; term 0", "waiting for a server for 1.5 s: none found")
    assert read_mount(control, "/mnt").notes == notes


def test_fence_requests(tmp_path: Path) -> None:
    control = recreate(LEADER, tmp_path / "c")
    add_fence(control, 0xB, elapsed_secs="7", reason="client_recovery", ipv4_addr="10.0.0.2")
    add_fence(control, 0xA, fenced="1", intent_log="record 1 is damaged\n")
    add_fence(control, 0xC, fenced="1", error="1")
    # A request that disappears while it is read.
    (control / "fence" / "000000000000000d").mkdir()
    view = read_mount(control, "/mnt")
    assert view.fences == (
        FenceRequest(0xA, "10.0.0.1", "unknown", 0, True, False, "record 1 is damaged"),
        FenceRequest(0xB, "10.0.0.2", "client_recovery", 7, False, False),
        FenceRequest(0xC, "10.0.0.1", "unknown", 0, True, True),
    )
    assert [fence.state for fence in view.fences] == ["fenced", "waiting", "failed"]


@pytest.mark.parametrize(
    ("name", "text"), [("rid", "xyz\n"), ("quorum/status", "quorum_slot_nr x\n"), ("mount_options/quorum_slot_nr", "?")]
)
def test_files_with_invalid_contents(tmp_path: Path, name: str, text: str) -> None:
    control = recreate(LEADER, tmp_path / "c")
    (control / name).write_text(text)
    with pytest.raises(ScoutfsError):
        read_mount(control, "/mnt")


def test_the_control_directory_is_found(tmp_path: Path) -> None:
    hidden = recreate(LEADER, tmp_path / "mnt" / ".scoutfs")
    assert control_directory(tmp_path / "mnt") == hidden
    assert control_directory(hidden) == hidden
    with pytest.raises(ControlError, match=r"no ScoutFS volume is mounted here"):
        control_directory(tmp_path)


def test_mounts_of_this_host(tmp_path: Path) -> None:
    run = tmp_path / "run"
    run.mkdir()
    for name in ("f.e55dd1.r.000001", "f.e55dd1.r.000002", "f.e55dd2.r.000001"):
        (run / name).symlink_to(tmp_path / "absent" / name / ".scoutfs")
    (run / "f.e55dd1.r.000001.socket").write_text("")
    kernel = tmp_path / "kernel"
    (kernel / "f.e55dd1.r.000003").mkdir(parents=True)
    found = mounts_of(FSID, [run, kernel, tmp_path / "no such directory"])
    assert sorted(found) == [
        kernel / "f.e55dd1.r.000003",
        run / "f.e55dd1.r.000001",
        run / "f.e55dd1.r.000002",
    ]
    assert mount_point(run / "f.e55dd1.r.000001") == str(tmp_path / "absent" / "f.e55dd1.r.000001")
    assert mount_point(kernel / "f.e55dd1.r.000003") == str(kernel / "f.e55dd1.r.000003")


def test_repeated_reads() -> None:
    poller = Poller("m", lambda: 42)
    for _ in range(3):
        poller.start()
        assert poller.result(time.monotonic() + 30) == 42


@pytest.mark.parametrize("error", [ScoutfsError("broken"), OSError(errno.EIO, "broken")])
def test_errors_of_a_read_are_raised(error: Exception) -> None:
    def fail() -> None:
        raise error

    poller = Poller("m", fail)
    with pytest.raises(ScoutfsError, match="broken"):
        poller.result(time.monotonic() + 30)


def test_a_read_that_times_out() -> None:
    may_return = threading.Event()
    calls = []

    def read() -> int:
        calls.append(None)
        may_return.wait(30)
        return len(calls)

    poller = Poller("/mnt", read)
    for _ in range(3):
        with pytest.raises(NoAnswer, match=r"^/mnt: no response for 0\.\d s$"):
            poller.result(time.monotonic() + 0.01)
    # The late result belongs to the first read: no other read was started meanwhile.
    may_return.set()
    assert poller.result(time.monotonic() + 30) == 1
    assert poller.result(time.monotonic() + 30) == 2


def test_commands_find_a_mount_of_the_kernel_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Its files have the number of its data device."""
    monkeypatch.setattr("scoutfs.tools.quorum.control.KERNEL_DIRECTORY", tmp_path / "sys")
    control = recreate(LEADER, tmp_path / "sys" / "f.e55dd1.r.c9e76d")
    (directory := tmp_path / "mnt").mkdir()
    assert cli.main(["counters", str(directory)]) == 1
    assert "no ScoutFS volume is mounted here" in capsys.readouterr().err
    device = directory.stat().st_dev
    (control / "data_device_maj_min").write_text(f"{os.major(device)}:{os.minor(device)}\n")
    assert cli.main(["counters", str(directory)]) == 0
    assert "quorum_elected" in capsys.readouterr().out
    assert cli.main(["quorum", "watch", "--once", "--json", str(directory)]) == 0
    assert "c9e76d255f984b63" in capsys.readouterr().out
    assert cli.main(["locks", str(directory)]) == 1
    assert "are local: run lslocks" in capsys.readouterr().err


def test_locks_says_who_may_list_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(path: Path) -> bytes:
        raise PermissionError

    (recreate(LEADER, tmp_path / ".scoutfs") / "locks").touch()
    monkeypatch.setattr(Path, "read_bytes", refuse)
    assert cli.main(["locks", str(tmp_path)]) == 1
    assert "run the command as root" in capsys.readouterr().err


@pytest.mark.parametrize("find", [control_directory, control_above])
@pytest.mark.parametrize(("number", "text"), [(errno.ENOTCONN, "has crashed"), (errno.EIO, "Input/output error")])
def test_a_failing_mount_is_not_reported_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, find: Callable[[Path], Path], number: int, text: str
) -> None:
    real_stat = os.stat

    def stat(path: Path, **options: bool) -> os.stat_result:
        if Path(path).is_relative_to(tmp_path):
            raise OSError(number, os.strerror(number))
        return real_stat(path, **options)

    with monkeypatch.context() as patch, pytest.raises(ControlError, match=text):  # noqa: PT012
        patch.setattr(os, "stat", stat)
        find(tmp_path)


@pytest.mark.parametrize(("target", "below"), [("mnt", "sub"), ("mnt/sub", ".")])
def test_the_control_directory_is_found_through_a_symbolic_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, below: str
) -> None:
    (tmp_path / "mnt/sub").mkdir(parents=True)
    control = recreate(LEADER, tmp_path / "mnt/.scoutfs")
    (tmp_path / "link").symlink_to(target)
    monkeypatch.setattr(Path, "is_mount", lambda path: path in (control.parent, Path("/")))
    assert control_above(tmp_path / "link" / below) == control
