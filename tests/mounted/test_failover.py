"""Members that die: another one leads, and their slots can be mounted again.

The tests with `cluster` are about mounts of one host, which fences a dead one without a daemon.
"""

import errno
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from scoutfs.format.quorum import Event
from scoutfs.host.waiting import within
from tests.mounted.cluster import Cluster, Mount, Scenarios, Volume, answers, wait_until
from tests.mounted.hosts import Hosts

FAST = "quorum_heartbeat_timeout_ms=2000"
SLOW = "quorum_heartbeat_timeout_ms=60000"
"""Longer than any step of these tests: an event within their deadlines did not depend on this timeout."""


@pytest.fixture
def patient(make_hosts: Callable[..., Hosts]) -> Hosts:
    """Three hosts that cannot fence, and whose heartbeat timeout does not run out."""
    return make_hosts("patient", options=[SLOW], fence_daemons=False)


@pytest.mark.smoke
def test_the_leader_is_killed(clusters: Callable[[str], Cluster], scenarios: Scenarios):
    kinds = (("mount", "member"), ("mount",))
    scenarios({"+".join(roles): partial(kill_the_leader, clusters("+".join(roles)), roles) for roles in kinds})


def kill_the_leader(cluster: Cluster, roles: tuple[str, ...]) -> None:
    volume = cluster.volume()
    members = cluster.members(volume, FAST)
    leader = cluster.await_leader(members)
    cluster.await_usable(members)
    slot, rid, term = members.index(leader), leader.rid, leader.term
    wait_until(lambda: leader.status["server_event"] == "3", "the record that leaders before are fenced")
    recorded = volume.quorum_blocks()[slot]

    leader.kill(signal.SIGKILL, *roles)
    others = [mount for mount in members if mount is not leader]
    successor = cluster.await_leader(others)
    cluster.await_usable(others)
    assert successor.term > term

    # its host has ended the remaining processes without an external request
    wait_until(leader.processes_gone, "the end of the processes", timeout=5)
    log = successor.log()
    assert f"fenced rid {rid}: " in log
    assert "left to the fence daemon" not in log
    assert f"fencing rid {rid}" not in log, "it was fenced before the server was up"
    wait_until(lambda: successor.fences == [], "the end of the fence request")
    wait_until(lambda: successor.status["server_event"] == "3", "the record that leaders before are fenced")
    blocks = volume.quorum_blocks()
    fence = blocks[members.index(successor)].event(Event.FENCE)
    assert (f"{fence.rid:016x}", fence.term) == (successor.rid, successor.term)
    assert blocks[slot] == recorded, "a dead mount writes nothing"
    for mount in others:
        assert answers(mount)

    # the slot is mounted again at the same directory, and its member follows
    again = cluster.mount(volume, slot, FAST)
    assert "whose mount process is dead" in again.started.stderr
    members[slot] = again
    assert again.rid != rid
    assert cluster.await_leader(members) is successor
    cluster.await_usable(members)
    assert answers(again)
    cluster.umount_all(members)
    cluster.assert_all_have_left(volume)


@pytest.mark.slow
def test_a_leader_whose_supervisor_is_killed_continues_as_a_client(patient: Hosts):
    """No timeout runs out, and no host can be fenced."""
    members = patient.start()
    client = patient.mounts[members.pop(0)]
    (client.directory / "file").write_text("not synced")
    client.kill(signal.SIGKILL, "supervisor")
    wait_until(lambda: "the member's exit is recorded" in client.log(), "the record")
    while members:
        leader = patient.await_leader(*members)
        mount = patient.mounts[leader]
        assert (mount.directory / "file").read_text() == "not synced"
        assert "fencing" not in mount.log()
        mount.umount()
        members.remove(leader)


def test_a_member_process_that_dies_restarts(patient: Hosts):
    """No timeout runs out, and no host can be fenced."""
    leader, follower, _ = (patient.mounts[nr] for nr in patient.start())
    for mount in (follower, leader):
        (mount.directory / mount.rid).write_text("not synced")
        mount.kill(signal.SIGKILL, "member")
        wait_until(lambda mount=mount: "the member has restarted" in mount.log(), "the next member process")
        mount.note_pids()
    patient.await_leader(*patient.mounts)
    for mount in patient.mounts.values():
        assert [(mount.directory / each.rid).read_text() for each in (follower, leader)] == ["not synced"] * 2
        assert "fencing" not in mount.log()
    for mount in patient.mounts.values():
        mount.umount()
    patient.clusters[0].assert_all_have_left(patient.volume)
    assert [cluster.records() for cluster in patient.clusters] == [[]] * 3


