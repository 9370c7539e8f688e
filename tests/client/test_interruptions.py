"""A node is ended at each step of joining, writing and leaving: the next one writes, and no host is fenced.

A step is a connection, a message in either direction, or the start or end of a commit of the server.
"""

import itertools
from collections.abc import Awaitable, Callable
from enum import Enum
from functools import partial
from typing import Any

import pytest
import trio

from scoutfs.client.connection.discovery import has_left
from scoutfs.mount.session.participation import ClusterParticipation
from scoutfs.network.connection import Connected
from tests.budget import SEED, budget, soak
from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulate, simulated

JOINING = 10
"""Number of steps that CI does not skip: they reach beyond the answer to the greeting."""
REACTION = 0.1
"""Seconds in which a node or a server has done all that it can do about a signal or a closed connection."""


class Ending(Enum):
    """Way in which the node ends.  SIGTERM, SIGINT, SIGHUP and umount all make it leave."""

    LEAVES = "leaves"
    GIVES_UP = "leaves while the server is frozen"
    LEAVES_WITH_SERVER = "leaves, and the server ends"
    KILLED = "is killed"
    POWER_OFF = "is killed with the server"


class Barrier:
    """Barrier that holds the step `number`, and all later ones, until `is_released` is set.

    It polls, because the steps belong to the event loops of both a node and a server.
    """

    def __init__(self, number: int) -> None:
        self.is_released = False
        self._left = number

    @property
    def is_reached(self) -> bool:
        return self._left < 0

    async def step(self) -> None:
        self._left -= 1
        while self.is_reached and not self.is_released:
            await trio.sleep(0.05)

    def add(self, leader: Machine, host: Machine) -> None:
        """Make steps of the commits of a leader's present server, and of all later connections of a host."""
        connect = ClusterParticipation._connect

        async def connect_in_steps(*arguments: Any) -> Connected:
            if host.scheduler.current.process.machine is not host:
                return await connect(*arguments)
            await self.step()
            connected = await connect(*arguments)
            stream = connected.stream
            stream.send_all = partial(self._between, stream.send_all)
            stream.receive_some = partial(self._before, stream.receive_some)
            return connected

        ClusterParticipation._connect = connect_in_steps
        commits = leader.server.commits
        commits._run_in_thread = partial(self._between, commits._run_in_thread)

    async def _between(self, function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        await self.step()
        return await self._before(function, *arguments)

    async def _before(self, function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        result = await function(*arguments)
        await self.step()
        return result


class FirstNode:
    """Node that joins, syncs a file and leaves."""

    def __init__(self, host: Machine) -> None:
        self.host = host
        self.has_synced = False
        self.is_leaving = False

    def run_until(self, barrier: Barrier) -> None:
        """Run until the barrier is reached or the node has left."""
        host = self.host

        def reaches(condition: Callable[[], bool], what: str) -> bool:
            host.world.wait_until(lambda: barrier.is_reached or condition(), what)
            return not barrier.is_reached

        command = host.start_mount("wait=120")
        if reaches(lambda: command.is_ready, "the mount"):
            host.start(self._write)
            if reaches(lambda: self.has_synced, "the sync"):
                self.leave()
                reaches(lambda: not host.has_mount, "the unmount")

    def leave(self) -> None:
        if not self.is_leaving:
            self.is_leaving = True
            self.host.start_unmount()

    def await_end(self) -> None:
        self.host.world.wait_until(lambda: not self.host.has_mount, "the end of the node", steps.DEADLINE)

    def _write(self, calls: SystemCalls) -> None:
        calls.write_file("first", b"synced", syncs=True)
        self.has_synced = True


def start_leader(world: World) -> Machine:
    """Start a cluster that cannot fence, and wait until its only member has nothing more to commit."""
    [leader] = steps.start(world, 1, options="", can_fence=False)
    leader.inside.call(leader.inside.files.transactions.wait_open)
    return leader


def interrupt(ending: Ending, number: int, world: World) -> bool:
    """End a node at a step, and check the next one; return False if the node has fewer steps."""
    leader = start_leader(world)
    first = FirstNode(world.add_host())
    barrier = Barrier(number)
    barrier.add(leader, first.host)
    first.run_until(barrier)
    was_reached = barrier.is_reached
    client = first.host.inside.client

    is_killed = ending in (Ending.KILLED, Ending.POWER_OFF)
    if is_killed:
        first.host.kill()
    else:
        first.leave()
    world.sleep(REACTION)
    if ending is Ending.GIVES_UP and not client.connected and number:
        first.await_end()
    if ending in (Ending.LEAVES_WITH_SERVER, Ending.POWER_OFF):
        leader.kill("scoutfs-member")
    barrier.is_released = True
    first.await_end()

    # Only its own host can prove the death of a killed node.  A node that has left needs no proof.
    later = first.host if is_killed else world.add_host()
    later.mount()
    steps.write(later, "next")
    if first.has_synced:
        assert steps.read(later, "first") == b"synced"
    world.wait_until(lambda: has_left(world.volume(), client.rid), "the reclaim", steps.DEADLINE)
    assert not steps.count_in_logs("left to the fence daemon", leader)
    assert later.errors == []
    assert [line for line in leader.errors if "exited unexpectedly (killed by signal 9)" not in line] == []
    world.check()
    return was_reached


@pytest.mark.long
@soak
@pytest.mark.parametrize(
    "ending", budget([Ending.LEAVES_WITH_SERVER], list(Ending)), ids=lambda ending: ending.name.lower()
)
def test_the_next_node_can_write_after_an_interruption_at_any_step(ending: Ending) -> None:
    for number in itertools.chain(range(JOINING), itertools.count(JOINING, budget(9, 1))):
        run = simulate(partial(interrupt, ending, number), SEED)
        assert not run.failure, f"the node {ending.value} at step {number}, {run.report()}"
        if not run.value:
            break
    assert number > 2 * JOINING


@simulated
def test_a_node_killed_before_the_greeting_response_needs_no_proof_of_death(world: World) -> None:
    leader = start_leader(world)
    host = world.add_host()
    barrier = Barrier(0)
    commit = leader.server.commits._run_in_thread

    def is_recorded() -> bool:
        return host.inside is not None and not has_left(world.volume(), host.inside.client.rid)

    async def hold_after_record(*arguments: Any) -> None:
        await commit(*arguments)
        if is_recorded():
            await barrier.step()

    leader.server.commits._run_in_thread = hold_after_record
    host.start_mount()
    world.wait_until(lambda: barrier.is_reached, "the record")
    host.kill()
    world.sleep(REACTION)
    barrier.is_released = True
    world.wait_until(lambda: not is_recorded(), "the removal of the record", steps.DEADLINE)
    assert list(leader.server.service.clients.clients) == [leader.inside.client.rid]
