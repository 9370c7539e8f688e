"""Service of a running server, tested through connections in memory."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH
from scoutfs.fencing.requests import REQUEST_TIMEOUT
from scoutfs.format.keys import Key
from scoutfs.format.net import Command, Header, NetError
from scoutfs.format.payloads import LockMode, NetCount
from scoutfs.locks.messages import LockMessage
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.network.framing import Frame
from scoutfs.server import requests
from scoutfs.server.fencing.client_recovery import FENCE_RETRY_INTERVAL, RECONNECT_TIMEOUT
from scoutfs.server.locks.lock_and_omap import REVOKE_WARNING
from scoutfs.server.service import RECLAIM_RETRY_INTERVAL
from scoutfs.server.trees.mounted_clients import recorded_nodes
from tests.server.world import FAREWELL, FREE, FSID, TERM, serving

# -- greeting ----------------------------------------------------------------------------------------------------------


async def test_a_client_is_greeted_with_the_term_and_logged_as_by_the_kernel_module(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        assert peer.session.server_term == TERM
        accepted, recorded = world.log.lines
        assert accepted == "server accepted 127.0.0.1:23450 -> 10.0.0.9:50001"
        assert recorded.startswith("the host at 10.0.0.9 has mounted the volume with the kernel module")
        await peer.close()
        await wait_all_tasks_blocked()
        assert world.log.lines[2:] == ["server closing 127.0.0.1:23450 -> 10.0.0.9:50001"]


async def test_a_node_of_another_volume_gets_einval_and_is_disconnected(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = world.connect(1, fsid=FSID + 1)
        await peer.send_greeting()
        frame = await peer.frame()
        assert frame is not None
        assert (frame.header.error, frame.header.data_len, frame.header.seq) == (NetError.EINVAL, 0, 1)
        assert await peer.is_closed()
        assert not world.clients.clients
        assert not world.door.greeted_connections, "only clients may stop counting as silent connections"


async def test_w12_a_connection_that_never_greets_is_dropped_without_side_effects(autojump_clock: MockClock) -> None:
    async with serving() as world:
        silent = world.connect(1)
        before = trio.current_time()
        assert await silent.is_closed()
        assert 4 < trio.current_time() - before < 6
        await trio.sleep(100)
        assert world.fences.pending() == ()
        assert not world.ended.is_set()


async def test_anything_before_a_greeting_closes_the_connection(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = world.connect(1)
        await peer.stream.send_all(Frame(Header(1, 0, 1, 0, Command.STATFS), b"").build())
        assert await peer.is_closed()
        assert world.count("net_recv_invalid_message") == 1


async def test_a_new_connection_of_a_node_closes_the_old_one(autojump_clock: MockClock) -> None:
    async with serving() as world:
        older = await world.mounted(1)
        newer = await world.back(older)
        assert await older.is_closed()
        assert (await newer.call(Command.STATFS)).payload == FREE.build()
        await trio.sleep(RECONNECT_TIMEOUT + 5)
        assert world.fences.pending() == ()


async def test_a_lost_first_greeting_response_does_not_get_the_node_fenced(autojump_clock: MockClock) -> None:
    """The original keeps both connections, and fences the mount because of the older one (spec 03 §3.5)."""
    async with serving() as world:
        first = world.connect(1)
        await first.send_greeting()
        await first.close()
        second = await world.back(first)
        await trio.sleep(RECONNECT_TIMEOUT + 5)
        assert world.fences.pending() == ()
        assert (await second.call(Command.STATFS)).error is NetError.NONE


# -- requests ----------------------------------------------------------------------------------------------------------


async def test_statfs(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        response = await peer.call(Command.STATFS)
        assert Statfs.parse(response.payload) == FREE


# spec 03 §11, vector M2: the roots of a new volume
NEW_ROOTS = bytes.fromhex("0200000000000000 0100000000000000 0100000000000000") + bytes(48)


async def test_roots(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        response = await peer.call(Command.GET_ROOTS)
        assert (response.error, response.payload) == (NetError.NONE, NEW_ROOTS)
        # the response of the original to a wrong length (spec 03 §4)
        response = await peer.call(Command.GET_ROOTS, b"x")
        assert (response.error, response.payload) == (NetError.NONE, bytes(72))


async def test_one_read_answers_all_requests_before_it(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        for _ in range(20):
            await peer.ask(Command.STATFS)
        for _ in range(20):
            response = await peer.answer()
            assert response is not None
            assert response.payload == FREE.build()
        assert world.statfs_reads <= 2


async def test_statfs_of_a_volume_that_cannot_be_read(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        world.statfs_error = ScoutfsError("/dev/meta: reading: Input/output error", 5)
        response = await peer.call(Command.STATFS)
        assert (response.error, response.payload) == (NetError.EIO, b"")
        assert world.log.errors == ["statfs failed: /dev/meta: reading: Input/output error"]
        world.statfs_error = None
        assert (await peer.call(Command.STATFS)).error is NetError.NONE


_LENGTHS = [
    (Command.ALLOC_INODES, b""),
    (Command.GET_LOG_TREES, b"x"),
    (Command.COMMIT_LOG_TREES, bytes(471)),
    (Command.GET_LAST_SEQ, b"x"),
    (Command.SRCH_GET_COMPACT, b"x"),
    (Command.SRCH_COMMIT_COMPACT, bytes(583)),
    (Command.GET_VOLOPT, b"x"),
    (Command.SET_VOLOPT, bytes(519)),
    (Command.CLEAR_VOLOPT, bytes(521)),
    (Command.RESIZE_DEVICES, b""),
    (Command.STATFS, b"x"),
    (Command.OPEN_INO_MAP, bytes(15)),
]


@pytest.mark.parametrize(("command", "payload"), _LENGTHS)
async def test_a_wrong_length_is_answered_with_einval(
    command: Command, payload: bytes, autojump_clock: MockClock
) -> None:
    # spec 03 §4, "bad len"
    async with serving() as world:
        peer = await world.mounted(1)
        response = await peer.call(command, payload)
        assert (response.error, response.payload) == (NetError.EINVAL, b"")


_BREAKING = [
    (Command.LOCK_RECOVER, b""),
    (Command.FAREWELL, b"x"),
    (Command.LOCK, bytes(47)),
    (Command.GET_LOG_MERGE, b"x"),
    (Command.COMMIT_LOG_MERGE, bytes(207)),
]


@pytest.mark.parametrize(("command", "payload"), _BREAKING)
async def test_invalid_requests_close_the_connection(
    command: Command, payload: bytes, autojump_clock: MockClock
) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        await peer.ask(command, payload)
        assert await peer.is_closed()


async def test_a_repeated_failure_is_logged_once(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    original, damaged = requests.allocate_inodes, True

    def allocate(volume: ServerVolume, count: int) -> bytes:
        if damaged:
            raise StaleBlockError("btree block 7: crc is 1, expected 2")
        return original(volume, count)

    monkeypatch.setattr(requests, "allocate_inodes", allocate)
    payload = NetCount.build({"count": 1})
    async with serving() as world:
        peer = await world.mounted(1)
        for _ in range(10):
            assert (await peer.call(Command.ALLOC_INODES, payload)).error is NetError.EIO
        assert len(world.log.errors) == 1
        damaged = False
        assert (await peer.call(Command.ALLOC_INODES, payload)).error is NetError.NONE
        damaged = True
        await peer.call(Command.ALLOC_INODES, payload)
        assert len(world.log.errors) == 2


async def test_a_request_is_answered_on_the_next_connection(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        await peer.ask(Command.STATFS)
        await peer.close()
        again = await world.back(peer)
        response = await again.answer()
        assert response is not None
        assert response.payload == FREE.build()
        await trio.sleep(1)
        assert world.statfs_reads == 1, "the repeated request is a duplicate"
        assert world.count("net_recv_dropped_duplicate") == 1


# -- farewell ----------------------------------------------------------------------------------------------------------


async def test_a_member_leaves_and_its_connection_ends_without_fencing(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peers = [await world.mounted(rid) for rid in (1, 2, 3)]
        response = await peers[0].call(Command.FAREWELL)
        assert (response.error, response.payload) == (NetError.NONE, b"")
        await peers[0].close()
        await trio.sleep(RECONNECT_TIMEOUT + 5)
        assert world.fences.pending() == ()
        assert sorted(world.clients.clients) == [2, 3]


async def test_the_last_members_are_answered_together(autojump_clock: MockClock) -> None:
    async with serving() as world:
        first, second = await world.mounted(1), await world.mounted(2)
        await first.ask(Command.FAREWELL)
        with trio.move_on_after(60) as scope:
            await first.answer()
        assert scope.cancelled_caught, "held back"
        await second.ask(Command.FAREWELL)
        assert (await first.answer()) is not None
        assert (await second.answer()) is not None


async def test_a_lost_farewell_response_is_sent_again(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peers = [await world.mounted(rid) for rid in (1, 2, 3)]
        await peers[0].ask(Command.FAREWELL)
        await wait_all_tasks_blocked()  # answered, but never read
        assert 1 not in world.clients.clients
        await peers[0].close()
        again = await world.back(peers[0], FAREWELL)
        assert (await again.answer()) is not None


async def test_a_farewell_waits_across_a_reconnect(autojump_clock: MockClock) -> None:
    async with serving() as world:
        first, second = await world.mounted(1), await world.mounted(2)
        await first.ask(Command.FAREWELL)
        await first.close()
        again = await world.back(first, FAREWELL)
        await second.ask(Command.FAREWELL)
        assert (await again.answer()) is not None


async def test_a_node_that_is_being_fenced_may_still_leave(autojump_clock: MockClock) -> None:
    """For example, the network fails while the last members wait for each other to leave."""
    async with serving() as world:
        peers = [await world.mounted(rid) for rid in (1, 2, 3)]
        for _ in range(5):
            await peers[0].call(Command.STATFS)
        await peers[0].close()
        await trio.sleep(RECONNECT_TIMEOUT + 1)
        assert [view.rid for view in world.fences.pending()] == [1]
        again = await world.back(peers[0], FAREWELL)
        await again.ask(Command.FAREWELL)
        with trio.fail_after(1):
            answer = await again.answer()
        assert answer is not None
        assert answer.command is Command.FAREWELL
        await again.close()
        await trio.sleep(REQUEST_TIMEOUT + 1)
        assert not world.ended.is_set(), "there must be no fence request left"


@pytest.mark.parametrize("how", ["farewell", "fenced"])
async def test_a_failed_reclaim_does_not_block_other_nodes(
    how: str, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A block that the reclaim has to change is damaged; the next server would fail at it too."""
    original, damaged = requests.reclaim, [2]

    def reclaim(volume: ServerVolume, rid: int) -> bool:
        if rid in damaged:
            raise StaleBlockError("btree block 7: crc is 1, expected 2")
        return original(volume, rid)

    monkeypatch.setattr(requests, "reclaim", reclaim)
    async with serving() as world:
        peers = [await world.mounted(rid) for rid in (1, 2, 3, 4)]
        if how == "fenced":
            world.fences.start(2, "10.0.0.9", "client_recovery")
            world.fences.mark_fenced(2)
        else:
            await peers[1].ask(Command.FAREWELL)
        await trio.sleep(5 * RECLAIM_RETRY_INTERVAL)
        (line,) = [line for line in world.log.errors if "cannot be reclaimed" in line]
        assert "node 0000000000000002" in line
        assert "btree block 7: crc is 1, expected 2" in line
        assert (await peers[0].call(Command.ALLOC_INODES, NetCount.build({"count": 1}))).error is NetError.NONE
        assert (await peers[0].call(Command.FAREWELL)).error is NetError.NONE
        assert 2 in [mount.rid for mount in await world.volume.change(recorded_nodes)]
        damaged.clear()
        await trio.sleep(2 * RECLAIM_RETRY_INTERVAL)
        assert [mount.rid for mount in await world.volume.change(recorded_nodes)] == [3, 4]
        if how == "farewell":
            assert (await peers[1].answer()) is not None


