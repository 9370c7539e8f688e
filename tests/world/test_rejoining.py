"""Fenced nodes that rejoin, and everything that they wait for first (docs/internals/design.md#rejoining)."""

import errno
import fcntl
import os
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from scoutfs.client.connection.discovery import has_left
from scoutfs.client.node_lifecycle import Step
from scoutfs.format.mark import Mark
from scoutfs.host.event_loop import StallMeter
from scoutfs.mount.cluster.membership import Membership
from scoutfs.mount.host.daemonize import ExitCode
from scoutfs.storage.confirmations import confirm
from scoutfs.storage.creation import NewVolume
from tests.mount.requests import Failed
from tests.world.commands import init_archive, run_command
from tests.world.machine import Machine, Shell
from tests.world.storage import DATA, LATENCY, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

LONG = 40.0
"""Seconds after which a node that waits for nothing has certainly rejoined."""


def fence(world: World, host: Machine) -> str:
    """Make a node end immediately, by a mistaken `confirm-dead`; return its rid."""
    rid = host.rid
    since = len(host.log)
    volume = world.volume()
    confirm(volume.meta, volume.fsid, volume.quorum_config, [int(rid, 16)])
    world.await_log(host, "all requests fail", since)
    return rid


def assert_waits(world: World, host: Machine, rid: str, text: str) -> None:
    world.sleep(LONG)
    assert host.rid == rid
    assert text in host.control("waiting")


def assert_fails(shell: Shell, *call: object) -> None:
    with pytest.raises(Failed) as failure:
        shell.call(*call)
    assert failure.value.errno == errno.EIO


@simulated
def test_frozen_leader_is_replaced_and_rejoins_as_a_member(world: World) -> None:
    leader, first, second = world.start(3)
    leader.run(SystemCalls.write_file, "synced", b"old", syncs=True)
    leader.run(SystemCalls.write_file, "unsynced", b"lost")
    rid = leader.rid
    leader.freeze()
    first.run(SystemCalls.write_file, "synced", b"new", syncs=True)
    leader.heal()
    world.await_rejoin(leader, rid)
    for host in (leader, second):
        assert host.run(SystemCalls.read_file, "synced") == b"new"
        assert host.run(SystemCalls.listdir, "") == ["synced"]
    world.wait_until(lambda: "member" in leader.control("pids"), "its member")
    world.check()


@simulated
def test_the_status_of_a_member_answers_throughout_its_rejoin(world: World) -> None:
    host = world.start(3)[1]
    slot = host.control("quorum/status").splitlines()[0]
    wanted_slot = Membership._wanted_slot

    async def slowly(membership: Membership) -> int | None:
        """Keep the new node without a member for long enough that the loop below meets that state."""
        await trio.sleep(0.2)
        return await wanted_slot(membership)

    rid = fence(world, host)
    with mock.patch.object(Membership, "_wanted_slot", slowly):
        while host.rid == rid or "last_recv" not in host.control("quorum/status"):
            lines = host.control("quorum/status").splitlines()
            assert (lines[:1], lines[4:5], host.control("quorum/is_leader")) == ([slot], ["role 0 (follower)"], "0")
            world.sleep(0.05 if host.rid == rid else 0.004)


@simulated
def test_a_fence_adds_no_work_to_each_turn_of_the_event_loop(world: World) -> None:
    _, host, _ = world.start(3)
    with mock.patch("trio.lowlevel.add_instrument") as add_instrument:
        world.await_rejoin(host, fence(world, host))
    assert not [call for call in add_instrument.call_args_list if isinstance(call.args[0], StallMeter)]


@pytest.mark.parametrize("device", [META, DATA])
@simulated
def test_node_waits_for_its_io(world: World, device: str) -> None:
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.write_file, "file", b"data", syncs=True)
    reader = client.shell()
    file = reader.call("open", "file")
    client.adapter.delay_next("read", device, 2 * LONG, "mount.scoutfs")
    reader.start("read", file)
    world.sleep(0.1)
    rid = client.rid
    client.cut()
    world.await_log(leader, "successfully reclaimed")
    client.heal()
    world.await_log(client, "all requests fail")
    world.sleep(10.0)
    assert "for its I/O to complete" in client.control("waiting")
    world.await_rejoin(client, rid)


