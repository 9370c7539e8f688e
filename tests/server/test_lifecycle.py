"""Servers from start to stop, in their own threads, with real sockets on 127.0.1.x."""

import contextlib
import errno
import queue
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest
import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceRequests
from scoutfs.format.mark import Mark
from scoutfs.format.message import MessageType
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.quorum import Event
from scoutfs.format.superblock import EXCLUDES_MODULE
from scoutfs.keys.ring import SharedKey
from scoutfs.metadata.free_space import Statfs
from scoutfs.network.connection import connect
from scoutfs.quorum import leaders
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Exchange
from scoutfs.server.fencing.eviction import Limits
from scoutfs.server.lifecycle import ServerThread
from scoutfs.storage.volume import SUPER_OFFSET
from tests.keys.rings import OLD, holding
from tests.network.peer import Peer
from tests.server.fakes import FakeVolume, RecordedLog, quorum_config, record_mount

US, THEM = 0xA1, 0xB2
DEADLINE = 10.0


class Member:
    """Fake quorum agent that starts and stops the server of slot 0, and records its statuses."""

    def __init__(self) -> None:
        self.config = quorum_config(3)
        self.volume = FakeVolume(self.config)
        self.log = RecordedLog()
        self.statuses: queue.Queue[ServerStatus] = queue.Queue()
        self.fences: FenceRequests | None = None
        self.server = ServerThread(
            self.volume,
            self.config,
            0,
            US,
            2,
            fences_factory=self.make_fences,
            log=self.log,
            counters=Counters(),
            on_status=self.statuses.put,
        )
        self.address = self.config.slots[0]

    def make_fences(self, nursery: trio.Nursery) -> FenceRequests:
        self.fences = FenceRequests(nursery, self.log)
        return self.fences

    def start(self, term: int = 1) -> None:
        self.volume.record(0, Event.BEGIN, US, term)
        self.volume.record(0, Event.ELECT, US, term)
        self.server.start(term)

    def reaches(self, *statuses: ServerStatus) -> None:
        assert [self.statuses.get(timeout=DEADLINE) for _ in statuses] == list(statuses)

    def logs(self, text: str) -> None:
        deadline = time.monotonic() + DEADLINE
        while not self.log.has(text):
            assert time.monotonic() < deadline, f"{text!r} was not logged"
            time.sleep(0.01)

    async def client(self, rid: int, server_term: int = 0) -> Peer:
        stream = (await connect(self.address, 24000)).stream
        peer = Peer(stream, rid, fsid=self.volume.fsid, flags=GreetingFlag.QUORUM)
        peer.session.server_term = server_term
        try:
            with trio.fail_after(DEADLINE):
                await peer.greet()
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return peer


DOWN, STARTING, UP, STOPPING, FENCED = ServerStatus


@pytest.fixture
def member() -> Iterator[Member]:
    member = Member()
    yield member
    member.server.stop()
    deadline = time.monotonic() + DEADLINE
    while [thread.name for thread in threading.enumerate() if thread.name.startswith("server-")]:
        assert time.monotonic() < deadline, "the server did not stop"
        time.sleep(0.01)
    assert member.server.status is DOWN


def test_repeated_starts_and_stops(member: Member) -> None:
    address = member.address
    for term in (1, 2, 3):
        member.start(term)
        assert member.server.status is not DOWN
        member.reaches(STARTING, UP)
        assert (member.server.info().status, member.server.info().term) == (UP, term)
        member.server.stop()
        member.reaches(STOPPING, DOWN)
        member.server.stop()
    assert (
        member.log.lines
        == [
            f"server starting at {address}",
            f"server ready at {address}",
            f"server shutting down at {address}",
            f"server stopped at {address}",
        ]
        * 3
    )


@pytest.mark.parametrize(
    ("mark", "keys", "is_recorded"), [(None, (), True), (Mark(THEM), (), False), (None, (OLD,), False)]
)
def test_a_former_kernel_module_member_is_recorded(
    member: Member, mark: Mark | None, keys: tuple[SharedKey, ...], is_recorded: bool
) -> None:
    member.server.keys = holding(*keys)
    for event in (Event.BEGIN, Event.END):
        member.volume.record(1, event, THEM, 0)
    member.volume.blocks[1] = replace(member.volume.blocks[1], mark=mark)
    member.start(1)
    member.reaches(STARTING, UP)
    assert member.log.has("the host at 127.0.1.2 has mounted the volume with the kernel module") == is_recorded
    deadline = time.monotonic() + DEADLINE
    while member.volume.read_super().has_kernel_hosts != is_recorded:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_no_kernel_host_is_recorded_on_a_volume_that_excludes_the_kernel_module(member: Member) -> None:
    member.volume.super.raw.fmt_vers |= EXCLUDES_MODULE
    member.volume.meta.write(SUPER_OFFSET, member.volume.super.build())
    for event in (Event.BEGIN, Event.END):
        member.volume.record(1, event, THEM, 0)
    member.volume.blocks[1] = replace(member.volume.blocks[1], mark=None)
    member.start(1)
    member.reaches(STARTING, UP)
    assert not member.log.has("has mounted the volume with the kernel module")


