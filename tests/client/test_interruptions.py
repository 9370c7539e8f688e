"""A mount is ended at each step of joining, writing and leaving: the next one writes, and no host is fenced.

A step is a connection, a message in either direction, or the start or end of a commit of the server.
"""

from __future__ import annotations

import itertools
from enum import Enum
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.client.connection import client
from scoutfs.client.connection.discovery import has_left
from scoutfs.client.connection.proofs import Proofs
from scoutfs.client.volume import last_commit
from scoutfs.fencing.registration import LocalFencer, Registration
from scoutfs.network.connection import Connected
from scoutfs.server.fencing import client_recovery
from scoutfs.server.fencing.authority import Authority
from scoutfs.storage.device import DeviceError
from tests.budget import budget, soak
from tests.client.cut_checks import damage
from tests.client.host_storage import contents_of, make, until
from tests.client.memory_cluster import MemoryCluster, MemoryMount, cluster_on, new_images
from tests.memory import MemoryIO

FIRST, NEXT = 0xA000, 0xB000
JOINING = 10
"""Number of steps that `make test` does not skip: they reach beyond the answer to the greeting."""


class Ending(Enum):
    """Way in which the mount ends.  SIGTERM, SIGINT, SIGHUP and umount all make it leave."""

    LEAVES = "leaves"
    GIVES_UP = "leaves while the server is frozen"
    LEAVES_WITH_SERVER = "leaves, and the server ends"
    KILLED = "killed"
    POWER_OFF = "killed with the server"


@pytest.fixture(autouse=True)
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten all pauses, but no timeout after which a mount is fenced.  No mount here outlives its end."""
    monkeypatch.setattr(client, "RETRY_DELAY", 0.005)
    monkeypatch.setattr(client, "WATCH_INTERVAL", 0.05)
    monkeypatch.setattr(client, "PAUSED_WATCH_INTERVAL", 0.01)
    monkeypatch.setattr(last_commit, "LEAVE_INTERVAL", 0.01)
    monkeypatch.setattr(client_recovery, "UNRESPONSIVE_INTERVAL", 0.01)
    monkeypatch.setattr(Authority, "revoke", lambda self, rid: 0.0)


class Steps:
    """Barrier that holds the step `number`, and all later ones, until it is `released`."""

    def __init__(self, number: int) -> None:
        self.reached, self.released = trio.Event(), trio.Event()
        self._left = number

    async def step(self) -> None:
        self._left -= 1
        if self._left < 0:
            self.reached.set()
            await self.released.wait()

    def add(self, cluster: MemoryCluster) -> None:
        """Make steps of the commits of the present server, and of all later connections."""
        dial, commit = cluster.dial, cluster.server.volume._run_in_thread

        async def stepping_dial(*arguments) -> Connected:
            await self.step()
            connected = await dial(*arguments)
            stream = connected.stream
            stream.send_all = partial(self._between, stream.send_all)
            stream.receive_some = partial(self._before, stream.receive_some)
            return connected

        cluster.dial = stepping_dial
        cluster.server.volume._run_in_thread = partial(self._between, commit)

    async def _between(self, function, *arguments):
        await self.step()
        return await self._before(function, *arguments)

    async def _before(self, function, *arguments):
        result = await function(*arguments)
        await self.step()
        return result


class Life:
    """Mount that joins, syncs a file and leaves, with its record on its host as the mount process keeps it."""

    def __init__(self, cluster: MemoryCluster, host: Path) -> None:
        self.mount = MemoryMount(cluster, FIRST, works=False)
        self.registration = Registration.create(fsid=self.mount.volume.fsid, rid=FIRST, directory=host)
        self.working, self.living, self.ended = trio.CancelScope(), trio.CancelScope(), trio.Event()
        self.synced = 0

    async def run(self) -> None:
        files, connection, clean = self.mount.files, self.mount.client, False
        try:
            with self.living:
                with self.working:
                    ino = await make(files, b"first", b"synced")
                    await files.sync()
                    self.synced = ino
                await files.leave(lambda text: None)
                await connection.confirm_end()
                clean = not connection.stays_recorded
        except* DeviceError:
            if not self.living.cancel_called:
                raise
        self.registration.release(clean=clean)
        self.ended.set()


async def interrupt(ending: Ending, number: int, host: Path) -> bool:
    """End a mount at a step, and check the next one; return False if the mount has fewer steps."""
    io, steps = MemoryIO(new_images()), Steps(number)
    is_killed = ending in (Ending.KILLED, Ending.POWER_OFF)
    async with cluster_on(io, deadline=15.0) as cluster, trio.open_nursery() as nursery:
        steps.add(cluster)
        life = Life(cluster, host)
        await cluster.start(life.mount)
        nursery.start_soon(life.run)
        await until(lambda: steps.reached.is_set() or life.ended.is_set())
        was_reached = steps.reached.is_set()
        if is_killed:
            life.living.cancel()
            life.mount.kill()
        life.working.cancel()
        await wait_all_tasks_blocked()
        if ending is Ending.GIVES_UP and not life.mount.client.connected and number:
            await life.ended.wait()
        if ending in (Ending.LEAVES_WITH_SERVER, Ending.POWER_OFF):
            await cluster.kill_server()
            await cluster.serve()
        steps.released.set()
        await life.ended.wait()

        # only its own host can prove the death of a killed mount; one that has left needs no host
        volume = life.mount.volume
        proofs = Proofs(LocalFencer(fsid=volume.fsid, own_rid=NEXT, directory=host), volume) if is_killed else None
        later = await cluster.start(MemoryMount(cluster, NEXT, works=False, proofs=proofs))
        await make(later.files, b"next", b"data")
        await later.files.sync()
        if life.synced:
            assert await contents_of(later.files, life.synced) == b"synced"
        await until(lambda: has_left(volume, FIRST))
        assert not cluster.server.log.has("left to the fence daemon")
        assert later.log.errors == cluster.server.log.errors == []
    assert damage(io.images) == []
    return was_reached


@soak
@pytest.mark.parametrize(
    "ending", budget([Ending.LEAVES_WITH_SERVER], list(Ending)), ids=lambda ending: ending.name.lower()
)
async def test_the_next_node_can_write_after_an_interruption_at_any_step(ending: Ending, tmp_path: Path) -> None:
    for number in itertools.chain(range(JOINING), itertools.count(JOINING, budget(9, 1))):
        try:
            if not await interrupt(ending, number, tmp_path / str(number)):
                break
        except BaseException as error:
            error.add_note(f"the mount {ending.value} at step {number}")
            raise
    assert number > 2 * JOINING


async def test_a_node_killed_before_the_greeting_response_needs_no_proof_of_death() -> None:
    async with cluster_on(MemoryIO(new_images()), deadline=15.0) as cluster:
        steps, commit = Steps(0), cluster.server.volume._run_in_thread
        mount = MemoryMount(cluster, FIRST, works=False)

        async def hold_after_record(*arguments) -> None:
            await commit(*arguments)
            if not has_left(mount.volume, FIRST):
                await steps.step()

        cluster.server.volume._run_in_thread = hold_after_record
        await cluster.start(mount)
        await steps.reached.wait()
        mount.kill()
        await wait_all_tasks_blocked()
        steps.released.set()
        await until(lambda: has_left(mount.volume, FIRST))
        assert not cluster.server.clients.clients
