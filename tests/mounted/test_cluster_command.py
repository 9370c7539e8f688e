"""`scoutfs cluster`: a whole cluster by one command, faults in it, and no traces afterwards."""

import json
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from scoutfs.host.mount_table import mount_table
from scoutfs.host.waiting import within
from scoutfs.tools.cluster.local import LocalCluster
from tests.mounted.cluster import Cluster, Scenarios, is_running, wait_until

FAST = "quorum_heartbeat_timeout_ms=2000"
SLOW = "quorum_heartbeat_timeout_ms=60000"
"""Longer than any pause of these tests."""


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Callable[[str], Path]]:
    """Factory of directories for clusters; clusters that a failed test has left there are removed."""
    names: list[str] = []
    yield lambda name: tmp_path / (names.append(name) or name)
    for name in names:
        if (tmp_path / name / "cluster.json").exists():
            LocalCluster.at(tmp_path / name).remove()


def command(cluster: Cluster, *words: str | Path, status: int = 0) -> str:
    """Run `scoutfs cluster` and return its output, or its errors if it has to fail."""
    done = cluster.run("scoutfs", "cluster", *map(str, words), timeout=100, check=False)
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


def members(cluster: Cluster, directory: Path) -> list[dict[str, Any]]:
    return json.loads(command(cluster, "status", "--json", directory))["members"]


def assert_nothing_is_left(directory: Path, pids: list[int]) -> None:
    assert not directory.exists()
    assert not any(entry.target.startswith(f"{directory}/") for entry in mount_table())
    assert not any(map(is_running, pids))


def namespaces_of(directory: Path) -> list[Path]:
    name = json.loads((directory / "cluster.json").read_text())["network"]
    return list(Path("/run/netns").glob(f"{name}-*"))


@pytest.mark.slow
def test_clusters_for_developers(cluster: Cluster, target: Callable[[str], Path], scenarios: Scenarios):
    cases = (
        its_leader_is_cut_off,
        its_hosts_have_faults,
        its_members_are_paused_and_killed,
        it_is_interrupted,
        it_is_refused,
    )
    scenarios({case.__name__: partial(case, cluster, target(case.__name__)) for case in cases})


def its_leader_is_cut_off(cluster: Cluster, directory: Path) -> None:
    # a host that rejoins would take its slot back before it is replaced
    made = json.loads(command(cluster, "up", "--isolated", "--json", "-o", f"{FAST},on_fence=stay", "3", directory))
    assert [member["directory"] for member in made["members"]] == [str(directory / str(nr)) for nr in range(3)]
    assert sorted(member["role"] for member in made["members"]) == ["follower", "follower", "leader"]
    leader = next(member["slot"] for member in made["members"] if member["role"] == "leader")
    follower = (leader + 1) % 3
    (directory / str(leader) / "file").write_text("hello")
    assert (directory / str(follower) / "file").read_text() == "hello"
    inside = cluster.start("scoutfs", "cluster", "run", str(directory), "1", "ip", "-brief", "address")
    assert "10.77.7.2/24" in inside.communicate(timeout=60)[0]

    command(cluster, "cut", directory, "leader")
    # blocks until there is another server, which fences the old one first
    within(60, (directory / str(follower) / "later").touch)
    lost = members(cluster, directory)[leader]
    assert (lost["is_cut"], lost["faults"]) == (True, ["cut off", "fenced"])

    assert f"{directory}/3  10.77.7.4 " in command(cluster, "add", directory)
    replace = "scoutfs", "member", "replace", str(leader), "10.77.7.4", str(directory / "3")
    inside = cluster.start("scoutfs", "cluster", "run", str(directory), "3", *replace)
    assert inside.wait(100) == 0, inside.communicate()
    command(cluster, "heal", directory, str(leader))
    assert within(60, (directory / str(leader) / "file").read_text) == "hello"
    found = members(cluster, directory)
    assert [(member["is_cut"], member["state"]) for member in found] == [(False, "running")] * 4
    assert [(found[nr]["slot"], found[nr]["address"]) for nr in (leader, 3)] == [(None, None), (leader, "10.77.7.4")]
    wait_until(lambda: members(cluster, directory)[3]["role"] == "follower", "a member on the new host")
    namespaces = namespaces_of(directory)
    assert len(namespaces) == 5
    command(cluster, "down", directory)
    assert_nothing_is_left(directory, [pid for member in found for pid in member["pids"]])
    assert not any(path.exists() for path in namespaces)


