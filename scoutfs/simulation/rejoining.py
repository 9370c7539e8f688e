"""Fenced members that rejoin by themselves, with the times of real mounts (docs/design.md#rejoining).

* J1: no write of a life reaches the disk after its fence.
* J2: a fenced member has its slot again, without an administrator, after all faults have ended: `Cluster.settle`
  asserts I17, and mounts no host that is rejoining.

The model takes the worst case.  Each fenced life leaves a write on its way, which the devices accept if the host has a
new key by then: they know hosts, not lives.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from scoutfs.client.node_lifecycle import PAUSE_MAX, VOTE_TIMEOUT, next_pause
from scoutfs.format.quorum import SlotAddress
from scoutfs.simulation.invariants import Violation
from scoutfs.simulation.member import SimulatedMember
from scoutfs.simulation.member_view import MemberView
from scoutfs.simulation.world import World

LATE_WRITE = 20.0
"""Maximum seconds for which a write is on its way, if the disk works."""

REJOIN_LIMIT = PAUSE_MAX + VOTE_TIMEOUT + LATE_WRITE
"""Seconds by which J2 extends the time of I17."""

_POLL = 0.2


class RejoinStep(StrEnum):
    """Thing that a mount between two lives waits for."""

    IO = "the end of its I/O"
    RECLAIM = "the leader to reclaim it"
    PAUSE = "the end of its pause"
    DEVICES = "its devices"
    SLOT = "its slot"


@dataclass(slots=True, eq=False)
class RejoiningMount:
    """Mount from its first fence on.

    life: its latest life, whose `paused_until` also applies after its end
    began: start of that life
    fences, pause: see `next_pause`
    """

    life: MemberView
    began: float = 0.0
    fences: int = 0
    pause: float = 0.0
    step: RejoinStep = RejoinStep.IO
    is_writing: bool = False
    has_key: bool = False


class Rejoins:
    """Fenced mounts of one cluster.

    start: starts the member of a slot
    waiting: mounts between two lives, by the address of their slot; one that is removed has ended
    """

    def __init__(self, cluster: World[SimulatedMember], start: Callable[[int], SimulatedMember]) -> None:
        self._cluster, self._start = cluster, start
        self.waiting: dict[SlotAddress | None, RejoiningMount] = {}
        self.rejoined: dict[int, RejoiningMount] = {}
        """By the rid of each later life."""

    def of(self, slot: int) -> RejoiningMount | None:
        """Return the mount between two lives on the host that has a slot."""
        return self.waiting.get(self._cluster.disk.config.slots.get(slot))

    def begin(self, life: MemberView) -> None:
        """Begin the steps after a fence has ended a life."""
        cluster = self._cluster
        mount = self.waiting[life.address] = self.rejoined.get(life.rid) or RejoiningMount(life)
        mount.fences, mount.is_writing, mount.has_key = mount.fences + 1, True, False
        mount.step = RejoinStep.IO
        arrival = cluster.update_time(life.slot) + LATE_WRITE * cluster.random.random() ** 4
        cluster.schedule.at(arrival, self._write_arrives, mount, life)
        self._go_on(mount, self._steps(mount))

    def _write_arrives(self, mount: RejoiningMount, life: MemberView) -> None:
        if mount.has_key:
            raise Violation("J1", self._cluster.now, life.slot, f"a write of the fenced node {life.rid:x} lands")
        mount.is_writing = False

    def _go_on(self, mount: RejoiningMount, steps: Iterator[float]) -> None:
        cluster, life = self._cluster, mount.life
        if self.waiting.get(life.address) is not mount:
            return
        if (time := cluster.now + _POLL if cluster.now < life.paused_until else next(steps, None)) is None:
            del self.waiting[life.address]
        else:
            cluster.schedule.at(time, self._go_on, mount, steps)

    def _steps(self, mount: RejoiningMount) -> Iterator[float]:
        """Yield the times at which the steps of `scoutfs.mount.session.rejoining` go on."""
        cluster, life, slot = self._cluster, mount.life, mount.life.slot
        mount.pause = next_pause(mount.pause, mount.fences, cluster.now - mount.began)
        not_before = cluster.now + mount.pause
        yield from self._wait(mount, RejoinStep.IO, lambda: not mount.is_writing)
        deadline = cluster.now + VOTE_TIMEOUT
        yield from self._wait(
            mount, RejoinStep.RECLAIM, lambda: life.rid not in cluster.recorded_mounts or cluster.now >= deadline
        )
        yield from self._wait(mount, RejoinStep.PAUSE, lambda: cluster.now >= not_before)
        cluster.proofs[slot].add(life.rid)
        mount.has_key = True
        yield from self._wait(mount, RejoinStep.DEVICES, lambda: not cluster.paths[slot].unwritable)
        yield from self._wait(mount, RejoinStep.SLOT, lambda: True)
        if cluster.disk.config.slots.get(slot) == life.address and slot not in cluster.members:
            mount.life, mount.began = self._start(slot), cluster.now
            self.rejoined[mount.life.rid] = mount

    def _wait(self, mount: RejoiningMount, step: RejoinStep, is_done: Callable[[], bool]) -> Iterator[float]:
        """Yield until a step is done; each takes at least one access to the disk."""
        cluster, mount.step = self._cluster, step
        cluster.tell(mount.life, "mount", f"waits for {step}")
        yield cluster.read_time(mount.life.slot)
        while not is_done():
            yield cluster.now + _POLL