async def test_the_last_members_do_not_wait_for_fenced_nodes(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peers = [await world.mounted(rid) for rid in (1, 2, 3)]
        await peers[2].close()
        await peers[0].ask(Command.FAREWELL)
        await peers[1].ask(Command.FAREWELL)
        assert (await peers[0].answer()) is not None
        with trio.move_on_after(RECONNECT_TIMEOUT + 1) as scope:
            await peers[1].answer()
        assert scope.cancelled_caught
        world.fences.mark_fenced(3)
        assert (await peers[1].answer()) is not None


async def test_after_a_failover_the_other_members_get_time_to_reconnect(autojump_clock: MockClock) -> None:
    async with serving(expected={1: 0, 2: 1, 3: 2}) as world:
        first = await world.mounted(1, term=TERM - 1)
        assert world.log.lines[-1] == "waiting for 2 clients to recover"
        second = await world.mounted(2, term=TERM - 1)
        await first.ask(Command.FAREWELL)
        await second.ask(Command.FAREWELL)
        with trio.move_on_after(20) as scope:
            await first.answer()
        assert scope.cancelled_caught
        assert (await first.answer()) is not None
        assert (await second.answer()) is not None
        assert 29 < trio.current_time() - world.clients.started < 31
        assert world.log.has("recovery timeout expired for members 0000000000000003 in slot 2")


async def test_a_server_does_not_wait_for_a_member_that_has_left(autojump_clock: MockClock) -> None:
    """The mount had left the previous server, but its quorum block still showed it running when this server started."""
    async with serving(expected={1: 0, 2: 1, 3: 2}) as world:
        first = await world.mounted(1, term=TERM - 1)
        second = await world.mounted(2, term=TERM - 1)
        await first.ask(Command.FAREWELL)
        await second.ask(Command.FAREWELL)
        world.running = None  # the quorum blocks cannot be read
        await trio.sleep(5)
        assert world.clients.awaited(trio.current_time()) == {3: 2}
        world.running = {1: 0, 2: 1, 4: 2}  # slot 2 has another mount now
        assert (await first.answer()) is not None
        assert (await second.answer()) is not None
        assert trio.current_time() - world.clients.started < 7


async def test_all_clients_recovered(autojump_clock: MockClock) -> None:
    async with serving(expected={1: 0, 2: 1}) as world:
        await world.mounted(1, term=TERM - 1)
        await world.mounted(2, term=TERM - 1)
        assert world.log.lines[-1] == "all clients recovered"


# -- losing clients ----------------------------------------------------------------------------------------------------


async def test_a_client_that_does_not_reconnect_in_20_seconds_is_fenced_and_reclaimed(
    autojump_clock: MockClock,
) -> None:
    async with serving() as world:
        peer = await world.mounted(0x1234)
        await peer.close()
        await trio.sleep(RECONNECT_TIMEOUT - 0.1)
        assert world.fences.pending() == ()
        await trio.sleep(0.2)
        (view,) = world.fences.pending()
        assert (view.rid, view.address, view.reason) == (0x1234, "10.0.0.9", "client_reconnect")
        assert world.log.has("client 10.0.0.9:50001 reconnect timed out, fencing rid 0000000000001234")
        late = world.connect(0x1234, session=peer.session)
        await late.send_greeting()
        assert await late.is_closed()
        world.fences.mark_fenced(0x1234)
        await wait_all_tasks_blocked()
        assert world.log.has("successfully reclaimed resources for fenced rid 0000000000001234")
        assert not world.clients.clients
        assert world.fences.pending() == ()


async def test_a_client_that_is_known_to_be_dead_is_fenced_immediately(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving() as world:
        dead, silent = await world.mounted(0x1234), await world.mounted(0x5678)

        async def is_dead(rid: int) -> bool:
            await trio.lowlevel.checkpoint()
            return rid == dead.rid

        monkeypatch.setattr(world.fences, "is_dead", is_dead)
        await dead.close()
        await silent.close()
        await trio.sleep(1)
        assert [view.rid for view in world.fences.pending()] == [dead.rid]
        world.fences.mark_fenced(dead.rid)
        await trio.sleep(LENGTH)
        assert list(world.clients.clients) == [silent.rid]


async def test_proof_of_death_frees_the_locks_of_a_node_that_seems_connected(autojump_clock: MockClock) -> None:
    """After a reboot, the connection of the earlier mount ends only with the next packet."""
    wanted = LockMessage(Key(16, 1024).sort_bytes, LockMode.NULL, LockMode.WRITE).build()
    async with serving() as world:
        dead, new = await world.mounted(0x1234), await world.mounted(0x5678)
        assert (await dead.call(Command.LOCK, wanted)).error == 0
        begun = trio.current_time()
        assert (await new.call(Command.PROVE_DEAD, new.rid.to_bytes(8, "little"))).error == NetError.EINVAL
        assert (await new.call(Command.PROVE_DEAD, dead.rid.to_bytes(8, "little"))).error == 0
        assert (await new.call(Command.LOCK, wanted)).error == 0
        await wait_all_tasks_blocked()
        assert trio.current_time() == begun
        assert list(world.clients.clients) == [new.rid]
        assert not world.log.has("left to the fence daemon")


async def test_a_node_that_does_not_release_a_lock_is_logged(autojump_clock: MockClock) -> None:
    """Its connection lasts as long as its host runs, and waiting mounts know only the name of the lock."""
    key = Key(16, 1024).sort_bytes
    async with serving() as world:
        hangs, waits = await world.mounted(0x1234), await world.mounted(0x5678)
        wanted = LockMessage(key, LockMode.NULL, LockMode.WRITE).build()
        assert (await hangs.call(Command.LOCK, wanted)).error == 0
        await waits.ask(Command.LOCK, wanted)
        await trio.sleep(REVOKE_WARNING - 1)
        assert not world.log.has("is not releasing a lock")
        await trio.sleep(2)
        address = world.clients.clients[hangs.rid].address
        text = f"node 0000000000001234 at {address} is not releasing a lock that other nodes need"
        await trio.sleep(100)
        assert [line for line in world.log.lines if "lock" in line] == [
            f"{text}: it may be waiting for another host; 'scoutfs status' shows whose I/O is stalled"
        ]


@pytest.mark.parametrize("steps", range(5))
async def test_a_node_that_dies_during_its_greeting_is_fenced_and_reclaimed(
    steps: int, autojump_clock: MockClock
) -> None:
    async with serving() as world:
        peer = world.connect(0x1234)
        await peer.send_greeting()
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        await peer.close()
        await trio.sleep(RECONNECT_TIMEOUT + 1)
        recorded = await world.volume.change(recorded_nodes)
        assert [view.rid for view in world.fences.pending()] == [mount.rid for mount in recorded]
        if recorded:
            world.fences.mark_fenced(0x1234)
            await wait_all_tasks_blocked()
        assert await world.volume.change(recorded_nodes) == []


async def test_a_node_above_the_limit_is_not_recorded(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scoutfs.server.clients.CLIENTS_MAX", 1)
    async with serving() as world:
        await world.mounted(1)
        late = world.connect(2)
        await late.send_greeting()
        assert await late.is_closed()
        await wait_all_tasks_blocked()
        assert [mount.rid for mount in await world.volume.change(recorded_nodes)] == [1]


async def test_a_client_that_reconnects_in_time_is_not_fenced(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        for _ in range(3):
            await peer.close()
            await trio.sleep(RECONNECT_TIMEOUT - 1)
            peer = await world.back(peer)
        await trio.sleep(RECONNECT_TIMEOUT + 5)
        assert world.fences.pending() == ()


async def test_a_fence_that_fails_is_requested_again(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        await peer.close()
        await trio.sleep(RECONNECT_TIMEOUT + 1)
        world.fences.mark_error(1)
        await trio.sleep(FENCE_RETRY_INTERVAL)
        assert [(view.rid, view.reason, view.error) for view in world.fences.pending()] == [
            (1, "client_reconnect", False)
        ]
        assert list(world.clients.clients) == [1]
        assert not world.ended.is_set()


async def test_the_connection_of_a_fenced_node_is_closed(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        world.fences.start(1, "10.0.0.9", "client_recovery")
        world.fences.mark_fenced(1)
        assert await peer.is_closed()


# -- stopping ----------------------------------------------------------------------------------------------------------


async def test_a_stopping_server_sends_the_last_responses(autojump_clock: MockClock) -> None:
    async with serving() as world:
        first, second = await world.mounted(1), await world.mounted(2)
        await first.ask(Command.FAREWELL)
        await second.ask(Command.FAREWELL)
        await wait_all_tasks_blocked()
        world.stopped.set()
        assert (await first.answer()) is not None
        assert (await second.answer()) is not None
        await first.close()
        await second.close()
        await world.ended.wait()
        assert world.failure is None
        assert world.log.has("server closing")


async def test_a_stopping_server_sends_queued_messages(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        session = world.clients.clients[1].session
        assert session is not None
        session.request(Command.LOCK_RECOVER, bytes(32))
        world.stopped.set()
        frame = await peer.frame()
        assert frame is not None
        assert frame.header.command is Command.LOCK_RECOVER
        assert await peer.is_closed()


async def test_a_stopping_server_does_not_wait_for_unresponsive_clients(autojump_clock: MockClock) -> None:
    async with serving() as world:
        await world.mounted(1)
        before = trio.current_time()
        world.stopped.set()
        await world.ended.wait()
        assert trio.current_time() - before < 3
        assert world.fences.pending() == ()
