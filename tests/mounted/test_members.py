"""Live changes of the members on separate hosts, under writers (spec 07 §4, §5)."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.budget import soak
from tests.keys.rings import NEW, OLD
from tests.mounted.cluster import DEADLINE, SLOWDOWN, STATUS_TIMEOUT, at_once, wait_until
from tests.mounted.hosts import AUTO, Hosts
from tests.mounted.members import address, await_slot, member, remount, writing
from tests.mounted.test_shared_key import key_option

pytestmark = pytest.mark.slow


def roles(hosts: Hosts, nr: int) -> dict[int, str | None]:
    return {slot["slot"]: slot["role"] for slot in member(hosts, nr, "list")["slots"]}


def refusal(hosts: Hosts, nr: int, *words: str) -> str:
    """Return the message of a command that has to fail, and to change nothing."""
    before = hosts.slots()
    done = hosts.scoutfs(nr, "member", *words)
    assert (done.returncode, hosts.slots()) == (1, before), done.stderr
    return done.stderr


@soak
def test_clients_become_members_and_members_become_clients(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 1, 2)
    at_once(partial(hosts.mount, 0), partial(hosts.mount, 1, AUTO), partial(hosts.mount, 2))
    rids = {nr: mount.rid for nr, mount in hosts.mounts.items()}
    with writing(hosts, 0, 2):
        assert "last slot" in refusal(hosts, 1, "remove", "0")
        assert "last running member" in remount(hosts, 0, "none")
        assert "not a slot" in remount(hosts, 2, 2)
        assert member(hosts, 2, "add", address(hosts, 2))["new_slot"] == 1
        assert "need 2 running members, and 1 would run" in refusal(hosts, 2, "add", address(hosts, 1))
        assert "no member is running in slot 1" in refusal(hosts, 2, "lead", "1")
        assert "no interface" in remount(hosts, 1, 1)
        assert not remount(hosts, 2, 1)
        wait_until(lambda: roles(hosts, 0) == {0: "leader", 1: "member"}, "two members")
        wanted = [f"-Q{slot},{address(hosts, nr).replace(':', ',')}" for slot, nr in enumerate((0, 2, 1))]
        done = hosts.scoutfs(0, "change-quorum-config", *wanted, hosts.volumes[0].metadev)
        assert done.stdout.startswith("quorum config version 3\n"), done.stderr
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


@soak
def test_a_lost_host_is_replaced_and_a_lost_majority_taken_over(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 3, 1)
    hosts.set_constants({"scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 4.0})
    leader, lost, follower, spare = hosts.start()
    with writing(hosts, leader, spare):
        hosts[lost].power_off()
        member(hosts, spare, "replace", str(lost), address(hosts, spare))
        assert hosts.fenced() == [lost]
        assert not remount(hosts, spare, "auto")
        await_slot(hosts, spare, lost)
    assert "heartbeats are arriving" in refusal(hosts, spare, "take-over")
    hosts[leader].power_off()
    hosts[follower].cut()  # it still writes its quorum block
    advice = f"scoutfs member take-over --keep-slots {hosts.mounts[spare].directory}\n"
    wait_until(
        lambda: advice in hosts.scoutfs(spare, "status", *STATUS_TIMEOUT).stdout,
        "the advice to take over",
        DEADLINE * SLOWDOWN,
    )
    assert [slot["slot"] for slot in member(hosts, spare, "take-over")["slots"]] == [lost]
    assert sorted(hosts.fenced()) == [0, 1, 2]
    (hosts.mounts[spare].directory / "after").write_text("x")
    hosts.mounts[spare].umount()


def test_a_replacement_interrupted_after_the_removal_can_be_repeated(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 2, 1, fence_daemons=False)
    hosts.mount(0, "wait=30")
    member(hosts, 0, "remove", "1")
    assert "slot 1 is not in use" in hosts.scoutfs(0, "member", "replace", "1", address(hosts, 2)).stderr
    assert hosts.slots() == {0: 0, 2: 1}


def test_a_client_does_not_take_a_slot_in_which_it_would_be_fenced(make_hosts: Callable[..., Hosts], tmp_path: Path):
    hosts = make_hosts("hosts", 2, 1)
    old, new, both = (key_option(tmp_path, *keys) for keys in ([OLD], [NEW], [NEW, OLD]))
    hosts.mount(0, both, "wait=30")
    hosts.mount(1, both, "wait=30")
    client = hosts.mount(2, old, AUTO, "wait=30")
    assert not remount(hosts, 1, f"1,{new}")
    directory = str(client.directory)
    assert "has no key in common with slot 1" in refusal(hosts, 2, "lead", "1", "--timeout", "9", directory)

    hosts.clusters[2].run("ip", "address", "add", "192.168.9.4/24", "dev", "eth0")
    member(hosts, 0, "add", "192.168.9.4")
    wait_until(lambda: "stays a client: no common key" in client.log(), "the refusal for the key")
    assert "the key file was loaded, but the slot was not changed: the leader at" in remount(hosts, 2, f"auto,{both}")
    assert client.read("mount_options/quorum_slot_nr") == "-1\n"
    member(hosts, 2, "replace", "2", address(hosts, 2))
    await_slot(hosts, 2, 2)
    assert hosts.fenced() == []