@simulated
def test_node_waits_for_the_last_write_of_its_member(world: World) -> None:
    """The storage fails the test if that write lands under the key of the successor."""
    leader, other, _ = world.start(3)
    leader.adapter.delay_next("write", META, 2 * LONG, "scoutfs-member")
    leader.start(SystemCalls.write_file, "file", b"data", syncs=True)
    rid = leader.rid
    world.wait_until(lambda: not leader.adapter.has_delays, "the write")
    leader.cut()
    other.run(SystemCalls.write_file, "file", b"new", syncs=True)
    leader.heal()
    assert_waits(world, leader, rid, "for its I/O to complete")
    world.await_rejoin(leader, rid)


@simulated
def test_file_that_was_open_fails_although_it_was_cached(world: World) -> None:
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.write_file, "file", b"old", syncs=True)
    reader = client.shell()
    file = reader.call("open", "file")
    assert reader.call("read", file) == b"old"
    rid = fence(world, client)
    leader.run(SystemCalls.write_file, "file", b"new")
    world.await_rejoin(client, rid)
    # This fills the page cache again.
    assert client.run(SystemCalls.read_file, "file") == b"new"
    assert_fails(reader, "read", file)


@simulated
def test_client_waits_until_it_is_reclaimed(world: World) -> None:
    leader, client = world.start(1, 1)
    leader.pause()
    rid = fence(world, client)
    assert_waits(world, client, rid, "for the leader to reclaim it")
    leader.heal()
    world.await_rejoin(client, rid)


@pytest.mark.parametrize("is_flock", [True, False], ids=["flock", "fcntl"])
@simulated
def test_node_waits_for_a_lost_lock_before_it_retires_the_file(world: World, is_flock: bool) -> None:
    leader, client = world.start(1, 1)
    holder = client.shell()
    file = holder.call("open", "lock", os.O_RDWR | os.O_CREAT)
    holder.call("fsync", file)
    holder.call("lock", file, is_flock=is_flock)
    rid = fence(world, client)
    successor = leader.shell()
    successor.call("lock", successor.call("open", "lock", os.O_RDWR), is_flock=is_flock)
    assert_waits(world, client, rid, "to give up their lost file locks")
    assert_fails(holder, "write_file", "journal", b"outdated")
    assert not file.inode.is_bad, "Linux would not report a close that releases the lock"
    holder.call("lock", file, fcntl.F_UNLCK, is_flock=is_flock)
    world.await_rejoin(client, rid)


@simulated
def test_an_open_control_file_stays_readable_and_shows_the_successor(world: World) -> None:
    _, client = world.start(1, 1)
    reader = client.shell()
    file = reader.call("open", ".scoutfs/rid", os.O_RDONLY)
    before = reader.call("read", file, 0)
    world.await_rejoin(client, fence(world, client))
    assert reader.call("read", file, 8) == before[8:]
    assert before != reader.call("read", file, 0) == f"{client.control('rid')}\n".encode()


@simulated
def test_locks_are_checked_again_before_the_successor_gets_a_request(world: World) -> None:
    leader, client = world.create(1, 1)
    leader.mount("quorum_slot_nr=0")
    client.mount("local_lock")
    leader.pause()
    rid = fence(world, client)
    world.wait_until(lambda: "reclaim it" in client.control("waiting"), "the end of the first check")
    handles = client.inside.node.operations.raw_handler.handles
    handles[-1] = SimpleNamespace(ino=99, read=None)
    leader.heal()
    world.wait_until(lambda: "lost file locks" in client.control("waiting"), "the second check", LONG)
    del handles[-1]
    world.await_rejoin(client, rid)