def test_the_only_member_leads_again_immediately(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    terms, before = [], ""
    for _ in range(2):
        # shorter than the heartbeat timeout: the member knows that its predecessor is dead
        mount = cluster.mount(volume, 0, SLOW, "wait=20")
        assert mount.usable
        wait_until(lambda mount=mount: mount.status["server_event"] == "3", "the record that it has fenced itself")
        terms.append(mount.term)
        assert answers(mount)
        if before:
            assert f"leader {before} of term {terms[0]} is dead: recording its STOP" in mount.log()
        before = mount.rid
        mount.kill()
        wait_until(mount.processes_gone, "the end of the processes")
    assert terms == sorted(set(terms))


def test_a_member_whose_port_is_in_use_logs_it_once_and_another_one_leads(cluster: Cluster):
    volume = cluster.volume(2, loop=True)
    address, port = volume.slots[0].split(",")
    with socket.socket() as other:
        other.bind((address, int(port)))
        other.listen()
        first = cluster.mount(volume, 0, FAST)
        elected = first.control("counters/quorum_elected")
        wait_until(lambda: int(elected.read_text()) >= 3, "three elections of a member that cannot serve")
        lines = [line for line in first.log().splitlines() if ": server " in line]
        assert [line for line in lines if "another program is using this TCP port: stop it" in line] == lines[1:2]
        assert len(lines) == 4, "and that it was started and stopped, once"
        second = cluster.mount(volume, 1, FAST, "wait=20")
        cluster.await_usable([first, second])
        assert cluster.await_leader([first, second]) is second
        assert answers(first)
    second.umount()
    assert cluster.await_leader([first]) is first
    assert answers(first)


MAPS = """
import mmap, signal, sys
with open(sys.argv[1], "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
    mapped[0] = 1
    print("written", flush=True)
    signal.pause()
"""


def test_a_mount_process_killed_while_the_kernel_waits_for_it_exits(cluster: Cluster):
    """A thread that invalidates pages is blocked until the mount process writes them, and no signal ends that."""
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, SLOW, "wait=20")
    path = mount.directory / "file"
    path.write_bytes(bytes(4096))
    program = cluster.start(sys.executable, "-c", MAPS, str(path))
    assert program.stdout is not None
    assert program.stdout.readline() == "written\n"
    # without a lease the mount invalidates the dirty page, and its write blocks
    mount.kill(signal.SIGSTOP, "member")
    wait_until(lambda: "write_pages" in mount.read("requests"), "the write of the page")
    threads = Path(f"/proc/{mount.pids['mount']}/task")
    wait_until(
        lambda: any("fuse_reverse_inval" in (thread / "stack").read_text() for thread in threads.iterdir()),
        "the wait of the kernel",
    )
    mount.kill(signal.SIGKILL, "mount")
    with pytest.raises(OSError) as caught:
        within(20.0, lambda: str(os.statvfs(mount.directory)))
    assert caught.value.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    # the connection ends before the process, so the slot may still be in use for a moment
    again = cluster.mount(volume, 0, SLOW, "wait=20")
    assert answers(again)


@pytest.fixture
def frozen_later(cluster: Cluster) -> Iterator[Path]:
    """Directory on an ext4 filesystem of its own; writes there do not return while a test has it frozen."""
    device, directory = cluster.loop(cluster.image("ext4.img", 1 << 30)), cluster.directory / "ext4"
    directory.mkdir()
    subprocess.run(["mkfs.ext4", "-q", device], check=True, timeout=60)
    subprocess.run(["mount", device, str(directory)], check=True, timeout=30)
    try:
        yield directory
    finally:
        # fails if it is not frozen
        subprocess.run(["fsfreeze", "--unfreeze", str(directory)], check=False, timeout=30, capture_output=True)
        cluster.clean_up()
        subprocess.run(["umount", str(directory)], check=True, timeout=30)


@pytest.mark.real_kernel
def test_a_node_waits_for_the_last_writes_of_a_killed_one(cluster: Cluster, frozen_later: Path):
    image, addresses = frozen_later / "volume.img", cluster.slot_addresses(1)
    with image.open("wb") as file:
        file.truncate(160 << 30)
    cluster.run("mkfs.scoutfs", "-Q", f"0,{addresses[0]}", str(image))
    volume = Volume(str(image), addresses)
    killed = cluster.mount(volume, 0, "wait=20")
    subprocess.run(["fsfreeze", "--freeze", str(frozen_later)], check=True, timeout=30)
    # the server writes for the first file of a mount
    cluster.start("touch", str(killed.directory / "file"))
    wait_until(lambda: any(map(waits_for_thaw, killed.pids.values())), "a write to the device")
    killed.kill()
    subprocess.run(["umount", "-l", str(killed.directory)], check=True, timeout=30)
    started = cluster.start("mount.scoutfs", "-o", volume.options(0, "wait=20"), str(image), str(killed.directory))
    assert started.stderr is not None
    line = within(20.0, started.stderr.readline)
    assert "quorum_slot_nr=0: waiting for the last writes of a killed node, process" in line
    assert not killed.processes_gone()
    subprocess.run(["fsfreeze", "--unfreeze", str(frozen_later)], check=True, timeout=30)
    _, errors = started.communicate(timeout=30)
    assert started.returncode == 0, errors
    again = Mount(killed.directory, cluster, started)
    again.note_pids()
    assert answers(again)
    again.umount()


def waits_for_thaw(pid: int) -> bool:
    """Return True if a thread of the process is blocked on a frozen filesystem.

    Uninterruptible sleep alone does not show that: reads and flushes sleep too, but complete during a freeze.
    """
    return any("percpu_rwsem_wait" in stack.read_text() for stack in Path(f"/proc/{pid}/task").glob("*/stack"))
