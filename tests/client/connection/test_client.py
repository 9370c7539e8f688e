"""Client of a mount, with servers in memory and in virtual time."""

import errno
import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair, wait_all_tasks_blocked

from scoutfs.client.connection.client import Client
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, Greeting
from scoutfs.format.payloads import LockMode
from scoutfs.format.quorum import Event, QuorumConfig, SlotAddress
from scoutfs.locks.messages import LockMessage
from scoutfs.network.connection import Connected, Connection
from scoutfs.network.framing import Side, greeting_response
from scoutfs.network.session import PeerRequest, Response, ServerSession
from scoutfs.server.trees.mounted_clients import forget
from tests.deadlines import until
from tests.server.fakes import FakeVolume, RecordedLog, record_mount
from tests.server.world import FREE, ROOTS, World, serving

US, B, C = 0xA1, 0xB2, 0xC3
SLOTS = {slot: SlotAddress(f"127.0.0.{slot + 1}", 23450) for slot in range(3)}


async def inline(function, *arguments):
    """Run synchronously: virtual time must not pass meanwhile."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


class NoLocks:
    """Conversation of a node without locks or transactions."""

    def __init__(self) -> None:
        self.responses: list[Response] = []

    def server_changed(self) -> None:
        pass

    def asked(self, request: PeerRequest) -> bytes:
        payloads = {Command.LOCK_RECOVER: bytes(8), Command.SYNC_LOG_TREES: b""}
        if request.command not in payloads:
            raise FormatError(f"unexpected request {request.command.name}")
        return payloads[request.command]

    def answered(self, response: Response) -> None:
        self.responses.append(response)

    def failing_for(self) -> float:
        return 0.0

    def abandoned(self) -> None:
        pass


class Cluster:
    """Volume with three slots, the servers running in them, and one client."""

    def __init__(self, member: bool) -> None:
        self.volume = FakeVolume(QuorumConfig(1, SLOTS))
        self.log, self.counters = RecordedLog(), Counters()
        self.worlds: dict[SlotAddress, World | None] = {}
        self.dials: list[float] = []
        self.client = Client(
            self.volume,
            US,
            member=member,
            keepalive_ms=24000,
            log=self.log,
            counters=self.counters,
            dial=self.dial,
            clock=trio.current_time,
        )
        self.conversation = NoLocks()
        self.client.conversation = self.conversation
        self.held_back: list[str] = []
        self.left = trio.Event()

    async def dial(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        assert keepalive_ms == 24000
        await trio.lowlevel.checkpoint()
        self.dials.append(trio.current_time())
        world = self.worlds.get(address)
        if world is None or (isinstance(world, World) and world.stopped.is_set()):
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        return world.dialled()

    @asynccontextmanager
    async def server(self, slot: int, rid: int, term: int, votes_needed: int = 2) -> AsyncIterator[World]:
        """Server of `term` in `slot` that shuts down cleanly."""
        self.volume.elected(slot, rid, term)
        async with serving(votes_needed, fsid=self.volume.fsid, term=term, volume=self.volume.volume) as world:
            self.worlds[SLOTS[slot]] = world
            yield world
            world.stopped.set()
            await world.ended.wait()
        self.worlds[SLOTS[slot]] = None
        self.volume.record(slot, Event.STOP, rid, term)

    async def leave(self) -> None:
        await self.client.farewell(self.held_back.append)
        self.left.set()


@asynccontextmanager
async def mounted(member: bool = True) -> AsyncIterator[Cluster]:
    with trio.fail_after(2000), patch("scoutfs.client.connection.client.offload", inline):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(member)
            await nursery.start(cluster.client.run)
            yield cluster
            nursery.cancel_scope.cancel()


async def test_the_client_finds_the_server_and_sends_a_request(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        assert not cluster.client.connected
        assert cluster.client.waiting_since is not None
        async with cluster.server(1, B, 5) as world:
            await cluster.client.wait_usable()
            assert cluster.client.server == (SlotAddress("127.0.0.1", 23450), 5)
            assert cluster.client.waiting_since is None
            assert await cluster.client.statfs() == FREE
            (client,) = world.clients.clients.values()
            assert (client.rid, client.member) == (US, True)
        assert cluster.log.lines[0] == "client connected 10.0.0.9:50001 -> 127.0.0.1:23450"


async def test_concurrent_callers_share_one_request_for_the_volume_state(autojump_clock: MockClock) -> None:
    """A server closes the connection of a mount with more than 1024 unanswered requests."""
    async with mounted() as cluster, trio.open_nursery() as nursery:
        answers: list[object] = []

        async def ask() -> None:
            answers.append(await cluster.client.statfs())

        interrupted = trio.CancelScope()

        async def ask_first() -> None:
            with interrupted:
                await ask()

        await wait_all_tasks_blocked()
        for task in (ask_first, *[ask] * 2000):
            nursery.start_soon(task)
        await wait_all_tasks_blocked()
        interrupted.cancel()
        await wait_all_tasks_blocked()
        assert len(cluster.client._session.waiting) == 1
        async with cluster.server(1, B, 5):
            await until(lambda: len(answers) >= 2000, 0.1)
        assert answers == [FREE] * 2000


async def test_requesting_the_roots(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5):
        assert await cluster.client.roots() == ROOTS


async def test_the_greeting_of_a_node_without_a_slot(autojump_clock: MockClock) -> None:
    async with mounted(member=False) as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.wait_usable()
        assert not world.clients.clients[US].member


async def test_requests_wait_for_a_server_and_can_be_interrupted(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        with trio.move_on_after(5) as scope:
            await cluster.client.statfs()
        assert scope.cancelled_caught
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.client.statfs)
            await trio.sleep(5)
            async with cluster.server(1, B, 5) as world:
                await trio.sleep(1)
                assert world.statfs_reads == 1, "the interrupted one is forgotten"


@pytest.mark.long
async def test_a_long_wait_for_a_server_is_logged_once_and_again_when_it_ends(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        await trio.sleep(0.9)
        assert cluster.log.lines == []
        await trio.sleep(60)
        lacking = "the volume is waiting for 2 members: 2 of its 3 slots must be mounted"
        assert cluster.log.lines == [f"waiting for a server: no quorum slot has a leader; {lacking}"]
        async with cluster.server(1, B, 5):
            await cluster.client.wait_usable()
            assert cluster.log.lines[1] == "client connected 10.0.0.9:50001 -> 127.0.0.1:23450"
            assert cluster.log.lines[2].startswith("found a server after 60.9 s")
        await trio.sleep(60)
        assert cluster.log.lines[-1].startswith("waiting for a server: ")
        assert len([text for text in cluster.log.lines if text.startswith("waiting")]) == 2


async def test_a_short_wait_for_a_server_is_not_logged(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        await trio.sleep(0.5)
        async with cluster.server(1, B, 5):
            await cluster.client.wait_usable()
        assert not cluster.log.has("waiting for a server")
        assert not cluster.log.has("found a server")


async def test_attempts_are_a_tenth_of_a_second_apart(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.elected(1, B, 5)  # no server listens there
        await trio.sleep(2)
        assert 18 <= len(set(cluster.dials)) <= 21
        assert cluster.client.waiting_for == (
            "the server of slot 1 at 127.0.0.2:23450 is not responding: Connection refused"
        )


async def test_a_server_blocked_by_fencing_is_reported(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.elected(1, B, 5)
        for event in (Event.BEGIN, Event.TERM, Event.ELECT):
            cluster.volume.record(2, event, C, 6)
        await trio.sleep(2)
        assert cluster.client.waiting_for == (
            "the server of slot 2 at 127.0.0.3:23450 cannot start until it has fenced node 00000000000000b2 of "
            "slot 1 at 127.0.0.2, which led before"
        )
        # the fence failed, and the member was elected again
        for event, term in ((Event.STOP, 6), (Event.TERM, 7), (Event.ELECT, 7)):
            cluster.volume.record(2, event, C, term)
        await trio.sleep(2)
        assert cluster.client.waiting_for.endswith(
            "; an earlier attempt has failed; only if 127.0.0.2 is powered off or has rebooted, not merely unreachable,"
            " run: scoutfs confirm-dead 00000000000000b2"
        )
        # it completed the fencing, and died
        cluster.volume.record(2, Event.FENCE, C, 7)
        await trio.sleep(2)
        assert cluster.client.waiting_for.endswith("is not responding: Connection refused")
        # a new mount of the slot leads, and its ELECT names the dead leader
        cluster.volume.record(2, Event.BEGIN, 0xD4, 6)
        cluster.volume.record(2, Event.ELECT, C, 7)
        await trio.sleep(2)
        assert f"until it has fenced node {C:016x} of slot 2" in cluster.client.waiting_for


async def test_w11_an_unreadable_block_does_not_hide_the_server_of_another_slot(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.break_block(2)
        await trio.sleep(2)
        assert cluster.log.has("no quorum slot has a leader; the block of slot 2 cannot be read")
        async with cluster.server(1, B, 5):
            await cluster.client.wait_usable()


async def test_an_unreadable_superblock_is_retried(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.super_error = ScoutfsError("/dev/meta: reading: Input/output error", errno.EIO)
        await trio.sleep(5)
        assert cluster.log.lines == ["waiting for a server: /dev/meta: reading: Input/output error"]
        cluster.volume.super_error = None
        async with cluster.server(1, B, 5):
            await cluster.client.wait_usable()


async def test_a_broken_connection_is_reestablished_immediately(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.wait_usable()
        await trio.sleep(10)
        before = trio.current_time()
        for connection in list(world.service._connections.values()):
            connection.close("cut by the test")
        await wait_all_tasks_blocked()
        assert cluster.client.connected
        assert trio.current_time() == before
        assert len(world.clients.clients) == 1


async def test_a_pending_request_is_resent_to_the_next_server(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        answers = []

        async def ask() -> None:
            answers.append(await cluster.client.statfs())

        async with cluster.server(1, B, 5) as world:
            await cluster.client.wait_usable()
            world.statfs_time = math.inf
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.sleep(1)
                world.stopped.set()
                await world.ended.wait()
                cluster.volume.record(1, Event.STOP, B, 5)
                async with cluster.server(2, C, 6) as successor:
                    await trio.sleep(1)
                    assert answers == [FREE]
                    assert successor.clients.took_over


async def test_a_server_of_another_volume_is_retried_forever_and_logged_once(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.elected(1, B, 5)
        async with serving(fsid=cluster.volume.fsid + 1, term=5) as world:
            cluster.worlds[SLOTS[1]] = world
            await trio.sleep(10)
            assert len(cluster.dials) > 50
            (line,) = cluster.log.lines
            assert line.startswith("waiting for a server: the server at 127.0.0.1:23450 rejected the greeting: ")
            assert line.endswith("the server refused the greeting: EINVAL")


async def test_a_fenced_node_logs_the_probable_cause(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.wait_usable()
        world.clients.fenced(US)
        world.service._connections[US].close("fenced")
        await trio.sleep(5)
        assert not cluster.client.connected
        assert "which may mean that this node was fenced" in cluster.log.lines[-1]


class Frozen:
    """Server that accepts connections but never responds, or only to the greeting."""

    def __init__(self, fsid: int, term: int, greets: bool) -> None:
        self.fsid, self.term, self.greets = fsid, term, greets
        self.streams: list[trio.abc.HalfCloseableStream] = []

    def dialled(self) -> Connected:
        ours, theirs = memory_stream_pair()
        self.streams.append(theirs)
        trio.lowlevel.spawn_system_task(self.serve, theirs)
        return Connected(ours, SlotAddress("10.0.0.9", 1), SlotAddress("127.0.0.1", 23450))

    async def serve(self, stream) -> None:
        connection = Connection(stream, Side.SERVER, Counters(), *[SlotAddress("127.0.0.1", 1)] * 2)

        def received(frame) -> None:
            if frame.header.command is Command.GREETING and self.greets:
                greeting = Greeting(self.fsid, 2, self.term, US)
                connection.greet(greeting_response(frame.header, greeting.build()))
                connection.attach(ServerSession(frame.header.id))

        await connection.run(received)


@pytest.mark.parametrize("greets", [False, True])
async def test_a_frozen_server_is_abandoned_once_a_later_leader_is_recorded(
    greets: bool, autojump_clock: MockClock
) -> None:
    async with mounted() as cluster:
        cluster.volume.elected(1, B, 5)
        cluster.worlds[SLOTS[1]] = Frozen(cluster.volume.fsid, 5, greets)
        record_mount(cluster.volume.volume, US)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.client.statfs)
            await trio.sleep(30)
            assert cluster.client.connected is greets, "there is no other server yet"
            assert len(cluster.dials) == 1
            async with cluster.server(2, C, 6):
                with trio.fail_after(5):
                    while cluster.client.server is None or cluster.client.server[1] != 6:
                        await trio.sleep(0.1)
                await trio.sleep(1)  # that server responds


async def test_the_first_attempt_does_not_wait_for_the_nodes_own_server(autojump_clock: MockClock) -> None:
    """That server starts only after the attempt, so whatever listens on its port is another program."""
    async with mounted() as cluster:
        cluster.volume.elected(0, US, 5)
        cluster.worlds[SLOTS[0]] = Frozen(cluster.volume.fsid, 5, greets=False)
        with trio.fail_after(5):
            await cluster.client.tried.wait()


async def test_a_frozen_server_is_abandoned_even_with_a_pending_lock_request(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.elected(1, B, 5)
        cluster.worlds[SLOTS[1]] = Frozen(cluster.volume.fsid, 5, True)
        record_mount(cluster.volume.volume, US)
        await cluster.client.wait_usable()
        answers = cluster.conversation.responses
        cluster.client.send(Command.LOCK, LockMessage(bytes(27), LockMode.NULL, LockMode.READ).build())
        await trio.sleep(30)
        assert cluster.client.connected
        async with cluster.server(2, C, 6):
            with trio.fail_after(5):
                while not answers:
                    await trio.sleep(0.1)
        assert [answer.command for answer in answers] == [Command.LOCK]


@pytest.mark.long
async def test_quorum_blocks_are_not_read_without_pending_requests(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5):
        await cluster.client.wait_usable()
        reads = cluster.volume.reads
        await trio.sleep(500)
        assert cluster.volume.reads == reads


async def test_requests_from_the_server_get_a_response(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.renewals.wait_valid()
        session = world.clients.clients[US].session
        assert session is not None
        answers = []
        connection = world.service._connections[US]
        receive = connection.receive

        def recorded(frame):
            received = receive(frame)
            if isinstance(received, (PeerRequest, Response)):
                answers.append(received)
            return received

        connection.receive = recorded  # type: ignore[method-assign]
        session.request(Command.LOCK_RECOVER, bytes(32))
        connection.wake()
        await wait_all_tasks_blocked()
        assert [(answer.command, answer.payload) for answer in answers] == [(Command.LOCK_RECOVER, bytes(8))]


# -- leaving -----------------------------------------------------------------------------------------------------------


async def test_farewell_without_any_server_returns_immediately(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        await trio.sleep(1)
        before = trio.current_time()
        await cluster.leave()
        assert trio.current_time() - before < 0.2


async def test_farewell(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5, votes_needed=1) as world:
        await cluster.client.wait_usable()
        dials = len(cluster.dials)
        await cluster.leave()
        await trio.sleep(100)
        assert cluster.held_back == []
        assert not world.clients.clients
        assert world.fences.pending() == ()
        assert not cluster.client.connected
        assert len(cluster.dials) == dials


async def test_a_server_without_a_record_of_a_leaving_node_accepts_its_farewell(autojump_clock: MockClock) -> None:
    """The farewell response was lost with the connection; the next greeting has the farewell flag (spec 03 §3.4)."""
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        # the next session must continue the sequence numbers of this one
        assert await cluster.client.statfs() == FREE
        farewell = world.clients.farewell

        def lose_the_first(rid, session, request):
            world.clients.farewell = farewell
            del world.clients.clients[rid]
            world.service._connections[rid].close("cut by the test")

        world.clients.farewell = lose_the_first  # type: ignore[method-assign]
        before = trio.current_time()
        await cluster.leave()
        assert trio.current_time() - before < 0.5


async def test_the_reason_for_a_pending_farewell_is_reported(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        cluster.volume.record(0, Event.BEGIN, US, 1)
        await cluster.client.wait_usable()
        other = await world.mounted(B)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.leave)
            await trio.sleep(60)
            (text,) = cluster.held_back
            assert text.startswith("the last 2 quorum members leave together")
            assert text.endswith("unmount slot 1 at 127.0.0.2 too, if it is still running")
            assert not cluster.left.is_set()
            await other.ask(Command.FAREWELL)
            await cluster.left.wait()


async def test_a_farewell_without_a_server_is_reported_as_pending(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        cluster.volume.record(0, Event.BEGIN, US, 1)
        async with cluster.server(1, B, 5):
            await cluster.client.wait_usable()
        cluster.volume.record(2, Event.BEGIN, C, 5)  # another member is left that may become leader
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.leave)
            await trio.sleep(30)
            assert not cluster.left.is_set()
            assert "cannot notify a server that this node is leaving: " in cluster.held_back[-1]
            assert "'umount.scoutfs -f'" in cluster.held_back[-1]
            async with cluster.server(2, C, 6, votes_needed=1):
                await cluster.left.wait()


async def test_a_farewell_completes_once_the_record_and_the_last_server_are_gone(autojump_clock: MockClock) -> None:
    """The server's own mount left too: no server can respond, and the volume has no record of this mount."""
    async with mounted() as cluster:
        cluster.volume.record(0, Event.BEGIN, US, 1)
        async with cluster.server(1, B, 5) as world:
            await cluster.client.wait_usable()
            await world.mounted(B)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.leave)
                await trio.sleep(5)
                assert not cluster.left.is_set()
                await world.volume.change(lambda volume: forget(volume, US))
                world.stopped.set()
                await world.ended.wait()
                cluster.volume.record(1, Event.STOP, B, 5)
                await trio.sleep(1)
                assert cluster.left.is_set()


