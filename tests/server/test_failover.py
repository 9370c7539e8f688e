"""Failover: recovery of clients and locks, and fencing of mounts that do not return (spec 03 §9)."""

import trio
from trio.testing import MockClock

from scoutfs.fencing.leases import LENGTH
from scoutfs.fencing.requests import FenceReason
from scoutfs.format.keys import Key
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command, NetError
from scoutfs.format.payloads import LockMode, NetInodeAlloc, OpenInoMap, OpenInoMapArgs
from scoutfs.locks.messages import LockMessage, build_recovered
from scoutfs.network.listener import GREETING_TIMEOUT
from scoutfs.network.session import UNACKNOWLEDGED_MAX
from scoutfs.server.clients import RECOVERY_TIME
from scoutfs.server.fencing.client_recovery import RECONNECT_TIMEOUT
from scoutfs.server.trees.mounted_clients import recorded_nodes
from tests.network.peer import Peer
from tests.server.fakes import memory_volume, record_mount
from tests.server.world import FAREWELL, MEMBER, OTHER, TERM, World, serving

KEY = Key(16, 1024).sort_bytes


def rids(world: World) -> list[int]:
    return [mount.rid for mount in recorded_nodes(world.volume._transactions.current)]


async def request_of_server(peer: Peer, command: Command):
    """Return the next request of the server."""
    while not peer.requests:
        frame = await peer.frame()
        assert frame is not None
        received = peer.session.receive(frame)
        assert received is not None
        peer.requests.append(received)  # type: ignore[arg-type]
    request = peer.requests.pop(0)
    assert request.command is command
    return request


async def recover(peer: Peer, *locks: LockMessage) -> None:
    """Report the locks of the mount to the server."""
    for held in (locks, ()) if locks else ((),):
        request = await request_of_server(peer, Command.LOCK_RECOVER)
        peer.session.respond(request, build_recovered(held))
        await peer.flush()


async def test_a_node_is_recorded_before_the_greeting_reply_and_removed_before_the_farewell_reply(
    autojump_clock: MockClock,
) -> None:
    async with serving() as world:
        peer = await world.mounted(1, OTHER)
        assert rids(world) == [1]
        response = await peer.call(Command.FAREWELL)
        assert (response.error, response.payload, rids(world)) == (0, b"", [])


async def test_a_node_that_does_not_reconnect_is_fenced_and_reclaimed(autojump_clock: MockClock) -> None:
    volume = memory_volume()
    async with serving(volume=volume) as world:
        # a volume of 128 MiB has no room for a second mount that is no member
        one, two = await world.mounted(1, OTHER), await world.mounted(2)
        for peer in (one, two):
            trees = LogTrees.parse((await peer.call(Command.GET_LOG_TREES)).payload)
            assert trees.data_avail.total_len > 0
    session = one.session
    async with serving(volume=volume, term=TERM + 1) as world:
        started = trio.current_time()
        peer = world.connect(1, OTHER, session)
        assert await peer.greet()
        await recover(peer)
        await peer.ask(Command.GET_LOG_TREES)
        await peer.ask(Command.LOCK, LockMessage(KEY, LockMode.NULL, LockMode.READ).build())
        await trio.sleep(RECOVERY_TIME - 2)
        assert world.fences.pending() == ()
        await trio.sleep(3)
        (view,) = world.fences.pending()
        assert (view.rid, view.reason) == (2, FenceReason.CLIENT_RECOVERY)
        world.fences.mark_fenced(2)
        answers = [await peer.answer(), await peer.answer()]
        assert trio.current_time() - started < RECOVERY_TIME + 3
        assert {answer.command for answer in answers if answer} == {Command.GET_LOG_TREES, Command.LOCK}
        while rids(world) != [1]:
            await trio.sleep(0.1)
        assert world.log.has("successfully reclaimed resources for fenced rid 0000000000000002")
        late = world.connect(2, OTHER, two.session)
        await late.send_greeting()
        assert await late.is_closed()


async def test_a_node_that_an_earlier_server_had_fenced_is_not_awaited(autojump_clock: MockClock) -> None:
    """The earlier server died before it had reclaimed the mount."""
    volume = memory_volume()
    for rid in (1, 2):
        record_mount(volume, rid)
    async with serving(volume=volume, refused={2}) as world:
        peer = world.connect(1)
        peer.session.server_term = TERM - 1
        await peer.greet()
        await recover(peer)
        await peer.ask(Command.LOCK, LockMessage(KEY, LockMode.NULL, LockMode.WRITE).build())
        (view,) = world.fences.pending()
        assert (view.rid, view.reason) == (2, FenceReason.CLIENT_RECOVERY)
        world.fences.mark_fenced(2)
        assert await peer.answer() is not None
        assert LENGTH < trio.current_time() - world.clients.started < LENGTH + 1, "only its lease is awaited"
        assert rids(world) == [1]


