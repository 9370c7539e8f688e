"""Tests of `scoutfs status`: recorded volumes and mounts of the kernel, judgement, output as a plugin, errors."""

import json
import os
import re
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from scoutfs import cli
from scoutfs.fencing.registration import Registration
from scoutfs.format.faults import NodeFault, NodeFaultKind
from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event, SlotAddress
from scoutfs.host.mount_table import mount_table
from scoutfs.quorum.status import Exchange, QuorumStatus, Role
from scoutfs.tools.quorum.live import FenceRequest, LiveNode
from scoutfs.tools.status.mounts import LocalNodeState, places
from scoutfs.tools.status.output import fields, plugin_line, text
from scoutfs.tools.status.report import Problem, ProblemSeverity, Thresholds, judge
from scoutfs.tools.status.volume import VolumeState, read_volume
from tests import kernel_images
from tests.quorum.test_overview import ADDRESSES, seen
from tests.tools.control_directories import LEADER, add_fence, recreate
from tests.tools.recorded import sparse

Status = Callable[..., tuple[int, Any]]


@pytest.fixture
def status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Status:
    """Runner of `scoutfs status --json` on a host without mounts; returns the exit status and the first object."""
    table = tmp_path / "mountinfo"
    table.write_text("28 1 254:1 / / rw,relatime shared:1 - ext4 /dev/vda1 rw\n")
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", table)
    monkeypatch.setattr("scoutfs.host.mount_table.RECORDED", tmp_path / "utab")
    monkeypatch.setenv("SCOUTFS_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))

    def run(*words: object) -> tuple[int, Any]:
        number = cli.main(["status", "--json", "-t", "60", *map(str, words)])
        lines = capsys.readouterr().out.splitlines()
        return number, json.loads(lines[0]) if lines else None

    return run


def recorded(name: str, directory: Path) -> Path:
    return kernel_images.unpack(name, "meta", directory / name)


@pytest.fixture(scope="module")
def busy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Metadata device of a volume with three running members."""
    return recorded("multi3-M1_busy3", tmp_path_factory.mktemp("busy"))


def test_a_volume_with_three_members(status: Status, busy: Path) -> None:
    number, view = status(busy)
    assert (number, view["state"], view["problems"]) == (3, "unknown", []), "the device looks the same after a crash"
    assert view["notes"][0].startswith("whether the recorded members are running")
    assert (view["leader"]["slot"], view["leader"]["confirmed"]) == (0, False)
    assert [slot["missing"] for slot in view["slots"]] == [None] * 3


def test_a_member_that_was_killed_and_reclaimed(status: Status, tmp_path: Path) -> None:
    """The quorum block of the killed member says that it runs; only the records of the server tell."""
    number, view = status(recorded("multi3-M3_reclaimed", tmp_path))
    assert (number, view["state"]) == (1, "degraded")
    assert [bool(slot["missing"]) for slot in view["slots"]] == [False, True, False]
    printed = kernel_images.recording("multi3-M3_reclaimed", "print-crashed.txt").decode()
    assert view["log_trees"] == len(re.findall(r"^    rid \d+ nr \d+$", printed, re.MULTILINE))
    assert view["log_trees_to_merge"] == printed.count("\n      flags: 1\n")
    assert view["merging"]
    statfs = kernel_images.recording("multi3-M3_reclaimed", "recovered-df-statfs.txt").decode()
    _, total, _, free, _ = re.search(r"^ *Data .*$", statfs, re.MULTILINE)[0].split()[1:]  # type: ignore[index]
    assert (view["total_data_blocks"], view["free_data_blocks"]) == (int(total), int(free))


def test_the_processes_of_a_leader_on_this_host_have_exited(status: Status, busy: Path) -> None:
    registration = Registration.create(fsid=0x8A9E71AE9A3E07DB, rid=0x1E97E322913247EF, slot=0)
    assert status(busy)[0] == 3
    registration.release(clean=False)
    number, view = status(busy)
    assert (number, view["leader"]) == (2, None)
    assert view["slots"][0]["missing"] == "the processes of its node have exited"


def test_unmounted_volumes(status: Status, tmp_path: Path) -> None:
    number, view = status(recorded("fresh-v2", tmp_path))
    assert (number, view["state"], view["leader"]) == (2, "down", None)
    assert view["problems"][0]["text"] == "the volume is not mounted: no quorum slot has a member"


def test_a_damaged_tree(status: Status, busy: Path) -> None:
    printed = kernel_images.recording("multi3-M1_busy3", "print-crashed.txt").decode()
    blkno = int(re.search(r"^  logs_root: blkno (\d+)", printed, re.MULTILINE)[1])  # type: ignore[index]
    with busy.open("r+b", buffering=0) as file:
        block = os.pread(file.fileno(), 1 << 16, blkno << 16)
        os.pwrite(file.fileno(), bytes(1 << 16), blkno << 16)
        try:
            number, view = status(busy)
        finally:
            os.pwrite(file.fileno(), block, blkno << 16)
    assert number == 1
    assert view["leader"]["slot"] == 0
    [problem] = view["problems"]
    assert f"block {blkno}" in problem["text"]


def test_a_kernel_module_mount(status: Status, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Mounts of the kernel module are found by their data device."""
    control = recreate(LEADER, tmp_path / "sys" / "f.e55dd1.r.c9e76d")
    device = (control / "data_device_maj_min").read_text().strip()
    with (tmp_path / "mountinfo").open("a") as table:
        table.write(f"40 28 {device} / /mnt/k rw - scoutfs /dev/d0 rw\n")
    monkeypatch.setattr("scoutfs.tools.status.collector.KERNEL_DIRECTORY", tmp_path / "sys")
    (control / "mount_options" / "metadev_path").write_text(f"{tmp_path}/none\n")
    add_fence(control, 0x17)
    assert status(control)[0] == 1
    number, view = status("/mnt/k/some/file")
    assert number == 1
    assert [fence["state"] for fence in view["fence"]] == ["waiting"]
    [mount] = view["mounts"]
    assert (mount["directory"], mount["slot"], mount["is_leader"]) == ("/mnt/k", 0, True)
    assert mount["last_commit_age_secs"] is None


BUSY_FSID = 0x8A9E71AE9A3E07DB


def add_dead_mount(host: Path, name: str, source: Path, options: str = "") -> str:
    """Add a mount without a control directory to the mount table, and its options to the recorded ones."""
    directory = host / name
    directory.mkdir()
    number = 40 + len((host / "mountinfo").read_text().splitlines())
    with (host / "mountinfo").open("a") as table:
        table.write(f"{number} 28 0:{number} / {directory} rw - fuseblk.scoutfs {source} rw\n")
    if options:
        with (host / "utab").open("a") as recorded:
            recorded.write(f"SRC={source} TARGET={directory} ROOT=/ OPTS={options}\n")
    return str(directory)


@pytest.mark.long
@pytest.mark.parametrize("known_by", ["registration", "options", "data device"])
def test_a_dead_mount_is_shown_with_its_volume(status: Status, busy: Path, tmp_path: Path, known_by: str) -> None:
    data = kernel_images.unpack("multi3-M1_busy3", "data", tmp_path / "data")
    options = f'acl,metadev_path="{busy}",quorum_slot_nr=0' if known_by == "options" else ""
    mounts = [add_dead_mount(tmp_path, name, data, options) for name in ("a", "b")]
    if known_by == "registration":
        devices = (str(busy), str(data))
        Registration.create(fsid=BUSY_FSID, rid=1, slot=0, mount_point=mounts[0], devices=devices).release(clean=False)
    for target in ([], [mounts[0]], [busy]):
        if target == [busy] and known_by == "data device":
            continue  # nothing tells that the two devices belong together
        number, view = status(*target)
        assert (number, view["fsid"]) == (2, f"{BUSY_FSID:016x}"), target
        assert {mount["directory"] for mount in view["mounts"]} >= set(mounts[: 1 if target == [busy] else 2])
        assert not any("data device" in problem["text"] for problem in view["problems"])
        assert bool(view["slots"]) == (known_by != "data device")


def test_the_registration_of_an_earlier_mount(status: Status, busy: Path, tmp_path: Path) -> None:
    """Mounts without a cluster are not registered, but an earlier mount of another volume may be."""
    mount = add_dead_mount(tmp_path, "a", busy)
    devices = ("/dev/other",)
    Registration.create(fsid=1, rid=1, slot=0, mount_point=mount, devices=devices).release(clean=False)
    assert status(mount)[1]["fsid"] == f"{BUSY_FSID:016x}"


def test_dead_mounts_of_devices_that_are_gone(status: Status, tmp_path: Path) -> None:
    mounts = [add_dead_mount(tmp_path, name, tmp_path / "gone") for name in ("a", "b")]
    number, view = status()
    assert (number, view["fsid"], [mount["directory"] for mount in view["mounts"]]) == (2, None, mounts)
    assert [problem["text"] for problem in view["problems"]][2:] == [
        f"{tmp_path}/gone: opening: No such file or directory"
    ]


@pytest.mark.long
def test_a_dead_mount_whose_device_hangs(status: Status, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount = add_dead_mount(tmp_path, "a", tmp_path / "device")
    for function in ("identify", "read_volume"):
        monkeypatch.setattr(f"scoutfs.tools.status.collector.{function}", lambda path: time.sleep(3600))
    number, view = status("-t", "5", mount)
    assert (number, view["fsid"]) == (2, None), "a dead mount counts more than a missing answer"
    assert view["problems"][1]["text"].startswith(f"{tmp_path}/device: no response for ")


def test_a_node_without_a_mount_point_is_not_overlooked(status: Status, busy: Path, tmp_path: Path) -> None:
    registration = Registration.create(fsid=BUSY_FSID, rid=1, mount_point=str(tmp_path))
    for target, expected in (([], 3), ([tmp_path], 2), ([busy], 3)):
        number, view = status(*target)
        assert (number, view["fsid"]) == (expected, f"{BUSY_FSID:016x}")
        assert f"the node of {tmp_path} is running, but not mounted there" in json.dumps(view)
    registration.release(clean=False)
    assert status(busy)[1]["notes"][1:] == []


@pytest.mark.parametrize(
    ("mounts", "directory", "is_covered"),
    [
        (["2 1 0:9 / /a/v", "3 1 0:9 / /b", "4 1 0:9 /d /c", "5 1 0:9 /.scoutfs /0"], "/a/v", False),
        (["2 1 0:9 / /a/v", "3 2 0:1 / /a/v/d", "4 1 0:1 / /a/very", "5 1 0:1 / /"], "/a/v", False),
        (["2 1 0:9 / /a/v", "3 1 0:9 / /b", "4 2 0:1 / /a/v"], "/b", False),
        (["2 1 0:9 / /a/v", "3 1 0:9 / /b", "4 1 0:1 / /a"], "/b", False),
        (["2 1 0:9 / /a/v", "3 2 0:9 /d /a/v"], "/a/v", True),
        (["2 1 0:1 / /a", "3 2 0:9 / /a/v", "4 2 0:2 / /a"], "/a/v", True),
        (["2 1 0:1 / /a", "3 2 0:2 / /a", "4 3 0:9 / /a/v"], "/a/v", False),
        (["2 1 0:9 /d /a", "3 1 0:9 /.scoutfs /b"], "/b", False),
    ],
)
def test_a_node_is_read_through_its_best_mount(mounts: list[str], directory: str, is_covered: bool) -> None:
    lines = [f"{line} rw - {'fuse.scoutfs' if '0:9' in line else 'tmpfs'} x rw" for line in ("1 1 0:3 / /", *mounts)]
    [place] = places(mount_table("\n".join(lines)), [], {}, {})
    assert (place.directory, place.is_covered) == (directory, is_covered)


def test_without_mounts(status: Status, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert status()[0] == 3
    assert status(tmp_path)[0] == 2
    assert status(tmp_path / "nothing")[0] == 3
    # a device that hangs is a finding: a pipe without a writer blocks its reader like one
    os.mkfifo(tmp_path / "device")
    assert cli.main(["status", "--check", "-t", "0.3", str(tmp_path / "device")]) in (2, 3)
    assert capsys.readouterr().out.startswith("SCOUTFS ")


SPACE = {"free_meta_blocks": 600, "total_meta_blocks": 1000, "free_data_blocks": 50, "total_data_blocks": 1000}


def mounted(waiting: str = "", **metrics: Any) -> LocalNodeState:
    view = LiveNode("/mnt/a", 1, 2, 0, None, True, metrics.pop("fences", ()))
    is_connected = "server" not in waiting
    server = "10.0.0.1:1" if is_connected else ""
    found = {"space": SPACE, "commits": {"age_secs": 3.0}, "errors": {"damage": 0, "internal": 0}, **metrics}
    return LocalNodeState("/mnt/a", "", view, is_connected, server, 3, waiting, metrics=found)


HUNG = LocalNodeState("/mnt/b", "/mnt/b: no response for 3.0 s", is_late=True)
DEAD = LocalNodeState("/mnt/e", "/mnt/e: killed")
READER = LocalNodeState("/mnt/c", is_offline=True)
DEAD_READER = LocalNodeState("/mnt/d", "/mnt/d: killed", is_offline=True)
FENCE = FenceRequest(7, "10.0.0.2", "client_reconnect", 12, fenced=False, error=False)


@pytest.mark.parametrize(
    ("mounts", "severity", "problem"),
    [
        ([mounted()], ProblemSeverity.DEGRADED, "95 % of the space for data is used"),
        ([mounted("waiting for a server for 3 s")], ProblemSeverity.DOWN, "/mnt/a: waiting for a server for 3 s"),
        ([mounted(), HUNG], ProblemSeverity.UNKNOWN, "/mnt/b: no response for 3.0 s"),
        ([HUNG], ProblemSeverity.UNKNOWN, "/mnt/b: no response for 3.0 s"),
        ([HUNG, DEAD], ProblemSeverity.UNKNOWN, "/mnt/e: killed"),
        ([mounted(), DEAD], ProblemSeverity.DEGRADED, "/mnt/e: killed"),
        ([DEAD, READER], ProblemSeverity.DOWN, "/mnt/e: killed"),
        ([mounted(stall={"hanging_secs": 6})], ProblemSeverity.DEGRADED, "/mnt/a: an I/O has been pending for 6 s"),
        ([mounted(stall={"failing_secs": 16})], ProblemSeverity.DEGRADED, "/mnt/a: changes have been failing for 16 s"),
        ([mounted(waits={"lock_secs": 16})], ProblemSeverity.DEGRADED, "/mnt/a: waiting for a cluster lock for 16 s"),
        ([mounted(waits={"transaction_secs": 16})], ProblemSeverity.DEGRADED, "/mnt/a: waiting for a step of its"),
        ([DEAD_READER, READER], ProblemSeverity.DEGRADED, "/mnt/d: killed"),
        ([DEAD_READER, mounted()], ProblemSeverity.DEGRADED, "/mnt/d: killed"),
        ([DEAD_READER], ProblemSeverity.DOWN, "/mnt/d: killed"),
        ([mounted(commits={"age_secs": 99.0})], ProblemSeverity.DEGRADED, "/mnt/a: the last commit was 99 s ago"),
        (
            [mounted(commits={"intent_log_problem": "no room"})],
            ProblemSeverity.DEGRADED,
            "/mnt/a: fsync is slow, because",
        ),
        ([mounted(errors={"damage": 2})], ProblemSeverity.DEGRADED, "/mnt/a: 2 requests have failed because of damage"),
        (
            [mounted(fences=(FENCE,))],
            ProblemSeverity.DEGRADED,
            "fencing of node 0000000000000007 at 10.0.0.2 has been pending for 12 s",
        ),
        (
            [mounted(space=SPACE | {"writable_data_blocks": 0})],
            ProblemSeverity.DOWN,
            "/mnt/a: no space is left for writing",
        ),
        ([mounted(space=SPACE | {"is_out_of_metadata": True})], ProblemSeverity.DOWN, "/mnt/a: no space is left"),
        ([mounted(space=SPACE | {"free_data_blocks": 0})], ProblemSeverity.DOWN, "100 % of the space for data"),
        ([mounted(space=SPACE | {"free_meta_blocks": 400})], ProblemSeverity.DEGRADED, "100 % of the space for meta"),
    ],
)
def test_problems_of_mounts(mounts: list[LocalNodeState], severity: ProblemSeverity, problem: str) -> None:
    report = judge(1, None, tuple(mounts), Thresholds())
    assert report.severity is severity
    assert any(found.text.startswith(problem) for found in report.problems)
    assert problem in text(report)


def test_a_failed_replay_is_critical_and_needs_no_fence() -> None:
    fence = replace(FENCE, fenced=True, replay_error="record 1 is damaged")
    report = judge(1, None, (mounted(fences=(fence,)),), Thresholds(warning=99))
    [problem] = report.problems
    assert problem.severity is ProblemSeverity.DOWN
    assert "record 1 is damaged" in problem.text
    assert problem.text.endswith("run 'scoutfs member discard-log 0000000000000007' on this host")
    assert "nobody can write" not in text(report)


@pytest.mark.parametrize(
    ("warning", "critical", "severity"),
    [
        (96, 100, ProblemSeverity.FINE),
        (95, 100, ProblemSeverity.DEGRADED),
        (50, 95, ProblemSeverity.DOWN),
        (30, 99, ProblemSeverity.DEGRADED),
    ],
)
def test_thresholds_for_space(warning: float, critical: float, severity: ProblemSeverity) -> None:
    assert judge(1, None, (mounted(),), Thresholds(warning, critical)).severity is severity


@pytest.mark.parametrize(("devices", "free", "is_warned"), [("m", 670, False), ("m", 660, True), ("md", 660, False)])
def test_metadata_that_cannot_grow_causes_an_early_warning(
    tmp_path: Path, devices: str, free: int, is_warned: bool
) -> None:
    paths = [str(tmp_path / name) for name in devices]
    for path in paths:
        sparse(path, 1 << 30)
    assert cli.main(["mkfs", "-q", "-Q0,127.0.0.1,6000", *paths]) == 0
    report = judge(1, read_volume(paths[0]), (mounted(space=SPACE | {"free_meta_blocks": free}),), Thresholds())
    warnings = [problem.text for problem in report.problems if "space for metadata" in problem.text]
    assert ["move to two devices" in warning for warning in warnings] == [True] * is_warned


PERFORMANCE = re.compile(r"'[^'=]+'=\d+(c|s|B|%)?(;\d*){0,4}")
"""Item of performance data after the Monitoring Plugins Development Guidelines."""


def test_a_line_for_a_monitoring_system() -> None:
    thresholds = Thresholds(96, 98)
    fine = judge(1, None, (mounted(),), thresholds)
    line = plugin_line([fine], thresholds)
    said, _, numbers = line.partition(" | ")
    assert said == "SCOUTFS OK - 10.0.0.1:1 leads, 89 % of metadata used, 95 % of data used"
    assert line.count("\n") == 1
    assert all(PERFORMANCE.fullmatch(item) for item in numbers.split())
    assert f"'data_used'={950 * 4096}B;{960 * 4096};{980 * 4096};0;{1000 * 4096}" in numbers.split()

    broken = judge(2, None, (mounted("waiting for a server: a | b\n"),), thresholds)
    line = plugin_line([fine, broken], thresholds)
    assert line.startswith("SCOUTFS CRITICAL - ")
    assert line.count("|") == 1
    labels = [item.partition("=")[0] for item in line.partition(" | ")[2].split()]
    assert len(set(labels)) == len(labels)


@pytest.mark.parametrize("words", [["--check", "--other"], ["--check", "-w", "x"], ["--check", "-w", "9", "-c", "8"]])
def test_invalid_plugin_options(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main(["status", *words])
    assert ended.value.code == 3
    assert capsys.readouterr().out.startswith("SCOUTFS UNKNOWN - ")


def member(slot: int, role: Role, heard: dict[int, float], waiting: str = "", **cluster: Any) -> LocalNodeState:
    """Return a mount of the recorded volume that got heartbeats of slots, some seconds ago."""
    received = {nr: Exchange(1, MessageType.HEARTBEAT, -age) for nr, age in heard.items()}
    view = LiveNode("/mnt/a", BUSY_FSID, 2, slot, QuorumStatus(slot, 1, role, -1, 0, 0.0, last_recv=received), False)
    return LocalNodeState("/mnt/a", "", view, True, "10.0.0.1:1", 1, waiting, metrics={"cluster": cluster})


NO_LEASE = "waiting for a server for 1.0 s: the server at 10.0.0.1:1 is not renewing the lease"


@pytest.mark.parametrize(
    ("mount", "severity", "missing"),
    [
        pytest.param(member(1, Role.FOLLOWER, {0: 0.1}), ProblemSeverity.FINE, [], id="healthy"),
        pytest.param(member(1, Role.FOLLOWER, {0: 5.0}, NO_LEASE), ProblemSeverity.DOWN, [0], id="frozen leader"),
        pytest.param(member(1, Role.FOLLOWER, {0: 0.1}, NO_LEASE), ProblemSeverity.DOWN, [], id="slow server"),
        pytest.param(member(1, Role.CANDIDATE, {0: 20.0}, NO_LEASE), ProblemSeverity.DOWN, [0, 2], id="lost majority"),
        pytest.param(member(1, Role.CANDIDATE, {0: 20.0, 2: 0.2}, NO_LEASE), ProblemSeverity.DOWN, [0], id="election"),
        pytest.param(
            LocalNodeState("/mnt/a", waiting=NO_LEASE), ProblemSeverity.DOWN, [0], id="client of a frozen leader"
        ),
        pytest.param(member(1, Role.FOLLOWER, {}, absent=["17"]), ProblemSeverity.DEGRADED, [], id="lost client"),
        pytest.param(
            member(1, Role.FOLLOWER, {}, member_lacks_fencing=True), ProblemSeverity.DEGRADED, [], id="no daemon"
        ),
        pytest.param(
            member(1, Role.FOLLOWER, {}, leader_lacks_fencing=True), ProblemSeverity.DEGRADED, [], id="nor there"
        ),
    ],
)
def test_the_report_includes_state_known_only_to_the_nodes(
    busy: Path, mount: LocalNodeState, severity: ProblemSeverity, missing: list[int]
):
    report = judge(BUSY_FSID, read_volume(str(busy)), (mount,), Thresholds())
    assert (report.severity, [slot.slot for slot in report.slots if slot.missing]) == (severity, missing)
    assert f"{3 - len(missing)} of 3 slots" in text(report)
    assert report.leader is not None
    assert report.leader.is_confirmed == (not mount.waiting)


@pytest.mark.parametrize(
    ("mount", "reason"),
    [
        (replace(mounted(), metrics={}), "/mnt/a, which publishes no metrics"),
        (mounted(cluster={"absent": None}), "the leader has not answered in time"),
        (mounted(cluster={"absent": None, "leader_is_module": True}), "the leader runs the kernel module"),
        (READER, "without norecovery"),
    ],
)
def test_a_volume_is_not_fine_if_something_was_not_checked(mount: LocalNodeState, reason: str) -> None:
    lax = Thresholds(99, 100)
    assert judge(1, None, (mounted(cluster={"absent": []}),), lax).severity is ProblemSeverity.FINE
    report = judge(1, None, (mount,), lax)
    assert (report.problems, report.severity, fields(report)["state"]) == ((), ProblemSeverity.UNKNOWN, "unknown")
    assert re.match(f"SCOUTFS UNKNOWN - not checked: .*{reason}", plugin_line([report], lax))
    assert re.search(f"^Not checked: .*{reason}", text(report), re.MULTILINE)


def test_the_leader_is_unknown_without_the_device_and_without_a_server() -> None:
    shown = text(judge(1, None, (HUNG,), Thresholds(), failure=Problem(ProblemSeverity.UNKNOWN, "meta: no response")))
    assert "\nLeader     unknown\n" in shown


def test_a_timeout_is_not_reported_as_an_outage(
    status: Status, busy: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mount = add_dead_mount(tmp_path, "a", busy)
    monkeypatch.setattr("scoutfs.tools.status.collector.read_state", lambda *_: time.sleep(3600))
    number, view = status("-t", "0.5", mount)
    assert (number, view["state"]) == (3, "unknown")


def told(kind: NodeFaultKind, seconds: float, **flags: bool) -> LocalNodeState:
    return member(1, Role.FOLLOWER, {0: 0.1}, faults=[NodeFault(kind, 0x17, "10.0.0.9", seconds, **flags).fields()])


NODE = "node 0000000000000017 at 10.0.0.9"


@pytest.mark.parametrize(
    ("mount", "verdict", "line"),
    [
        (told(NodeFaultKind.HANGING, 7), "degraded", f"  {NODE}: an I/O has been pending for 7 s"),
        (told(NodeFaultKind.HANGING, 2), "fine", ""),
        (told(NodeFaultKind.EVICTED, 30), "degraded", f"Fenced     {NODE}, 30 s ago: it was blocking other nodes"),
        (told(NodeFaultKind.ABSENT, 600, is_back=True), "fine", f"Fenced     {NODE}, 10 min ago: it did not connect"),
        (told(NodeFaultKind.ABSENT, 36000), "fine", f"Fenced     {NODE}, 10 h ago"),
        (told(NodeFaultKind.LEADER, 30, is_member=True), "fine", f"Fenced     {NODE}, 30 s ago: it was the leader"),
        (told(NodeFaultKind.DEAD, 30), "fine", f"Fenced     {NODE}, 30 s ago: it was proved"),
        (member(1, Role.FOLLOWER, {0: 0.1}, faults=[{"kind": "of a later version"}]), "fine", ""),
    ],
)
def test_faults_on_other_hosts(busy: Path, mount: LocalNodeState, verdict: str, line: str) -> None:
    lines = text(judge(BUSY_FSID, read_volume(str(busy)), (mount,), Thresholds())).splitlines()
    assert lines[0].endswith(f": {verdict}")
    assert any(each.startswith(line) for each in lines), lines


@pytest.mark.parametrize(("has_intent_log", "rid"), [(True, 0x17), (True, 0x18), (False, 0x17)])
def test_a_follower_suspects_a_failed_replay_if_a_fenced_node_stays_recorded(
    busy: Path, has_intent_log: bool, rid: int
) -> None:
    volume = read_volume(str(busy))
    trees = replace(volume.trees, clients=volume.trees.clients | {rid: "10.0.0.9"})
    volume = replace(volume, trees=trees, has_intent_log=has_intent_log)
    shown = text(judge(BUSY_FSID, volume, (told(NodeFaultKind.EVICTED, 30),), Thresholds()))
    assert ("run 'scoutfs status' on the leader's host" in shown) == (has_intent_log and rid == 0x17)


@pytest.mark.parametrize(
    ("mount", "is_recorded"),
    [(member(1, Role.FOLLOWER, {0: 0.1}), False), (LocalNodeState("/mnt/a", waiting=NO_LEASE), True), (HUNG, True)],
)
def test_without_a_server_the_members_are_those_on_the_device(
    busy: Path, mount: LocalNodeState, is_recorded: bool
) -> None:
    lines = text(judge(BUSY_FSID, read_volume(str(busy)), (mount,), Thresholds())).splitlines()
    [line] = [line for line in lines if line.startswith("Members")]
    assert ("as recorded on the device" in line) == is_recorded


def test_an_ended_member_is_distinguished_from_an_unmount(busy: Path) -> None:
    view = seen({slot: [(Event.BEGIN, rid, 0), (Event.END, rid, 0)] for slot, rid in enumerate((0xA, 0xB, 0xC))})
    trees = read_volume(str(busy)).trees
    assert trees is not None
    volume = VolumeState("meta", view, frozenset(), replace(trees, clients={0xA: "10.0.0.1"}))
    ended, unmounted, _ = judge(view.fsid, volume, (), Thresholds()).slots
    assert ended.missing.startswith("its node is only a client now: remount it")
    assert unmounted.missing == "it was unmounted"


def test_a_leader_waiting_to_be_fenced_does_not_count_as_a_member() -> None:
    view = seen(
        {
            0: [(Event.BEGIN, 0xA, 0), (Event.ELECT, 0xA, 1), (Event.FENCE, 0xA, 1)],
            1: [(Event.BEGIN, 0xB, 0), (Event.ELECT, 0xB, 2)],
        },
        {slot: ADDRESSES[slot] for slot in (0, 1)},
    )
    report = judge(view.fsid, VolumeState("meta", view, frozenset(), None), (), Thresholds())
    assert [bool(slot.missing) for slot in report.slots] == [True, False]
    assert not any("mount more slots" in problem.text for problem in report.problems)


@pytest.mark.parametrize(
    ("first_leader", "verdict"),
    [([], "nobody can write"), ([(Event.STOP, 0xA, 1)], "this host cannot write, and cannot tell if others can")],
    ids=["the server waits for a fence", "the server does not answer"],
)
def test_the_headline_of_a_host_without_a_server(first_leader: list[tuple[Event, int, int]], verdict: str) -> None:
    view = seen(
        {
            0: [(Event.BEGIN, 0xA, 0), (Event.ELECT, 0xA, 1), (Event.FENCE, 0xA, 1), *first_leader],
            1: [(Event.BEGIN, 0xB, 0), (Event.ELECT, 0xB, 2)],
        },
        {slot: ADDRESSES[slot] for slot in (0, 1)},
    )
    waiting = LocalNodeState("/mnt/a", waiting=NO_LEASE)
    report = judge(view.fsid, VolumeState("meta", view, frozenset(), None), (waiting,), Thresholds())
    assert text(report).splitlines()[0].endswith(f": {verdict}")


@pytest.mark.parametrize(
    ("slots", "clients", "problem"),
    [
        ("10.0.0.1", "10.0.0.2 10.0.0.3", "10.0.0.1 has the only quorum slot"),
        ("fd00::1", "fd00::2", "fd00::1 has the only quorum slot"),
        ("10.0.0.1 10.0.0.1", "10.0.0.2", "10.0.0.1 has 2 of 2 quorum slots"),
        ("10.0.0.1 10.0.0.2 10.0.0.2", "", "10.0.0.2 has 2 of 3 quorum slots"),
        ("10.0.0.1 10.0.0.1 10.0.0.2 10.0.0.3", "", "10.0.0.1 has 2 of 4 quorum slots"),
        ("10.0.0.1", "", ""),
        ("10.0.0.1", "10.0.0.1 0.0.0.0", ""),
        ("10.0.0.1 10.0.0.1 10.0.0.1", "10.0.0.1", ""),
        ("127.0.0.2", "127.0.0.1", ""),
        ("10.0.0.1 10.0.0.2", "10.0.0.3", ""),
        ("10.0.0.1 10.0.0.2 10.0.0.3", "10.0.0.4", ""),
        ("10.0.0.1 10.0.0.1 10.0.0.2 10.0.0.2 10.0.0.3", "", ""),
    ],
)
def test_a_cluster_that_cannot_survive_the_loss_of_one_host_is_degraded(
    busy: Path, slots: str, clients: str, problem: str
):
    config = {slot: SlotAddress(address, 4000 + slot) for slot, address in enumerate(slots.split())}
    blocks = {slot: [(Event.BEGIN, 0xA0 + slot, 0)] for slot in config}
    blocks[0] += [(Event.ELECT, 0xA0, 1), (Event.FENCE, 0xA0, 1)]
    view = seen(blocks, config)
    # a member may connect from another address than that of its slot
    recorded = {0xA0 + slot: "10.9.9.9" for slot in config} | dict(enumerate(clients.split(), 0xC0))
    trees = read_volume(str(busy)).trees
    assert trees is not None
    volume = VolumeState("meta", view, frozenset(), replace(trees, clients=recorded))
    report = judge(view.fsid, volume, (), Thresholds())
    assert [each.text.partition(", so the other hosts")[0] for each in report.problems] == [problem] * bool(problem)
    assert report.severity is (ProblemSeverity.DEGRADED if problem else ProblemSeverity.UNKNOWN)


def test_the_leader_reports_a_node_that_stays_recorded_after_its_fence_request(busy: Path) -> None:
    volume = read_volume(str(busy))
    volume = replace(volume, trees=replace(volume.trees, clients=volume.trees.clients | {0x17: "10.0.0.9"}))
    leader = member(0, Role.LEADER, {1: 0.1}, faults=[NodeFault(NodeFaultKind.EVICTED, 0x17, "10.0.0.9", 30).fields()])
    leader = replace(leader, view=replace(leader.view, is_leader=True))
    assert "has not reclaimed it; see this host's log" in text(judge(BUSY_FSID, volume, (leader,), Thresholds()))