async def test_a_rejected_farewell_is_counted_and_does_not_block_the_unmount(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.wait_usable()
        world.clients.farewell = lambda rid, session, request: session.respond(request, b"", 3)  # type: ignore
        await cluster.leave()
        assert cluster.counters.snapshot()["client_farewell_error"] == 1
        assert cluster.log.has("client saw farewell error: FAREWELL: Input/output error")


async def test_a_forced_unmount_fails_pending_requests(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        errors = []

        async def ask() -> None:
            try:
                await cluster.client.statfs()
            except ScoutfsError as error:
                errors.append(error.errno)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(ask)
            await trio.sleep(1)
            cluster.client.abandon()
        assert errors == [errno.ECONNABORTED] * 3
        await ask()
        assert errors[-1] == errno.ENOLINK
        dials = len(cluster.dials)
        await cluster.leave()
        await trio.sleep(10)
        assert len(cluster.dials) == dials


async def test_a_forced_unmount_ends_the_wait_for_a_server(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def wait() -> None:
                with pytest.raises(ScoutfsError) as error:
                    await cluster.client.wait_usable()
                assert error.value.errno == errno.ENOLINK

            await wait_all_tasks_blocked()
            cluster.client.abandon()


async def test_a_forced_unmount_sends_no_farewell(autojump_clock: MockClock) -> None:
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.wait_usable()
        received = world.counters.snapshot()["net_recv_messages"]
        cluster.client.abandon()
        await trio.sleep(19)
        assert world.counters.snapshot()["net_recv_messages"] == received
        assert world.clients.clients[US].parked_since is not None
        await trio.sleep(2)
        assert [view.rid for view in world.fences.pending()] == [US]