async def test_a_node_that_is_being_fenced_may_leave(autojump_clock: MockClock) -> None:
    """Deleted files can only be freed when no missing mount may have them open."""
    volume = memory_volume()
    for rid in (1, 2):
        record_mount(volume, rid, member=False)
    async with serving(volume=volume) as world:
        peer = world.connect(1, OTHER)
        peer.session.server_term = TERM - 1
        await peer.greet()
        await recover(peer)
        await trio.sleep(RECOVERY_TIME + 1)
        assert [view.rid for view in world.fences.pending()] == [2]
        late = world.connect(2, OTHER)
        late.session.server_term = TERM - 1
        await late.greet(FAREWELL)
        assert (await late.call(Command.FAREWELL)).error == 0
        assert world.fences.pending() == ()
        with trio.fail_after(60):
            answer = await peer.call(Command.OPEN_INO_MAP, OpenInoMapArgs.build({"group_nr": 0, "req_id": 0}))
        assert list(OpenInoMap.parse(answer.payload).bits) == [0] * 16


async def test_a_node_that_releases_thousands_of_locks_recovers(autojump_clock: MockClock) -> None:
    """Mounts of the original release one more lock at each use of another one, without waiting for a server."""
    volume = memory_volume()
    record_mount(volume, 1)
    async with serving(volume=volume) as world:
        peer = world.connect(1)
        peer.session.server_term = TERM - 1
        names = [Key(16, 1024 * number).sort_bytes for number in range(UNACKNOWLEDGED_MAX + 1)]
        for name in names:
            peer.session.request(Command.LOCK, LockMessage(name, LockMode.READ, LockMode.NULL).build())
        await peer.greet()
        request = await request_of_server(peer, Command.LOCK_RECOVER)
        peer.session.respond(request, build_recovered(()))
        # messages that were in flight when the locks were granted cannot acknowledge the responses
        peer.session.request(Command.STATFS)
        await peer.flush()
        answers = [await peer.answer() for _ in range(len(names) + 1)]
        given_back = {LockMessage.parse(answer.payload).key for answer in answers if answer.command is Command.LOCK}
        assert given_back == set(names)


async def test_locks_are_recovered_from_nodes_and_their_sequence_numbers_are_not_reused(
    autojump_clock: MockClock,
) -> None:
    volume = memory_volume()
    record_mount(volume, 1)
    record_mount(volume, 2)
    async with serving(volume=volume) as world:
        one, two = world.connect(1), world.connect(2)
        for peer in (one, two):
            peer.session.server_term = TERM - 1
            await peer.greet()
        await two.ask(Command.GET_LOG_TREES)
        await recover(one, LockMessage(KEY, LockMode.WRITE, LockMode.WRITE, 5_000_000))
        await recover(two)
        answer = await two.answer()
        assert answer is not None
        assert LogTrees.parse(answer.payload).get_trans_seq > 5_000_000
        await two.ask(Command.LOCK, LockMessage(KEY, LockMode.NULL, LockMode.WRITE).build())
        request = await request_of_server(one, Command.LOCK)
        asked = LockMessage.parse(request.payload)
        assert (asked.key, asked.old_mode, asked.new_mode) == (KEY, LockMode.WRITE, LockMode.NULL)
        one.session.respond(request, request.payload)
        await one.flush()
        answer = await two.answer()
        assert answer is not None
        grant = LockMessage.parse(answer.payload)
        assert (grant.key, grant.new_mode) == (KEY, LockMode.WRITE)
        assert grant.write_seq > 5_000_000


