"""Server and clients of a volume in memory, in one event loop and without sockets."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from scoutfs.client.background.worker import Background
from scoutfs.client.connection.client import Client
from scoutfs.client.connection.proofs import Proofs
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.counters import Counters
from scoutfs.format.quorum import Event, SlotAddress
from scoutfs.metadata.btree import Root
from scoutfs.metadata.free_space import Statfs, count_free
from scoutfs.metadata.snapshot import Roots
from scoutfs.network.connection import Connected
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.volume import Volume
from tests.memory import MemoryIO
from tests.memory_volume import new_images, snapshot  # noqa: F401
from tests.server.fakes import RecordedLog
from tests.server.world import World

LEADER = 0xFFFF
"""rid of the mount that leads."""


class MemoryServer(World):
    """Server of the volume."""

    def __init__(self, volume: Volume, term: int) -> None:
        run_in_thread = trio.to_thread.run_sync  # a commit may wait for what its mount writes
        super().__init__(1, {}, volume.fsid, term, volume, own_rid=LEADER, run_in_thread=run_in_thread)
        self.clients.fmt_vers = self.volume.stable.fmt_vers
        self.is_confirmed = partial(is_confirmed, volume.meta, volume.fsid, volume.quorum_config)

    async def statfs(self) -> Statfs:
        return await self.volume.change(lambda current: count_free(self.volume.reader, current.stable))

    async def roots(self) -> Roots:
        raw = self.volume.stable.raw
        return Roots(*(Root.of(raw[name]) for name in Roots._fields))


class MemoryMount:
    """Client of the volume; `works` is False for one without background work."""

    def __init__(
        self,
        cluster: MemoryCluster,
        rid: int,
        *,
        works: bool = True,
        io: MemoryIO | None = None,
        proofs: Proofs | None = None,
    ) -> None:
        self.rid, self.log = rid, RecordedLog()
        self.volume = Volume.open("data", "meta", io=io or cluster.io)
        self.client = Client(
            self.volume,
            rid,
            member=False,
            keepalive_ms=24000,
            log=self.log,
            counters=Counters(),
            dial=cluster.dial,
            proofs=proofs,
        )
        self.files = VolumeClient(self.volume, self.client, self.log)
        self.background = Background(self.files, self.log)
        self._works, self._life = works, trio.CancelScope()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until killed."""
        with self._life:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.files.serve)
                await nursery.start(self.client.run)
                if self._works:
                    nursery.start_soon(self.background.run)
                task_status.started()

    def kill(self) -> None:
        """Kill the mount, whatever it is doing."""
        self._life.cancel()


class MemoryCluster:
    """Cluster with the volume on `io`; `serve` changes the server."""

    def __init__(self, io: MemoryIO) -> None:
        self.io = io
        self.server: MemoryServer
        self.mounts: list[MemoryMount] = []
        self._nursery: trio.Nursery

    async def dial(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        """Connect to the current server.  Raises OSError."""
        if self.server.ended.is_set():
            raise ConnectionRefusedError(111, "Connection refused")
        return self.server.dialled()

    async def serve(self) -> None:
        """Replace the server by another one."""
        volume = Volume.open("data", "meta", io=self.io)
        term = 1 + volume.read_quorum_block(0).event(Event.ELECT).term
        for event in (Event.BEGIN, Event.TERM, Event.ELECT, Event.FENCE):
            block = volume.read_quorum_block(0)
            volume.write_quorum_block(block.updated(event, LEADER, term, 0))
        self.server = MemoryServer(volume, term)
        self._nursery.start_soon(self.server.run, self._nursery)
        await trio.lowlevel.checkpoint()

    async def kill_server(self) -> None:
        """End the server in the middle of any work except a commit in progress."""
        while not hasattr(self.server, "service") or not hasattr(self.server.service, "_nursery"):
            await trio.sleep(0)
        self.server.service._nursery.cancel_scope.cancel()
        await self.server.ended.wait()

    async def mount(self, rid: int, *, works: bool = True, io: MemoryIO | None = None) -> MemoryMount:
        """Return a new running mount; `io` is its view of the devices, by default that of the server."""
        return await self.start(MemoryMount(self, rid, works=works, io=io))

    async def start(self, mount: MemoryMount) -> MemoryMount:
        """Run a mount, and return it."""
        self.mounts.append(mount)
        await self._nursery.start(mount.run)
        return mount

    def errors(self) -> list[str]:
        """Return the logged errors."""
        return [text for mount in self.mounts for text in mount.log.errors]


@asynccontextmanager
async def cluster_on(io: MemoryIO, deadline: float = 200.0) -> AsyncIterator[MemoryCluster]:
    """Run a cluster with a server on a volume."""
    cluster = MemoryCluster(io)
    with trio.fail_after(deadline):
        async with trio.open_nursery() as nursery:
            cluster._nursery = nursery
            await cluster.serve()
            yield cluster
            nursery.cancel_scope.cancel()