@pytest.mark.parametrize("options", ["rw", "ro"])
@simulated
def test_a_fence_ends_the_wait_of_a_lock_holder_for_offline_data(world: World, options: str) -> None:
    leader, client = world.create(1, 1)
    leader.mount("quorum_slot_nr=0")
    init_archive(leader)
    leader.run(SystemCalls.write_file, "file", b"contents", syncs=True)
    run_command(leader, "archive", "release", leader.mount_point / "file")
    client.mount(options)
    holder = client.shell()
    file = holder.call("open", "file")
    holder.call("lock", file, fcntl.F_RDLCK, is_flock=True)
    read = holder.start("read", file)
    world.sleep(1.0)
    rid = fence(world, client)
    with pytest.raises(Failed) as failure:
        read()
    assert failure.value.errno == errno.EIO
    holder.call("close", file)
    world.await_rejoin(client, rid)


def lose_lock(world: World, host: Machine) -> tuple[Shell, object, str]:
    """Fence a member on which a program holds a lock, and wait for its vote; return program, file and fenced rid."""
    holder = host.shell()
    file = holder.call("open", "lock", os.O_RDWR | os.O_CREAT)
    holder.call("write", file, 0, b"old")
    holder.call("fsync", file)
    holder.call("lock", file, is_flock=True)
    rid = fence(world, host)
    await_vote(world, host, rid)
    return holder, file, rid


def await_vote(world: World, host: Machine, fenced_rid: str) -> None:
    world.wait_until(lambda: host.rid != fenced_rid and "member" in host.control("pids"), "its new member", LONG)


@pytest.mark.parametrize("further_fences", [0, 2])
@simulated
def test_member_votes_while_file_access_waits_for_a_lost_lock(world: World, further_fences: int) -> None:
    leader, host, other = world.start(3)
    holder, file, rid = lose_lock(world, host)
    for _ in range(further_fences):
        await_vote(world, host, fence(world, host))
    leader.power_off()
    other.start(SystemCalls.write_file, "lock", b"new", syncs=True).result(LONG)
    assert_waits(world, host, host.rid, "to give up their lost file locks")
    assert_fails(holder, "write_file", "journal", b"outdated")
    voter = host.rid
    holder.call("lock", file, fcntl.F_UNLCK, is_flock=True)
    world.await_rejoin(host, rid)
    assert (host.rid, host.run(SystemCalls.read_file, "lock")) == (voter, b"new")
    assert_fails(holder, "read", file)


@simulated
def test_member_leads_and_fences_while_file_access_waits(world: World) -> None:
    host, lost, client = world.start(1, 2)
    holder, file, rid = lose_lock(world, host)
    lost.run(SystemCalls.write_file, "file", b"synced", syncs=True)
    lost.power_off()
    assert client.run(SystemCalls.read_file, "file") == b"synced"
    assert host.is_leader
    assert_fails(holder, "read_file", "file")
    connection = client.control("connection")
    holder.call("close", file)
    world.await_rejoin(host, rid)
    assert host.run(SystemCalls.read_file, "file") == b"synced"
    assert client.control("connection") == connection, "the return of file access has caused a failover"
    world.check()


@simulated
def test_member_leaves_cleanly_while_file_access_waits(world: World) -> None:
    _, host, _ = world.start(3)
    lose_lock(world, host)
    world.wait_until(lambda: "none" not in host.control("connection"), "its connection")
    rid = int(host.rid, 16)
    host.unmount()
    assert has_left(world.volume(), rid)


@pytest.mark.parametrize("options", ["", "ro"])
@simulated
def test_fence_does_not_detach_a_mount_below_the_volume(world: World, options: str) -> None:
    """The model of Linux fails the test if it has to drop the dentry of the mount point."""
    leader, client = world.create(1, 1)
    leader.mount("quorum_slot_nr=0")
    leader.run(SystemCalls.mkdir, "secrets")
    leader.run(SystemCalls.syncfs)
    client.mount(options)
    client.run(SystemCalls.mount_on, "secrets")
    for _ in range(2):
        leader.pause()
        rid = fence(world, client)
        world.sleep(5.0)
        assert_fails(client.shell(), "size", "secrets/file")
        leader.heal()
        world.await_rejoin(client, rid)


