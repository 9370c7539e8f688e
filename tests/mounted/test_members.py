"""Live changes of the members on separate hosts, under writers (spec 07 §4, §5)."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from scoutfs.tools.cluster.local import separate_slots
from tests.mounted.cluster import at_once, wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.journal import Appender

pytestmark = pytest.mark.slow


def address(hosts: Hosts, nr: int) -> str:
    return str(separate_slots(hosts.separate.network, nr + 1)[nr])


def member(hosts: Hosts, nr: int, *words: str) -> dict[str, Any]:
    done = hosts.scoutfs(nr, "member", *words, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def roles(hosts: Hosts, nr: int) -> dict[int, str | None]:
    return {slot["slot"]: slot["role"] for slot in member(hosts, nr, "list")["slots"]}


def refusal(hosts: Hosts, nr: int, *words: str) -> str:
    """Return the message of a command that has to fail, and to change nothing."""
    before = member(hosts, nr, "list")["quorum_config_version"]
    done = hosts.scoutfs(nr, "member", *words)
    assert (done.returncode, member(hosts, nr, "list")["quorum_config_version"]) == (1, before), done.stderr
    return done.stderr


def remount(hosts: Hosts, nr: int, slot: object) -> str:
    """Change the slot of a mount; return the message if that is refused."""
    words = "-o", f"remount,quorum_slot_nr={slot}", hosts.volumes[nr].device, str(hosts.mounts[nr].directory)
    done = hosts.clusters[nr].run("mount.scoutfs", *words, check=False)
    return done.stderr if done.returncode else ""


def await_slot(hosts: Hosts, nr: int, slot: int) -> None:
    mount = hosts.mounts[nr]
    wait_until(lambda: int(mount.read("mount_options/quorum_slot_nr")) == slot, f"slot {slot} for host {nr}")
    assert mount.control("quorum").exists() == (slot >= 0)


@contextlib.contextmanager
def writing(hosts: Hosts, *numbers: int) -> Iterator[None]:
    """Append to one file from several hosts; all lines must be there afterwards."""
    paths = [hosts.mounts[nr].directory for nr in numbers]
    for name in ("new", "done"):
        (paths[0] / name).mkdir(exist_ok=True)
    appenders, stop = [Appender(path, f"host{nr}") for nr, path in zip(numbers, paths)], threading.Event()
    jobs = [lambda appender=appender: appender.run(stop.is_set) for appender in appenders]
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(at_once, *jobs)
        try:
            yield
        finally:
            stop.set()
        running.result(60)
    for appender in appenders:
        assert appender.steps
        appender.check(paths[0])


def test_clients_become_members_and_members_clients(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 1, 2)
    hosts.mount(0)
    hosts.mount(1, "quorum_slot_nr=auto")
    hosts.mount(2)
    rids = {nr: mount.rid for nr, mount in hosts.mounts.items()}
    with writing(hosts, 0, 2):
        assert "last slot" in refusal(hosts, 1, "remove", "0")
        assert "last running member" in remount(hosts, 0, "none")
        assert "not a slot" in remount(hosts, 2, 2)
        assert member(hosts, 2, "add", address(hosts, 2))["new_slot"] == 1
        assert "need 2 running members, and 1 would run" in refusal(hosts, 2, "add", address(hosts, 1))
        assert "no member runs in slot 1" in refusal(hosts, 2, "lead", "1")
        assert "no interface" in remount(hosts, 1, 1)
        assert not remount(hosts, 2, 1)
        wait_until(lambda: roles(hosts, 0) == {0: "leader", 1: "member"}, "two members")
        member(hosts, 0, "add", address(hosts, 1))
        await_slot(hosts, 1, 2)
        wait_until(lambda: hosts.mounts[2].status["quorum_config_version"] == "3", "the version in quorum/status")
        assert member(hosts, 0, "lead", "2")["leader"] == 2
        assert not remount(hosts, 1, "none")
        assert roles(hosts, 1) == {0: "leader", 1: "member", 2: None}
        assert member(hosts, 1, "remove", "0", "2")["leader"] == 1
        await_slot(hosts, 0, -1)
    assert {nr: mount.rid for nr, mount in hosts.mounts.items()} == rids
    for nr in (0, 1, 2):
        hosts.mounts[nr].umount()
    assert hosts.fenced() == []
    hosts.clusters[0].run("fsck.scoutfs", "-n", *map(str, hosts.images))


def test_a_lost_host_is_replaced_and_a_lost_majority_taken_over(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 3, 1)
    leader, lost, follower, spare = hosts.start()
    with writing(hosts, leader, spare):
        hosts[lost].power_off()
        member(hosts, spare, "replace", str(lost), address(hosts, spare))
        assert hosts.fenced() == [lost]
        assert not remount(hosts, spare, "auto")
        await_slot(hosts, spare, lost)
    assert "heartbeats arrive" in refusal(hosts, spare, "take-over")
    hosts[leader].power_off()
    hosts[follower].power_off()
    assert [slot["slot"] for slot in member(hosts, spare, "take-over")["slots"]] == [lost]
    assert sorted(hosts.fenced()) == [0, 1, 2]
    (hosts.mounts[spare].directory / "after").write_text("x")
    hosts.mounts[spare].umount()


def test_two_hosts_and_the_disk_breaks_the_tie(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 2)
    leader, follower = hosts.start()
    hosts[follower].cut()
    wait_until(lambda: "is alive, but is not heard" in hosts.mounts[follower].read("waiting"), "a waiting follower")
    assert "writes its quorum block" in refusal(hosts, follower, "take-over")
    hosts[follower].connect()
    hosts.clusters[follower].await_usable([hosts.mounts[follower]])
    assert hosts.mounts[leader].is_leader
    assert leader not in hosts.fenced()
    hosts[leader].power_off()
    (hosts.mounts[follower].directory / "after").write_text("x")
    assert hosts.fenced() == [leader]
