"""`scoutfs status` on a cluster whose members stop, die and leave."""

import errno
import json
import os
import signal
import socket
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import NoAnswer
from scoutfs.storage.backup import Backup
from scoutfs.storage.device import Device
from scoutfs.storage.volume import SUPER_OFFSET, read_super_block
from scoutfs.tools.cluster.storage import StorageFault, can_hang
from tests.budget import only_soak
from tests.mounted.archive.site import Site
from tests.mounted.cluster import Cluster, Mount, Volume, wait_until
from tests.mounted.hosts import Hosts

PATIENT = ("-t", "60")
"""Timeout for a busy machine."""
OPENMETRICS = {"Accept": "application/openmetrics-text; version=1.0.0"}


def look(cluster: Cluster, target: object, *options: str) -> tuple[int, Any]:
    done = cluster.run("scoutfs", "status", "--json", *PATIENT, *options, str(target), check=False)
    assert done.stderr == ""
    [line] = done.stdout.splitlines()
    return done.returncode, json.loads(line)


def errors(view: Any) -> dict[str, str | None]:
    """Return the errors of all mounts by directory."""
    return {mount["directory"]: mount["error"] for mount in view["mounts"]}


def check_served_metrics(cluster: Cluster, mount: Mount) -> None:
    """Check that `scoutfs metrics` counts requests, and that a client that says nothing does not block others.

    mount: the leader of a volume with three mounts
    """
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = cluster.start("scoutfs", "metrics", "--listen", f"127.0.0.1:{port}", *PATIENT, str(mount.directory))

    def creates() -> float:
        request = urllib.request.Request(f"http://127.0.0.1:{port}/metrics", headers=OPENMETRICS)
        with urllib.request.urlopen(request, timeout=30) as response:
            found = list(text_string_to_metric_families(response.read().decode()))
        samples = [sample for family in found for sample in family.samples]
        assert len({sample.labels["mountpoint"] for sample in samples if "mountpoint" in sample.labels}) == 3
        name, wanted = (
            "scoutfs_request_duration_seconds_count",
            {"mountpoint": str(mount.directory), "request": "create"},
        )
        return sum(s.value for s in samples if s.name == name and wanted.items() <= s.labels.items())

    wait_until(lambda: creates() >= 0, "metrics")
    before = creates()
    with socket.create_connection(("127.0.0.1", port)):
        for number in range(7):
            (mount.directory / f"metrics-{number}").touch()
        wait_until(lambda: creates() == before + 7, "newer metrics")
    server.terminate()