async def test_a_node_that_is_not_recorded_is_dropped(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = world.connect(1)
        peer.session.server_term = TERM - 1
        await peer.send_greeting()
        assert await peer.is_closed()
        assert world.log.has("is not recorded on the volume")


async def test_a_leaving_node_that_is_not_recorded_gets_its_farewell_response(autojump_clock: MockClock) -> None:
    async with serving() as world:
        other = await world.mounted(2)
        peer = world.connect(1, MEMBER)
        peer.session.server_term = TERM - 1
        await peer.greet(FAREWELL)
        assert (await peer.call(Command.FAREWELL)).error == 0
        assert rids(world) == [2]
        await other.close()


async def test_the_last_members_wait_for_recorded_nodes_during_the_recovery_time(autojump_clock: MockClock) -> None:
    """A longer wait could be endless: after an unmount there is no fence request to answer."""
    volume = memory_volume()
    record_mount(volume, 1)
    record_mount(volume, 9, member=False)
    async with serving(votes_needed=1, volume=volume) as world:
        peer = world.connect(1)
        peer.session.server_term = TERM - 1
        await peer.greet()
        await recover(peer)
        await peer.ask(Command.FAREWELL)
        await trio.sleep(RECOVERY_TIME - 2)
        assert rids(world) == [1, 9]
        assert "recorded nodes" in world.clients.held_back(trio.current_time())[1]
        await trio.sleep(3)
        assert rids(world) == [9], "the next server fences this mount"


async def test_a_farewell_waits_for_the_locks_of_its_node(autojump_clock: MockClock) -> None:
    volume = memory_volume()
    record_mount(volume, 1, member=False)
    async with serving(volume=volume) as world:
        peer = world.connect(1, OTHER)
        peer.session.server_term = TERM - 1
        await peer.greet()
        await peer.ask(Command.FAREWELL)
        await trio.sleep(5)
        assert rids(world) == [1]
        await recover(peer)
        assert await peer.answer() is not None
        assert rids(world) == []


async def test_open_inodes_are_queried_from_all_other_nodes(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peers = [await world.mounted(rid) for rid in (1, 2, 3)]
        await peers[0].ask(Command.OPEN_INO_MAP, OpenInoMapArgs.build({"group_nr": 7, "req_id": 0}))
        for bit, peer in enumerate(peers[1:], 3):
            request = await request_of_server(peer, Command.OPEN_INO_MAP)
            args = OpenInoMapArgs.parse(request.payload)
            assert args.group_nr == 7
            payload = OpenInoMap.build({"args": args, "bits": [1 << bit] + [0] * 15})
            peer.session.respond(request, payload)
            await peer.flush()
        answer = await peers[0].answer()
        assert answer is not None
        found = OpenInoMap.parse(answer.payload)
        assert (found.args.group_nr, list(found.bits)) == (7, [0b11000] + [0] * 15)


async def test_a_single_node_gets_an_empty_open_inode_map(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        answer = await peer.call(Command.OPEN_INO_MAP, OpenInoMapArgs.build({"group_nr": 0, "req_id": 0}))
        assert list(OpenInoMap.parse(answer.payload).bits) == [0] * 16


async def test_inode_numbers_are_allocated_over_the_network(autojump_clock: MockClock) -> None:
    async with serving() as world:
        peer = await world.mounted(1)
        # spec 03 §13, V4 and V5
        answer = await peer.call(Command.ALLOC_INODES, (10240).to_bytes(8, "little"))
        assert NetInodeAlloc.parse(answer.payload) == {"ino": 1024, "nr": 10240}


async def test_a_server_stops_while_more_nodes_leave(autojump_clock: MockClock) -> None:
    async with serving() as world:
        one, two = [await world.mounted(rid, OTHER) for rid in (1, 2)]

        async def slowly(function, *arguments):
            await trio.sleep(1)
            return function(*arguments)

        world.volume._run_in_thread = slowly
        await one.ask(Command.FAREWELL)
        await trio.sleep(0.2)
        world.stopped.set()
        await trio.sleep(0.2)
        await two.ask(Command.FAREWELL)
        assert await one.answer() is not None
        with trio.fail_after(10):
            await world.ended.wait()


async def test_a_stopping_server_with_a_blocked_device_fences_no_nodes(autojump_clock: MockClock) -> None:
    """The device blocks while a mount leaves, and the other mounts move to the next server."""
    async with serving() as world:
        peers = [await world.mounted(rid, OTHER) for rid in (1, 2, 3)]

        async def never(function, *arguments):
            await trio.sleep_forever()

        world.volume._run_in_thread = never
        await peers[0].ask(Command.FAREWELL)
        await peers[1].close()
        await trio.sleep(RECONNECT_TIMEOUT + 1)
        assert [view.rid for view in world.fences.pending()] == [2]
        world.stopped.set()
        await peers[2].close()
        await trio.sleep(RECONNECT_TIMEOUT + 1)
        assert not world.ended.is_set()
        assert world.fences.pending() == ()


async def test_an_internal_error_in_a_change_stops_the_server_with_a_message(autojump_clock: MockClock) -> None:
    async with serving() as world:

        def wrong(volume: object) -> None:
            raise ZeroDivisionError("the test")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.volume.change, wrong)
            await world.ended.wait()
            nursery.cancel_scope.cancel()
        assert "internal error: ZeroDivisionError: the test, in " in str(world.failure)


async def test_nodes_reconnect_to_a_server_with_a_slow_device(autojump_clock: MockClock) -> None:
    """The time of the greeting counts: here the lookup of the record takes longer than the greeting timeout."""
    volume = memory_volume()
    record_mount(volume, 1)
    async with serving(volume=volume) as world:
        run = world.volume._run_in_thread

        async def slowly(function, *arguments):
            await trio.sleep(GREETING_TIMEOUT + 1)
            return await run(function, *arguments)

        world.volume._run_in_thread = slowly
        peer = world.connect(1)
        peer.session.server_term = TERM - 1
        await peer.send_greeting()
        await trio.sleep(GREETING_TIMEOUT)
        assert len(world.door.greeted_connections) == 1, "it does not count as a silent connection"
        frame = await peer.frame()
        assert frame is not None
        assert frame.header.error is NetError.NONE