def test_a_start_while_running_is_ignored(member: Member) -> None:
    member.start(1)
    member.reaches(STARTING, UP)
    member.server.start(2)
    assert member.server.info().term == 1


def test_a_stop_right_after_the_start_is_not_lost(member: Member) -> None:
    for term in range(1, 6):
        member.start(term)
        member.server.stop()
        seen = []
        while not seen or seen[-1] is not DOWN:
            seen.append(member.statuses.get(timeout=DEADLINE))
        assert seen[-2:] == [STOPPING, DOWN]


async def test_clients_are_served_and_shown(member: Member) -> None:
    member.start(5)
    member.reaches(STARTING, UP)
    peer = await member.client(0x77)
    assert peer.session.server_term == 5
    with trio.fail_after(DEADLINE):
        free = Statfs.parse((await peer.call(Command.STATFS)).payload)
    assert free.free_meta_blocks == 2048 - 7 - 3, "the record of the mount, and two more lists of free blocks"
    (client,) = member.server.info().clients
    assert (client.rid, client.member, client.connected, client.farewell) == (0x77, True, True, None)
    assert client.address.startswith("127.")
    await peer.ask(Command.FAREWELL)  # only 1 of 3 slots is mounted, so the farewell has to wait
    assert (await peer.answer()) is not None
    await peer.close()
    assert member.server.info().clients == ()


async def test_a_held_back_farewell_is_explained(member: Member) -> None:
    member.start(5)
    member.reaches(STARTING, UP)
    first = await member.client(0x77)
    second = await member.client(0x88)
    await first.ask(Command.FAREWELL)
    with trio.fail_after(DEADLINE):
        while not any(client.farewell for client in member.server.info().clients):
            await trio.sleep(0.01)
    reasons = {client.rid: client.farewell for client in member.server.info().clients}
    assert reasons == {0x77: "the last members leave together: 0000000000000088 is not leaving yet", 0x88: None}
    await first.close()
    await second.close()
    with trio.fail_after(DEADLINE):
        while any(client.connected for client in member.server.info().clients):
            await trio.sleep(0.01)
    parked = [client.parked_since for client in member.server.info().clients]
    assert all(since is not None and 0 <= time.monotonic() - since < DEADLINE for since in parked)


async def test_clients_continue_with_the_next_server(member: Member) -> None:
    member.start(5)
    member.reaches(STARTING, UP)
    peer = await member.client(0x77)
    member.server.stop()
    with trio.fail_after(DEADLINE):
        assert await peer.is_closed()
        await peer.close()
        member_statuses = await trio.to_thread.run_sync(lambda: [member.statuses.get(timeout=DEADLINE) for _ in "12"])
    assert member_statuses == [STOPPING, DOWN]
    member.start(6)
    member.reaches(STARTING, UP)
    again = Peer((await connect(member.address, 24000)).stream, 0x77, fsid=member.volume.fsid, session=peer.session)
    with trio.fail_after(DEADLINE):
        assert await again.greet(), "a new server"
        assert (await again.call(Command.STATFS)).payload
    await again.close()


@pytest.mark.long
def test_nothing_else_is_read_before_previous_leaders_are_fenced(member: Member) -> None:
    member.volume.elected(1, THEM, 3)
    member.volume.under = leased = Mock(wraps=member.volume.under)  # type: ignore[method-assign]
    member.start(5)
    member.reaches(STARTING)
    with pytest.raises(queue.Empty):
        member.statuses.get(timeout=0.2)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((member.address.address, member.address.port), timeout=1).close()
    member.logs("fencing previous leader")
    leased.assert_not_called()
    member.server.answer_fence(THEM, "fenced")
    member.reaches(UP)
    leased.assert_called_once()
    member.logs(f"successfully reclaimed resources for fenced rid {THEM:016x}")


def test_a_leader_that_has_resigned_gets_the_evict_timeout_to_record_its_stop(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leaders, "TIME_TO_NOTICE", 0.01)
    member.volume.elected(1, THEM, 3)
    member.server.last_received = {1: Exchange(3, MessageType.RESIGNATION, 0.0)}
    member.server.limits = Limits(evict_timeout=1000)
    member.start(5)
    member.reaches(STARTING)
    with pytest.raises(queue.Empty):
        member.statuses.get(timeout=0.3)
    assert not member.log.has("fencing previous leader")
    member.server.limits = Limits(evict_timeout=0.1)
    member.logs("fencing previous leader")


