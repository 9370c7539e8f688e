"""Running service with connections through memory streams."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock, patch

import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH, Grants, outlasted
from scoutfs.fencing.requests import FenceRequests
from scoutfs.format.block import Ref
from scoutfs.format.net import GreetingFlag
from scoutfs.format.quorum import SlotAddress
from scoutfs.metadata.btree import Root
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.shared_trees.group_commit import GroupCommit, OpenTransactions
from scoutfs.metadata.snapshot import Roots
from scoutfs.network.connection import Connected, Connection
from scoutfs.network.framing import Side
from scoutfs.server import dispatch
from scoutfs.server.clients import Clients
from scoutfs.server.fencing.authority import Authority
from scoutfs.server.fencing.client_recovery import Surroundings
from scoutfs.server.fencing.eviction import Limits
from scoutfs.server.membership import MembersHandler
from scoutfs.server.service import Service
from scoutfs.server.trees.mounted_clients import RecordedNode, record, recorded_nodes
from scoutfs.storage.volume import Volume
from tests.network.peer import Peer
from tests.server.fakes import RecordedLog, memory_volume

FSID, TERM = 0x62F572033142D14C, 7
ROOTS = Roots(Root(Ref(2, 1), 1))
FREE = Statfs(bytes(range(16)), 10, 20, 30, 40, 5)
MEMBER, OTHER, FAREWELL = GreetingFlag.QUORUM, GreetingFlag.NONE, GreetingFlag.FAREWELL
ADDRESS = SlotAddress("127.0.0.1", 23450)


async def run_here(function, *arguments, tier=None):
    """Run a function without a thread, whose time would not follow the mock clock."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


class Door:
    """Fake listener that gets its connections from the test."""

    def __init__(self) -> None:
        self._send, self._receive = trio.open_memory_channel[Connection](10)
        self.greeted_connections: list[Connection] = []

    async def serve(self, handle):
        async with trio.open_nursery() as nursery:
            async for connection in self._receive:
                nursery.start_soon(handle, connection)

    def greeted(self, connection):
        self.greeted_connections.append(connection)

    def let_in(self, connection):
        self._send.send_nowait(connection)

    def close(self):
        self._send.close()


class World:
    """Running service with three slots, and its clients."""

    hosts_answer = True
    predecessor: int | None = None
    lease_length = LENGTH
    is_doubted = False

    def __init__(
        self,
        votes_needed: int,
        expected: dict[int, int],
        fsid: int,
        term: int,
        volume: Volume | None = None,
        refused: set[int] | None = None,
    ) -> None:
        self.log, self.counters, self.door = RecordedLog(), Counters(), Door()
        self.fsid = fsid
        self.device_volume = volume or memory_volume()
        transactions = OpenTransactions(self.device_volume)
        self.volume = GroupCommit(transactions, run_here)
        recorded = {mount.rid: mount for mount in recorded_nodes(transactions.current)}
        self.clients = Clients(
            fsid, 2, term, votes_needed, trio.current_time(), expected, refused or set(), recorded=recorded
        )
        self.deposed: ScoutfsError | None = None
        self.authority = Authority(
            self.check_leads, Grants(self.lease_length, trio.current_time() + outlasted(LENGTH)), trio.current_time
        )
        self.stopped = trio.Event()
        self.ended = trio.Event()
        self.failure: ScoutfsError | None = None
        self.statfs_reads = 0
        self.roots_reads = 0
        self.statfs_time = 0.01
        self.statfs_error: ScoutfsError | None = None
        self.ports = 50000
        self.running: dict[int, int] | None = dict(expected)
        self.limits, self.may_fence = Limits(), True
        self.storage_error: ScoutfsError | None = None
        self.storage_hangs = False
        self.fences: FenceRequests
        self.service: Service

    async def run(self, nursery: trio.Nursery) -> None:
        self.fences = FenceRequests(nursery, self.log)
        await self.authority.confirm()
        nursery.start_soon(self.authority.run)
        self.service = Service(
            clients=self.clients,
            listener=self.door,
            fences=self.fences,
            volume=self.volume,
            authority=self.authority,
            membership=Mock(MembersHandler),
            data_size=lambda: self.device_volume.data.size,
            statfs=self.statfs,
            running_members=self.read_running,
            surroundings=Surroundings(
                self.test_storage,
                self.host_answers,
                lambda heard: self.may_fence,
                lambda: self.limits,
                lambda: self.predecessor,
            ),
            log=self.log,
            counters=self.counters,
            changed=lambda: None,
            own_rid=None,
        )
        try:
            await self.service.run(self.stopped)
        except ScoutfsError as error:
            self.failure = error
        self.ended.set()

    async def check_leads(self) -> bool:
        if self.deposed is not None:
            raise self.deposed
        return not self.is_doubted

    async def test_storage(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.storage_hangs:
            await trio.sleep_forever()
        if self.storage_error is not None:
            raise self.storage_error

    async def host_answers(self, address: str) -> bool:
        await trio.lowlevel.checkpoint()
        return self.hosts_answer

    async def read_running(self) -> dict[int, int] | None:
        await trio.lowlevel.checkpoint()
        return self.running

    async def statfs(self) -> Statfs:
        self.statfs_reads += 1
        await trio.sleep(self.statfs_time)
        if self.statfs_error is not None:
            raise self.statfs_error
        return FREE

    def dialled(self) -> Connected:
        """Return the client's end of a new connection."""
        self.ports += 1
        ours, theirs = memory_stream_pair()
        peer = SlotAddress("10.0.0.9", self.ports)
        self.door.let_in(Connection(theirs, Side.SERVER, self.counters, ADDRESS, peer))
        return Connected(ours, peer, ADDRESS)

    def connect(self, rid: int, flags: GreetingFlag = MEMBER, session=None, fsid: int | None = None) -> Peer:
        return Peer(self.dialled().stream, rid, fsid=fsid or self.fsid, flags=flags, session=session)

    async def mounted(self, rid: int, flags: GreetingFlag = MEMBER, term: int = 0) -> Peer:
        if term:
            mount = RecordedNode(rid, bool(flags & MEMBER), ADDRESS)
            await self.volume.change(lambda current: record(current, mount))
        peer = self.connect(rid, flags)
        peer.session.server_term = term
        await peer.greet()
        return peer

    async def back(self, peer: Peer, flags: GreetingFlag = OTHER) -> Peer:
        """Return the next connection of the same mount."""
        again = self.connect(peer.rid, peer.flags, peer.session)
        await again.greet(flags)
        return again

    def count(self, name: str) -> int:
        return self.counters.snapshot()[name]


@asynccontextmanager
async def serving(
    votes_needed: int = 2,
    expected: dict[int, int] | None = None,
    fsid: int = FSID,
    term: int = TERM,
    volume: Volume | None = None,
    refused: set[int] | None = None,
) -> AsyncIterator[World]:
    send_roots = dispatch._send_roots

    def count_and_send(*arguments) -> None:
        world.roots_reads += 1
        send_roots(*arguments)

    with trio.fail_after(1000):
        async with trio.open_nursery() as nursery:
            with patch.object(dispatch, "_send_roots", count_and_send):
                world = World(votes_needed, expected or {}, fsid, term, volume, refused)
                nursery.start_soon(world.run, nursery)
                await wait_all_tasks_blocked()
            yield world
            nursery.cancel_scope.cancel()
