"""Member processes that are elected, killed, stopped and abandoned; the last tests use the real server."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from scoutfs.fencing.registration import NodeRecord
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, QuorumConfig
from scoutfs.storage.volume import Volume
from tests.loops import loop_device, needs_loop_devices
from tests.member.mounts import Mount, is_running, mounts, wait_until
from tests.quorum.members import Disk, free_config, peer

RIDS = [0xA0A0000000000000, 0xB0B0000000000000, 0xC0C0000000000000]
Start = Callable[..., Mount]


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(tmp_path)


@pytest.fixture
def start(disk: Disk, tmp_path: Path) -> Iterator[Start]:
    """Start the mount of a slot; the volume has this slot only unless a config is given."""
    alone = free_config([0])
    with mounts() as start_mount:

        def start_slot(slot: int = 0, config: QuorumConfig = alone, **more: Any) -> Mount:
            slots = {nr: [address.address, address.port] for nr, address in config.slots.items()}
            return start_mount(
                **{
                    "meta": str(disk.meta),
                    "data": str(disk.data),
                    "slots": slots,
                    "slot": slot,
                    "rid": RIDS[slot],
                    "registrations": str(tmp_path / "registrations"),
                    **more,
                }
            )

        yield start_slot


@pytest.mark.long
def test_a_member_leads_notifies_the_mount_process_and_leaves(start: Start, disk: Disk) -> None:
    mount = start()
    facts = mount.wait_for(leader=True, event=3)
    assert facts["text"].startswith("quorum_slot_nr 0\nterm 1\nserver_start_term 1\nserver_event 3\nrole 2 (leader)\n")
    assert facts["server"]["status"] == "up"
    counters = mount.facts()["counters"]
    assert (counters["quorum_elected"], counters["quorum_send_request"]) == (1, 1)
    wait_until(lambda: mount.facts()["counters"]["quorum_send_heartbeat"] >= 3)
    assert mount.leave() is None
    assert not is_running(mount.member)
    assert disk.terms(0) == {"BEGIN": 0, "TERM": 1, "ELECT": 1, "FENCE": 1, "STOP": 1, "END": 1}


def test_a_member_has_a_name_a_priority_and_only_its_own_descriptors(start: Start, disk: Disk) -> None:
    mount = start()
    process = Path(f"/proc/{mount.member}")
    assert (process / "comm").read_text() == "scoutfs-member\n"
    if os.geteuid() == 0:
        assert os.getpriority(os.PRIO_PROCESS, mount.member) == -10
    open_files = [os.readlink(entry) for entry in (process / "fd").iterdir() if int(entry.name) > 2]
    sockets = [name for name in open_files if name.startswith("socket:")]
    files = [name for name in open_files if name.startswith("/")]
    # like a mount that goes into the background, this one has a pipe open: the member must not keep it open
    assert not [name for name in open_files if name.startswith("pipe:")]
    assert sorted(set(files)) == sorted(
        [str(disk.meta), str(disk.data), *map(str, (disk.meta.parent / "registrations").iterdir())]
    )
    parents = {os.readlink(entry) for entry in Path(f"/proc/{mount.process.pid}/fd").iterdir() if int(entry.name) > 2}
    assert parents.isdisjoint(sockets)


def test_a_second_node_in_a_slot_is_refused(start: Start, disk: Disk) -> None:
    mount = start()
    mount.wait_for(event=3)
    before = disk.raw()
    second = start(rid=RIDS[1])
    assert second.refused is not None
    assert "another node on this host uses the slot" in second.refused
    assert second.process.wait(timeout=10) == 0
    assert disk.raw() == before
    assert mount.facts()["leader"]


def test_an_absent_slot_is_refused_before_anything_is_started(start: Start) -> None:
    refused = start(slot=2).refused
    assert refused is not None
    assert refused.endswith("usable slots: 0")


def test_a_member_that_cannot_start_reports_a_single_error(start: Start) -> None:
    refused = start(server="unbuildable").refused
    assert refused == "the member process exited during startup"


@pytest.mark.parametrize("attempt", range(5))
def test_a_member_with_a_damaged_block_is_refused_with_the_reason(start: Start, disk: Disk, attempt: int) -> None:
    with disk.meta.open("r+b") as file:
        file.seek(17 * 4096 + 4)
        file.write(b"XXXX")
    refused = start().refused
    assert refused is not None
    # the member must not report its start first
    assert re.match(
        r"the member process failed: cannot read this node's block in quorum slot 0: /.*: quorum block 17: ", refused
    )


def test_a_bug_terminates_the_member_process_and_logs_the_traceback(start: Start, disk: Disk) -> None:
    mount = start(server="broken")
    mount.wait(lambda event: "(internal error in the member: ZeroDivisionError: a defect)" in event.get("log", ""))
    assert any("in start" in line for line in mount.log())
    mount.wait(lambda event: "has restarted" in event.get("log", ""))


def test_signals_to_the_process_group_are_left_to_the_mount_process(start: Start) -> None:
    mount = start()
    mount.wait_for(event=3)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP):
        os.kill(mount.member, number)
    beats = mount.facts()["counters"]["quorum_send_heartbeat"]
    wait_until(lambda: mount.facts()["counters"]["quorum_send_heartbeat"] > beats + 2)
    assert mount.leave() is None


@pytest.mark.parametrize("stopped", [False, True])
def test_killing_the_mount_process_also_ends_the_member(start: Start, disk: Disk, stopped: bool) -> None:
    mount = start()
    mount.wait_for(event=3)
    raw = disk.raw()
    if stopped:
        os.kill(mount.member, signal.SIGSTOP)
    mount.process.kill()
    wait_until(lambda: not is_running(mount.member), 2.0)
    assert disk.raw() == raw


def test_a_killed_leader_restarts_and_records_its_stop(start: Start, disk: Disk, tmp_path: Path) -> None:
    mount = start(0, free_config([0, 1]))
    mount.wait_for(event=3)
    os.kill(mount.member, signal.SIGKILL)
    mount.wait(lambda event: "exited unexpectedly (killed by signal 9)" in event.get("log", ""))
    facts = mount.wait_for(alive=True, event=3, term=2)
    assert disk.terms(0) == {"BEGIN": 1, "STOP": 1, "TERM": 2, "ELECT": 2, "FENCE": 2}
    (record,) = (tmp_path / "registrations").iterdir()
    assert NodeRecord.parse(record.read_bytes()).processes[1].pid == facts["pid"] != mount.member
    assert mount.leave() is None


def supervisor_of(mount: Mount) -> int:
    return int(Path(f"/proc/{mount.member}/stat").read_text().rpartition(")")[2].split()[1])


@pytest.mark.parametrize("leads", [True, False])
def test_the_mount_process_records_the_end_of_a_member_without_a_supervisor(
    start: Start, disk: Disk, leads: bool
) -> None:
    mount = start(0, free_config([0, 1] if leads else [0, 1, 2]))
    if leads:
        mount.wait_for(event=3)
    supervisor = supervisor_of(mount)
    os.kill(mount.member, signal.SIGSTOP)
    with disk.meta.open("r+b", buffering=0) as file:
        block = os.pread(file.fileno(), 4096, 18 * 4096)
        os.pwrite(file.fileno(), b"XXXX", 18 * 4096 + 4)
        os.kill(supervisor, signal.SIGKILL)
        mount.wait(lambda event: "cannot record the member's exit" in event.get("log", ""))
        assert "END" not in disk.terms(0)
        os.pwrite(file.fileno(), block, 18 * 4096)
    wait_until(lambda: "END" in disk.terms(0))
    assert disk.terms(0).get("STOP") == (1 if leads else None)
    assert mount.leave() == "killed with its supervisor"


@pytest.mark.long
@pytest.mark.parametrize("killed", ["member", "supervisor"])
@pytest.mark.parametrize("loss", ["fenced", "slot taken"])
def test_a_member_that_has_lost_its_slot_writes_nothing(start: Start, disk: Disk, loss: str, killed: str) -> None:
    mount = start(0, free_config([0, 1]))
    mount.wait_for(event=3)
    os.kill(mount.member, signal.SIGSTOP)
    if loss == "fenced":
        disk.change(1, (Event.BEGIN, RIDS[1], 1), (Event.ELECT, RIDS[1], 2), (Event.FENCE, RIDS[1], 2))
    else:
        disk.change(0, (Event.BEGIN, RIDS[1], 1))
    raw = disk.raw()
    os.kill(mount.member if killed == "member" else supervisor_of(mount), signal.SIGKILL)
    reason = "it has lost its slot" if killed == "member" else "killed with its supervisor"
    assert not mount.wait_for(left=reason)["leader"]
    assert mount.leave() == reason
    assert disk.raw() == raw


def test_a_member_restarts_once_its_block_is_readable_again(start: Start, disk: Disk) -> None:
    mount = start()
    mount.wait_for(event=3)
    os.kill(mount.member, signal.SIGSTOP)
    with disk.meta.open("r+b", buffering=0) as file:
        block = os.pread(file.fileno(), 4096, 17 * 4096)
        os.pwrite(file.fileno(), b"XXXX", 17 * 4096 + 4)
        os.kill(mount.member, signal.SIGKILL)
        mount.wait(lambda event: "(error reading quorum block of slot 0" in event.get("log", ""))
        os.pwrite(file.fileno(), block, 17 * 4096)
    mount.wait_for(alive=True, event=3, term=2)
    assert mount.leave() is None


def test_forced_unmount_writes_nothing_more(start: Start, disk: Disk) -> None:
    mount = start()
    mount.wait_for(event=3)
    raw = disk.raw()
    mount.say("kill")
    mount.wait_for(alive=False)
    assert not [line for line in mount.log() if "has exited" in line or "unexpectedly" in line]
    assert disk.raw() == raw
    assert disk.terms(0) == {"BEGIN": 0, "TERM": 1, "ELECT": 1, "FENCE": 1}


def test_a_stopped_mount_process_does_not_stop_heartbeats(start: Start, disk: Disk) -> None:
    config = free_config([0, 1])
    with peer(config, 1) as sock:
        mount = start(0, config)
        mount.wait_for(event=3)
        mount.process.send_signal(signal.SIGSTOP)
        with contextlib.suppress(BlockingIOError):
            while sock.recv(100):
                pass  # sent before
        sock.settimeout(5.0)
        beats = 0
        while beats < 15:
            beats += Message.parse(sock.recv(100), disk.fsid).type is MessageType.HEARTBEAT
        mount.process.send_signal(signal.SIGCONT)
        assert mount.facts()["leader"]


def test_a_new_heartbeat_timeout_reaches_the_agent(start: Start) -> None:
    config = free_config()
    first, second = start(0, config), start(1, config)
    wait_until(lambda: first.facts()["event"] == 3 or second.facts()["event"] == 3)
    follower = second if first.facts()["leader"] else first
    follower.say("option quorum_heartbeat_timeout_ms 30000")

    def timeout() -> float:
        (line,) = [line for line in follower.facts()["text"].splitlines() if line.startswith("timeout_in_secs")]
        return float(line.split()[1])

    wait_until(lambda: 29 < timeout() < 31)


@pytest.mark.long
def test_answers_of_the_fence_daemon_reach_the_server(start: Start, disk: Disk) -> None:
    config = free_config([0, 1])
    lost = 0xB1B2B3B4B5B6B7B8
    disk.change(1, (Event.BEGIN, lost, 4), (Event.ELECT, lost, 5))
    mount = start(0, config, server="real", local_fencing=False)
    assert mount.wait_for(event=2, fences=[f"{lost:016x} 00"])["leader"]
    mount.say(f"error {lost:x}")
    # the server fails, and its agent is elected again
    mount.wait(lambda event: "server failed" in event.get("log", ""))
    mount.wait(lambda event: "server starting" in event.get("log", ""))
    mount.wait_for(fences=[f"{lost:016x} 00"])
    mount.say(f"fenced {lost:x}")
    facts = mount.wait_for(event=3)
    assert facts["server"]["status"] == "up"
    assert mount.leave() is None
    terms = disk.terms(0)
    assert terms["FENCE"] == terms["ELECT"] == terms["STOP"]


@pytest.mark.long
@needs_loop_devices
def test_three_members_on_a_loop_device_elect_fence_fail_over_and_leave(tmp_path: Path) -> None:
    config = free_config()
    slots = [f"-Q{nr},{address.address},{address.port}" for nr, address in config.slots.items()]
    image = tmp_path / "volume"
    with image.open("wb") as file:
        file.truncate(160 << 30)
    mkfs = [sys.executable, "-m", "scoutfs.tools.offline.mkfs"]
    with loop_device(image) as device, mounts() as start_mount:
        subprocess.run([*mkfs, *slots, device], check=True, capture_output=True, timeout=60)
        volume = Volume.open(device)
        try:
            members = [
                start_mount(
                    data=device,
                    slot=slot,
                    rid=RIDS[slot],
                    server="real",
                    registrations=str(tmp_path / "registrations"),
                )
                for slot in range(3)
            ]
            wait_until(lambda: sum(mount.facts()["event"] == 3 for mount in members) == 1)
            (old,) = [mount for mount in members if mount.facts()["leader"]]
            others = [mount for mount in members if mount is not old]
            facts = old.facts()
            assert facts["server"]["status"] == "up"
            assert facts["server"]["address"] == str(config.slots[old.slot])
            term = facts["term"]
            # a follower reports a new term after the leader has recorded its election
            wait_until(lambda: all(mount.facts()["term"] == term for mount in others))
            with pytest.raises(OSError, match="in use"):
                _bind_tcp(config, old.slot)

            old.process.kill()
            killed = time.monotonic()
            wait_until(lambda: any(mount.facts()["event"] == 3 for mount in others))
            assert time.monotonic() - killed < 5.0
            (new,) = [mount for mount in others if mount.facts()["leader"]]
            assert [line for line in new.log() if f"fenced rid {old.rid:016x}: " in line]
            left, taken = volume.read_quorum_block(old.slot), volume.read_quorum_block(new.slot)
            assert (left.event(Event.ELECT).term, left.event(Event.STOP).term) == (term, 0)
            assert taken.event(Event.FENCE).term == new.facts()["term"] > term

            assert [mount.leave() for mount in others] == [None, None]
            for mount in others:
                block = volume.read_quorum_block(mount.slot)
                assert not block.may_be_running
                assert block.leader is None
        finally:
            volume.close()


def _bind_tcp(config: QuorumConfig, slot: int) -> None:
    with socket.socket() as probe:
        probe.bind((config.slots[slot].address, config.slots[slot].port))