@pytest.mark.parametrize("we_have_it", [False, True])
def test_a_leader_that_shares_no_key_is_awaited_and_not_fenced(
    member: Member, monkeypatch: pytest.MonkeyPatch, we_have_it: bool
) -> None:
    monkeypatch.setattr(leaders, "TIME_TO_NOTICE", 0.0)
    member.volume.elected(1, THEM, 3)
    if we_have_it:
        member.server.keys = holding(OLD)
    else:
        member.volume.blocks[1] = replace(member.volume.blocks[1], mark=Mark(THEM, key_ids=(OLD.id,)))
    member.start(5)
    member.reaches(STARTING)
    with pytest.raises(queue.Empty):
        member.statuses.get(timeout=0.3)
    member.volume.record(1, Event.STOP, THEM, 3)
    member.reaches(UP)
    assert not member.log.has("fencing previous leader")


def test_a_stop_does_not_wait_for_fencing(member: Member) -> None:
    member.volume.elected(1, THEM, 3)
    member.start(5)
    member.reaches(STARTING)
    before = time.monotonic()
    member.server.stop()
    member.reaches(STOPPING, DOWN)
    assert time.monotonic() - before < 5
    assert member.log.errors == []


def test_a_server_that_is_held_back_fences_no_leader(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    checks = threading.Semaphore(0)
    monkeypatch.setattr(ServerThread, "may_serve", property(lambda _: checks.release()), raising=False)
    member.volume.elected(1, THEM, 1)
    member.start(2)
    for _ in range(10):
        assert checks.acquire(timeout=DEADLINE)
    assert not member.log.has("fencing previous leader")
    monkeypatch.undo()
    member.logs("fencing previous leader")


@pytest.mark.parametrize("is_new", [True, False])
def test_the_server_of_a_new_node_advances_the_generation_first(member: Member, is_new: bool) -> None:
    for rid in (THEM,) if is_new else (THEM, US):
        record_mount(member.volume.volume, rid)
    before = member.volume.read_super().generation
    member.start()
    member.reaches(STARTING, UP)
    assert member.volume.read_super().generation.lead(before) == is_new


def test_a_failed_fence_aborts_the_start(member: Member) -> None:
    member.volume.elected(1, THEM, 3)
    member.start(5)
    member.reaches(STARTING)
    deadline = time.monotonic() + DEADLINE
    while member.fences is None or not member.fences.pending():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    member.server.answer_fence(THEM, "error")
    member.reaches(STOPPING, DOWN)
    assert member.log.errors[-1] == (
        f"server failed to fence previous leaders: node {THEM:016x} could not be fenced, error -5"
    )


def test_the_snapshot_is_updated_before_the_status_callback() -> None:
    member, seen = Member(), []

    def tell(status: ServerStatus) -> None:
        seen.append((status, member.server.info().status))
        member.statuses.put(status)

    member.server._on_status = tell
    member.start()
    member.reaches(STARTING, UP)
    member.server.stop()
    member.reaches(STOPPING, DOWN)
    assert seen == [(status, status) for status in (STARTING, UP, STOPPING, DOWN)]


def test_a_start_that_has_to_be_confirmed_waits(member: Member) -> None:
    member.volume.record(0, Event.BEGIN, US, 5)
    member.volume.record(0, Event.ELECT, THEM, 5)
    member.server.start(5, confirm=True)
    member.reaches(STARTING)
    deadline = time.monotonic() + DEADLINE
    while member.fences is None or not member.fences.pending():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    member.server.answer_fence(THEM, "fenced")
    member.reaches(FENCED)
    assert "server ready" not in " ".join(member.log.lines)
    member.volume.record(0, Event.ELECT, US, 5)
    member.server.go_on()
    member.reaches(UP)


def test_a_start_that_waits_to_be_confirmed_can_be_stopped(member: Member) -> None:
    member.volume.record(0, Event.BEGIN, US, 5)
    member.server.start(5, confirm=True)
    member.reaches(STARTING, FENCED)
    member.server.stop()
    member.reaches(STOPPING, DOWN)


def test_a_port_in_use_is_logged_once(member: Member) -> None:
    with socket.socket() as other:
        other.bind((member.address.address, member.address.port))
        other.listen()
        for term in range(1, 4):
            member.start(term)
            member.reaches(STARTING, STOPPING, DOWN)
    (error,) = member.log.errors
    assert error.startswith(
        f"server failed to bind to {member.address}: Address already in use, error -{errno.EADDRINUSE}: "
        "another program is using this TCP port: stop it"
    )
    steps = ["starting", "shutting down", "stopped"]
    assert [line for line in member.log.lines if line != error] == [f"server {s} at {member.address}" for s in steps]
    member.start(4)
    member.reaches(STARTING, UP)
    assert member.log.lines[-1] == f"server ready at {member.address}"


def test_no_leader_is_fenced_while_the_slots_cannot_be_read(member: Member) -> None:
    member.volume.record(1, Event.ELECT, THEM, 1)
    member.volume.super_error = ScoutfsError("/dev/meta: reading: Input/output error", errno.EIO)
    member.start(2)
    member.reaches(STARTING, STOPPING, DOWN)
    assert not member.log.has("fencing previous leader")


def test_a_superblock_that_cannot_be_read(member: Member) -> None:
    member.volume.super_error = ScoutfsError("/dev/meta: reading: Input/output error", errno.EIO)
    member.start()
    member.reaches(STARTING, STOPPING, DOWN)
    assert member.log.errors == [
        "server failed to read the superblock: /dev/meta: reading: Input/output error, error -5"
    ]
    member.volume.super_error = None
    member.start(2)
    member.reaches(STARTING, UP)


def test_a_leader_that_missed_a_slot_change_does_not_fence_any_node(member: Member) -> None:
    member.volume.elected(1, THEM, 3)
    member.server.config = replace(member.config, version=0)
    member.start(5)
    member.reaches(STARTING, STOPPING, DOWN)
    assert "has version 1, this leader was elected in 0" in member.log.errors[0]
    assert not member.log.has("fencing previous leader")


def test_a_server_does_not_start_on_a_superblock_with_other_slots(member: Member) -> None:
    member.server.config = replace(member.config, version=2)
    member.start()
    member.reaches(STARTING, STOPPING, DOWN)
    assert "has version 1, this leader was elected in 2" in member.log.errors[0]


def test_a_quorum_block_that_cannot_be_read(member: Member) -> None:
    member.volume.break_block(2)
    member.start()
    member.reaches(STARTING, STOPPING, DOWN)
    assert "error reading quorum block of slot 2" in member.log.errors[0]


def test_an_address_of_another_host() -> None:
    member = Member()
    slots = {**member.config.slots, 0: type(member.address)("192.0.2.1", 23450)}
    member.server.config = type(member.config)(1, slots)
    member.start()
    member.reaches(STARTING, STOPPING, DOWN)
    assert "server failed to bind to 192.0.2.1:23450: Cannot assign requested address" in member.log.errors[0]


async def test_a_port_scan_has_no_effect(member: Member) -> None:
    member.start()
    member.reaches(STARTING, UP)
    address = (member.address.address, member.address.port)
    with contextlib.ExitStack() as stack:
        for _ in range(100):
            socket.create_connection(address, timeout=DEADLINE).close()
        for _ in range(100):
            stack.enter_context(socket.create_connection(address, timeout=DEADLINE))
        peer = await member.client(0x77)
        with trio.fail_after(DEADLINE):
            assert (await peer.call(Command.STATFS)).payload
        await peer.close()
    assert member.server.status is UP
    assert len([text for text in member.log.lines if "dropped a connection" in text]) == 1


async def test_a_fenced_leader_is_dropped(member: Member) -> None:
    member.volume.elected(1, THEM, 3)
    member.volume.elected(2, 0xC3, 4)
    member.volume.record(2, Event.STOP, 0xC3, 4)
    member.start(5)
    member.reaches(STARTING, UP)  # the leader in slot 2 has fenced the one in slot 1, and stopped
    with pytest.raises(AssertionError, match="closed without an answer"):
        await member.client(THEM)
    assert member.log.has(f"node {THEM:016x} was fenced and must not reconnect")


async def test_a_new_server_waits_for_running_members_only(member: Member) -> None:
    member.volume.elected(1, THEM, 3)  # was fenced as a leader: its block still shows it running
    member.volume.elected(2, 0xC3, 4)
    member.volume.record(2, Event.STOP, 0xC3, 4)
    record_mount(member.volume.volume, US)
    member.start(5)
    member.reaches(STARTING, UP)
    peer = await member.client(US, server_term=4)
    assert member.server.info().awaited_slots == (2,)
    member.volume.record(2, Event.END, 0xC3, 4)
    with trio.fail_after(DEADLINE):
        while member.server.info().awaited_slots:
            await trio.sleep(0.01)
    assert member.log.lines[-1] == "all clients recovered"
    await peer.close()