@pytest.mark.slow
def test_the_state_of_a_cluster(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    volume: Volume = cluster.volume()
    members = cluster.members(volume, "quorum_heartbeat_timeout_ms=2000")
    leader = cluster.await_leader(members)
    cluster.await_usable(members)
    wait_until(lambda: look(cluster, volume.device)[0] == 0, "a complete cluster")
    _, view = look(cluster, volume.device)
    assert (view["leader"]["slot"], view["leader"]["confirmed"]) == (members.index(leader), True)
    assert {mount["directory"] for mount in view["mounts"]} == {str(member.directory) for member in members}
    assert all(mount["last_commit_age_secs"] < 60 for mount in view["mounts"])
    asked = json.loads(cluster.run("scoutfs", "df", "--json", "-p", str(leader.directory)).stdout)
    assert (view["total_meta_blocks"], view["total_data_blocks"]) == (
        asked["total_meta_blocks"],
        asked["total_data_blocks"],
    )

    # members are recorded, and so fenced, with the addresses of their slots, not with 127.0.0.1
    listed = cluster.run("scoutfs", "confirm-dead", "--json").stdout.splitlines()
    addresses = {mount["rid"]: mount["address"] for mount in map(json.loads, listed)}
    assert addresses == {slot["rid"]: slot["address"] for slot in view["slots"]}

    # without an argument: the mounts of the host, here only those of the test
    table = tmp_path / "mountinfo"
    lines = Path("/proc/self/mountinfo").read_text().splitlines(keepends=True)
    table.write_text("".join(line for line in lines if str(cluster.directory) in line))
    with monkeypatch.context() as patches:
        patches.setattr("scoutfs.host.mount_table.PATH", table)
        for name in ("SCOUTFS_RUN_DIR", "SCOUTFS_STATE_DIR"):
            patches.setenv(name, cluster.environment[name])
        assert cli.main(["status", *PATIENT]) == 0
        # An archive that was not read may have a conflict.
        for error, status in (
            (NoAnswer("late", errno.ETIME), 3),
            (ScoutfsError("damaged settings", errno.EIO), 3),
            (ScoutfsError("root of a container", errno.EPERM), 3),
            (ScoutfsError("bind mount of the control directory", errno.ENOENT), 3),
        ):
            patches.setattr("scoutfs.tools.status.gather.read_status", mock.Mock(side_effect=error))
            assert cli.main(["status", *PATIENT]) == status, error
    shown = capsys.readouterr().out
    assert all(str(member.directory) in shown for member in members)

    check_served_metrics(cluster, leader)

    follower = next(member for member in members if member is not leader)
    follower.kill(signal.SIGSTOP, "mount")
    try:
        status, view = look(cluster, follower.directory, "-t", "3")
        assert status == 3
        assert errors(view)[str(follower.directory)].startswith(f"{follower.directory}: no response for ")
    finally:
        follower.kill(signal.SIGCONT, "mount")

    leader.kill()
    wait_until(leader.processes_gone, "the end of the leader")
    others = [member for member in members if member is not leader]
    cluster.await_leader(others)

    def lacks_only_the_old_leader(target: Path) -> bool:
        status, view = look(cluster, target)
        return (status, [slot["slot"] for slot in view["slots"] if slot["missing"]]) == (1, [members.index(leader)])

    # the cluster is also degraded while the new server is still waiting for the other node to reconnect
    for member in others:
        wait_until(partial(lacks_only_the_old_leader, member.directory), "a cluster of two", 40)
    link = tmp_path / "link"
    link.symlink_to(leader.directory)
    # another state directory, as that of `scoutfs cluster up`: no registration names the volume
    for environment in (cluster.environment, cluster.environment | {"SCOUTFS_STATE_DIR": str(tmp_path)}):
        cluster.environment = environment
        for target in (follower.directory, leader.directory, link, volume.device):
            status, view = look(cluster, target)
            assert (status, view["leader"]["slot"] in (None, members.index(leader))) == (1, False), target
            assert view["problems"][0]["text"].startswith(f"slot {members.index(leader)} at "), (target, view)
            failed = {directory: error for directory, error in errors(view).items() if error}
            assert list(failed) == [str(leader.directory)]
            assert failed[str(leader.directory)].endswith(f"run umount -l {leader.directory}")

    done = cluster.run("scoutfs", "status", "--check", *PATIENT, str(others[0].directory), check=False)
    assert (done.returncode, done.stdout.startswith("SCOUTFS WARNING - slot ")) == (1, True)
    cluster.umount_all(others)
    assert look(cluster, volume.device)[0] == 2


def test_bind_mounts_and_covered_mount_points(cluster: Cluster) -> None:
    site = Site(cluster)
    root = site.root
    (root / "directory").mkdir()
    (root / "file").touch()

    def seen(target: Path, *prefix: str) -> tuple[str, list[str], str]:
        words = (*prefix, "scoutfs", "status", "--json", *PATIENT, str(target))
        view = json.loads(cluster.run(*words, check=False).stdout)
        return view["state"], list(errors(view)), "\n".join(view["notes"])

    with ExitStack() as stack:

        def mount(*words: object) -> None:
            cluster.run("mount", "--make-private", *map(str, words))
            stack.callback(cluster.run, "umount", "-il", str(words[-1]))

        binds = {name: cluster.directory / f"bind{name}" for name in ("", "directory", "file", ".scoutfs")}
        for name, target in binds.items():
            target.touch() if name == "file" else target.mkdir()
            mount("--bind", root / name, target)
        for target in (root, *binds.values()):
            assert seen(target) == ("fine", [str(root)], ""), target
        without_capability = ("setpriv", "--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin")
        state, _, notes = seen(root, *without_capability)
        assert (state, notes.startswith("archive and quotas"), "CAP_SYS_ADMIN" in notes) == ("unknown", True, True)

        mount("-t", "tmpfs", "cover", root)
        (root / "on top").touch()
        assert seen(root) == ("fine", [str(binds[""])], "")
        mount("-t", "tmpfs", "cover", binds[""])
        assert seen(binds["directory"]) == ("fine", [str(root)], "")
        assert (root / "on top").exists(), "the cover stays for all other programs"
        state, _, notes = seen(root, *without_capability)
        assert (state, "another mount covers it" in notes) == ("unknown", True)


def root_attributes_read(mount: Mount) -> int:
    """Return the number of GETATTR requests that took a tenth of a second or longer."""
    requests = json.loads(mount.read("metrics"))["requests"]
    counts = requests["kinds"]["getattr"]["counts"]
    return sum(counts[sum(bound <= 0.1 for bound in requests["bounds_secs"]) :])


@pytest.mark.slow
def test_the_state_of_separate_hosts(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("h", 3, 1, options=("quorum_heartbeat_timeout_ms=60000",), fence_daemons=False)
    client = 3

    def seen_by(nr: int) -> tuple[str, list[int], str]:
        view = json.loads(hosts.scoutfs(nr, "status", "--json", *PATIENT, str(hosts.mounts[nr].directory)).stdout)
        problems = "\n".join(problem["text"] for problem in view["problems"])
        return view["state"], [slot["slot"] for slot in view["slots"] if slot["missing"]], problems

    assert "the volume is waiting for a second member" in hosts.mount(0).started.stderr
    assert seen_by(0)[:2] == ("down", [1, 2])
    # each walk through the root directory waits for its lock, so the command must not walk for each file
    before = root_attributes_read(hosts.mounts[0])
    seen_by(0)
    assert root_attributes_read(hosts.mounts[0]) - before <= 6
    for nr in (1, 2, client):
        hosts.mount(nr, "wait=60")
    leader = hosts.await_leader(0, 1, 2)
    follower, other = {0, 1, 2} - {leader}
    hosts[follower].pause()
    wait_until(lambda: seen_by(client)[:2] == ("degraded", [follower]), "the stopped follower", 60)
    wait_until(lambda: "scoutfs-fenced is not running on the leader's host" in seen_by(client)[2], "the warning")
    hosts[follower].resume()
    hosts[leader].freeze()
    wait_until(lambda: seen_by(other)[:2] == ("down", [leader]), "the frozen leader", 60)


@only_soak
@pytest.mark.skipif(not can_hang(), reason="needs a cgroup that can hold back I/O")
def test_hanging_storage_and_the_last_fences(make_hosts: Callable[..., Hosts]) -> None:
    hosts = make_hosts("h", 3, 1)
    leader, follower, other, client = hosts.start()

    def shows(nr: int, *parts: str) -> bool:
        shown = hosts.scoutfs(nr, "status", *PATIENT).stdout
        return all(part in shown for part in parts)

    nodes = {nr: f"node {mount.rid} at {hosts[nr].address}" for nr, mount in hosts.mounts.items()}
    hosts[client].storage.set_fault(StorageFault.HANGS)
    wait_until(lambda: shows(other, ": degraded", f"{nodes[client]}: an I/O has been pending"), "the stall", 60)
    assert f'scoutfs_node_stall_seconds{{address="{hosts[client].address}"' in hosts.scoutfs(other, "metrics").stdout
    hosts[client].storage.set_fault(None)
    wait_until(lambda: shows(other, ": fine"), "the end of the stall")
    assert hosts.fenced() == []

    for nr, problem in ((client, "has not rejoined"), (follower, "has no member: its node was fenced")):
        (hosts.mounts[nr].directory / f"held by {nr}").mkdir()
        hosts[nr].freeze()
        hosts.clusters[leader].run("ls", str(hosts.mounts[leader].directory), timeout=120)
        wait_until(partial(shows, leader, ": degraded", f"Fenced     {nodes[nr]}", problem), "the fence")
    assert shows(other, nodes[client], nodes[follower])


def test_an_erased_superblock_of_the_data_device_is_a_problem(cluster: Cluster):
    volume = cluster.volume(1, loop=False, devices=2)
    mount = cluster.mount(volume, 0, "wait=20")
    wait_until(lambda: look(cluster, mount.directory)[0] == 0, "a healthy volume", 60)
    with open(volume.device, "r+b") as data:

        def is_noticed() -> bool:
            # A step of the generation that is in flight writes the block again.
            os.pwrite(data.fileno(), bytes(4096), SUPER_OFFSET)
            os.fsync(data.fileno())
            status, view = look(cluster, mount.directory)
            return status == 1 and "cannot mount the volume again" in json.dumps(view["problems"])

        wait_until(is_noticed, "the problem", 60)


def test_a_superblock_without_a_backup_degrades_the_volume(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=30")
    assert look(cluster, mount.directory)[0] == 0
    with Device.open(volume.device) as device:
        backup = Backup.find(device, read_super_block(device).fsid)
    assert backup
    with open(volume.device, "r+b") as image:
        # The server writes the second page again only when a node joins or leaves.
        os.pwrite(image.fileno(), bytes(4096), backup.offset + 65536)
        os.fsync(image.fileno())
    status, view = look(cluster, mount.directory)
    assert (status, ["has no backup" in problem["text"] for problem in view["problems"]]) == (1, [True])
