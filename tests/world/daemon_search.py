"""The search on a volume without reservations, where fence daemons stop hosts, and may let them continue later.

A reservation refuses every write of a fenced node.  Here only the node's own checks keep it from the volume once its
fence is undone.
"""

import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass

import trio

from scoutfs.client.connection.discovery import has_left
from scoutfs.fencing import daemon
from scoutfs.fencing.leases import LENGTH
from scoutfs.fencing.requests import FenceView
from tests.server.module_server import imitate_module
from tests.world.machine import Machine
from tests.world.search import Search
from tests.world.world import World

DAEMON = "scoutfs-fenced"
HOLD_TIME = LENGTH + 1.0
"""Seconds for which a fence lasts at least.  The kernel module does not wait for the lease of a fenced node."""


@dataclass(frozen=True)
class Fence:
    """Stop of a host because of some nodes.  `since` is the time of the latest fence command."""

    rids: frozenset[int]
    since: float


class DaemonSearch(Search):
    """Run in which each host has a fence daemon.

    The fence command either cuts the power or suspends the host, as a hypervisor does.  The administrator resumes a
    suspended host once the node has been reclaimed, and reboots it if the leader was lost before that.
    """

    uses_reservations = False

    def __init__(self, world: World, *, has_lasting_fault: bool = False) -> None:
        super().__init__(world, has_lasting_fault=has_lasting_fault)
        self._power_off_rate = self.random.choice((0.0, 0.0, 0.5))
        self._fences: dict[Machine, Fence] = {}

    def tend_hosts(self) -> None:
        for host in self.hosts:
            if host.is_on and not host.has_process(DAEMON):
                host.new_process(DAEMON).start(self._announce_daemon)
            if host.resumed_at < math.inf:
                self._serve_requests(host)
        requested = {request.rid for host in self.hosts if host not in self._fences for request in _requests(host)}
        for host, fence in list(self._fences.items()):
            if fence.rids & requested or self.world.now < fence.since + HOLD_TIME:
                self._heal_at[host] = math.inf
            else:
                self._end_fence(host)
        super().tend_hosts()

    def _announce_daemon(self) -> None:
        daemon.announce()
        self.world.scheduler.block()

    def _serve_requests(self, host: Machine) -> None:
        """Do the work of the daemon of a host."""
        for request in _requests(host):
            if not (request.fenced or request.error):
                [victim] = (each for each in self.world.hosts if each.address == request.address)
                answer_fence = host.inside.node.participation.member.answer_fence
                self._fence(victim, request.rid)
                with contextlib.suppress(trio.RunFinishedError):
                    host.inside.token.run_sync_soon(answer_fence, request.rid, "fenced")

    def _fence(self, host: Machine, rid: int) -> None:
        host.note(f"fenced because of rid {rid:016x}")
        earlier_rids = self._fences[host].rids if host in self._fences else frozenset()
        self._fences[host] = Fence(earlier_rids | {rid}, self.world.now)
        self._heals_after_fence.pop(host, None)
        if host.node is not None and host.node.rid == rid:
            host.node.was_fenced_by_daemon = True
        if self.random.random() < self._power_off_rate:
            host.power_off()
        elif host.is_on:
            host.freeze()
            host.fail_storage()
        host.adapter.reset()

    def _end_fence(self, host: Machine) -> None:
        fence = self._fences.pop(host)
        if host.is_on and not all(has_left(self.world.volume(), rid) for rid in fence.rids):
            host.power_off()
        self._heal_at[host] = self.world.now


class ModuleSearch(DaemonSearch):
    """Run in which every server has the weaknesses of the kernel module: no leases, and reclaimed nodes may connect.

    It leaves out file locks and the commands that such a leader does not support (docs/how-to/kernel-module.md).
    """

    has_file_locks = False

    def __init__(self, world: World) -> None:
        imitate_module()
        super().__init__(world)

    def are_delays_bounded(self) -> bool:
        """Return False, because the kernel module evicts no node that is connected."""
        return False

    def events(self) -> list[Callable[[Machine], None]]:
        faults = [event for event in super().events() if event.__name__.startswith("fault_")]
        return [*faults, self.admin_unmount, self.admin_repair]


def _requests(host: Machine) -> tuple[FenceView, ...]:
    """Return the fence requests that the node of a host shows."""
    if host.node is None or host.node.is_dead:
        return ()
    member = host.inside.node.participation.member
    return () if member is None else member.fences