@simulated
def test_node_waits_for_its_devices_and_longer_after_each_fence(world: World) -> None:
    _, client = world.start(1, 1)
    rid = fence(world, client)
    world.await_rejoin(client, rid)
    for pause in (2, 4, 8):
        rid = fence(world, client)
        fenced_at = world.now
        world.await_rejoin(client, rid)
        assert world.now - fenced_at > pause - 0.5
    rid = fence(world, client)
    world.wait_until(lambda: "waiting 16 s, because it was fenced again" in client.control("waiting"), "the pause")
    client.fail_storage()
    assert_waits(world, client, rid, "for its devices: /dev/meta")
    client.heal()
    world.await_rejoin(client, rid)
    assert client.metrics["fenced"]["count"] == 5


@simulated
def test_unmount_during_the_registration_of_the_successor_leaves_no_key(world: World) -> None:
    _, client = world.start(1, 1)
    [initiator] = client.adapter.paths
    disks = world.storage.target.disks.values()
    old_key = int(fence(world, client), 16)
    deadline = world.now + LONG
    while all(disk.keys.get(initiator) in (None, old_key) for disk in disks):
        assert world.now < deadline
        world.sleep(LATENCY)
    client.adapter.delay_next("write", DATA, 1.0, "mount.scoutfs")
    assert client.inside.node.steps.lifecycle.step is Step.REGISTER
    client.unmount()
    assert not [disk for disk in disks if initiator in disk.keys]


def fenced_while_the_cluster_shuts_down(world: World) -> tuple[Machine, Machine, str]:
    leader, client = world.start(1, 1)
    rid = client.rid
    client.freeze()
    world.await_log(leader, "successfully reclaimed")
    leader.unmount()
    return leader, client, rid


@simulated
def test_node_does_not_restart_a_cluster_that_was_shut_down(world: World) -> None:
    leader, client, rid = fenced_while_the_cluster_shuts_down(world)
    client.heal()
    assert_waits(world, client, rid, "all other hosts have unmounted the volume")
    leader.mount("quorum_slot_nr=0")
    world.await_rejoin(client, rid)


@simulated
def test_node_does_not_rejoin_another_volume(world: World) -> None:
    leader, client, rid = fenced_while_the_cluster_shuts_down(world)
    client.heal()
    world.await_log(client, "cannot rejoin yet")
    old = world.volume().super
    blocks = old.total_meta_blocks, old.total_data_blocks
    world.format(
        NewVolume(old.fsid, b"another volume!!", 0, 2, *blocks, old.quorum_config.slots, uses_reservations=True)
    )
    leader.mount("quorum_slot_nr=0")
    assert_waits(world, client, rid, "now holds a different volume")


@simulated
def test_member_that_finds_its_fence_in_a_quorum_block_ends_its_node(world: World) -> None:
    """The node keeps its record, as it does until a leader that runs the kernel module gets around to reclaiming it."""
    host, _ = world.create(2)
    host.mount("quorum_slot_nr=0,on_fence=stay")
    volume = world.volume()
    mark = Mark(0xB2, fenced=frozenset({int(host.rid, 16)}))
    volume.write_quorum_block(replace(volume.read_quorum_block(1), mark=mark))
    world.wait_until(lambda: host.control("waiting").startswith("this node was fenced: all"), "the end", 10.0)


@simulated
def test_changed_options_apply_and_survive_a_rejoin(world: World) -> None:
    _, client = world.start(1, 1)
    client.run(SystemCalls.write_file, ".scoutfs/mount_options/ino_alloc_per_lock", b"1\n")

    def inode_groups(calls: SystemCalls, prefix: str) -> set[int]:
        return {calls.open(f"{prefix}{nr}", os.O_WRONLY | os.O_CREAT).inode.ino // 1024 for nr in range(3)}

    assert len(client.run(inode_groups, "before")) == 3
    world.await_rejoin(client, fence(world, client))
    assert len(client.run(inode_groups, "after")) == 3


@simulated
def test_mount_command_reports_a_fence_during_its_wait(world: World) -> None:
    host, _, _ = world.create(3)
    command = host.start_mount("quorum_slot_nr=0,wait=60")
    world.await_log(host, "mounted")
    for disk in host.adapter.target.disks.values():
        disk.keys.clear()
    assert not command.wait()
    assert command.exit_status == ExitCode.FAILURE
    assert "this node was fenced; unmounted again" in command.refusal