def its_hosts_have_faults(cluster: Cluster, directory: Path) -> None:
    made = json.loads(command(cluster, "up", "--json", "--ipv6", "--clients", "1", "1", directory))
    assert made["members"][0]["address"] == "fd77:7::1"
    assert (made["separate_hosts"], [member["slot"] for member in made["members"]]) == (True, [0, None])
    command(cluster, "freeze", directory, "1")
    command(cluster, "drop-large", directory, "1")
    command(cluster, "power-off", directory, "0")
    command(cluster, "storage", directory, "fails", "all")
    assert [(member["state"], member["faults"]) for member in members(cluster, directory)] == [
        ("ended", ["powered off", "storage fails"]),
        ("paused", ["large packets dropped", "storage fails"]),
    ]
    command(cluster, "storage", directory, "works", "0")
    command(cluster, "reboot", directory, "0")
    found = members(cluster, directory)
    assert found[0]["state"] == "running"
    assert str(directory) in cluster.run("losetup", "--list").stdout
    # also with faults
    command(cluster, "down", directory)
    assert_nothing_is_left(directory, [pid for member in found for pid in member["pids"]])
    wait_until(lambda: str(directory) not in cluster.run("losetup", "--list").stdout, "the end of the loop devices")


def its_members_are_paused_and_killed(cluster: Cluster, directory: Path) -> None:
    without_rights = ("setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin")
    done = cluster.run(*without_rights, "scoutfs", "cluster", "up", "-o", SLOW, "2", str(directory), timeout=100)
    assert done.stderr.startswith("scoutfs: cannot create separate hosts, so all members run on this one: ")
    table = done.stdout.splitlines()
    assert [line.split()[0] for line in table] == ["DIRECTORY", f"{directory}/0", f"{directory}/1", "volume:"]
    assert "this needs separate hosts" in command(cluster, "cut", directory, "0", status=1)
    assert "there is no member '2'" in command(cluster, "kill", directory, "2", status=1)

    before = members(cluster, directory)
    command(cluster, "pause", directory, "0", "1")
    assert [member["state"] for member in members(cluster, directory)] == ["paused", "paused"]
    assert "there is no leader at the moment" in command(cluster, "kill", directory, "leader", status=1)
    command(cluster, "resume", directory, "0", "1")
    command(cluster, "kill", directory, "0")
    found = members(cluster, directory)
    assert [member["state"] for member in found] == ["ended", "running"]
    assert found[1]["pids"] == before[1]["pids"]
    with pytest.raises(OSError, match="not connected"):
        (directory / "0" / "file").touch()
    assert "`scoutfs cluster heal" in command(cluster, "resume", directory, "0", status=1)
    (directory / "notes").write_text("mine")
    # also with a paused member
    command(cluster, "pause", directory, "1")
    command(cluster, "down", directory)
    assert [path.name for path in directory.iterdir()] == ["notes"]
    (directory / "notes").unlink()
    directory.rmdir()
    assert_nothing_is_left(directory, before[1]["pids"])


def it_is_interrupted(cluster: Cluster, directory: Path) -> None:
    for number, status in ((signal.SIGINT, 130), (signal.SIGTERM, 128 + signal.SIGTERM)):
        process = cluster.start("scoutfs", "cluster", "up", "--isolated", "3", str(directory))
        wait_until(lambda: any((directory / "hosts" / "0" / "state" / "mounts").iterdir()), "the first mount process")
        namespaces = namespaces_of(directory)
        process.send_signal(number)
        _, errors = process.communicate(timeout=60)
        assert (process.returncode, errors) == (status, "")
        assert_nothing_is_left(directory, [])
        assert not any(path.exists() for path in namespaces)


def it_is_refused(cluster: Cluster, directory: Path) -> None:
    assert "there is no cluster here: `scoutfs cluster up 3" in command(cluster, "down", directory, status=1)
    assert '"bogus"' in command(cluster, "up", "--one-host", "-o", "bogus", "1", directory, status=1)
    assert_nothing_is_left(directory, [])
    directory.mkdir()
    (directory / "file").touch()
    assert "is not empty" in command(cluster, "up", "1", directory, status=1)
    assert [path.name for path in directory.iterdir()] == ["file"]
    assert "'16' is not between 1 and 15" in command(cluster, "up", "16", directory, status=64)
