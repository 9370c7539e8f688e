"""The promise that a failed node blocks the others only for a bounded time, as a judge of waiting calls.

The bound is the longest pause in docs/how-to/failed-host.md#what-to-expect, once for each host that has failed.  It
counts from the latest start or end of a fault, and only while a majority of the members is healthy.  Health is
judged from outside: a host without a fault counts as a voter, whether or not its node votes.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

from scoutfs.format.quorum import votes_to_win
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World

EVICTION_MARGIN = 5.0
"""Seconds that sick storage costs beyond the evict timeout: "about 35 s" with the default of 30."""
LEADER_MARGIN = 12.0
"""Seconds that it costs in addition if the host is the leader."""


@dataclass(eq=False)
class Wait:
    """Call in progress.

    since: time from which its delay counts
    is_excused: returns True while the call has a reason of its own to wait
    counts: False if the bound did not apply to it at the latest judgment
    sick: the hosts that have had a fault during the call
    """

    host: Machine
    what: str
    since: float
    is_excused: Callable[[], bool]
    counts: bool = True
    sick: set[Machine] = field(default_factory=set)


class Delays:
    """Judge of the delays in one world.  The evict timeout is in seconds."""

    def __init__(self, world: World, evict_timeout: float) -> None:
        self.bound = evict_timeout + EVICTION_MARGIN + LEADER_MARGIN
        """Seconds for which one failed host may block the others."""
        self.waits: list[Wait] = []
        self._world = world
        self._sick: set[Machine] = set()
        self._failed_at: dict[Machine, float] = {}
        """By host, the latest time at which it or one of its processes died."""

    @contextlib.contextmanager
    def waiting(self, host: Machine, what: str, is_excused: Callable[[], bool] = lambda: False) -> Iterator[None]:
        """Judge the time that the calling process spends in the block."""
        wait = Wait(host, what, self._world.now, is_excused)
        self.waits.append(wait)
        at_exit = self._world.scheduler.current.process.at_exit
        at_exit[wait] = lambda: self.waits.remove(wait)
        try:
            yield
        finally:
            at_exit.pop(wait)()

    def restart(self) -> None:
        """Count all delays from now on, because a fault has begun or ended."""
        for wait in self.waits:
            wait.since = self._world.now

    def failed(self, host: Machine) -> None:
        """Record a crash, from which the cluster has to recover even if the host is back at once."""
        self._failed_at[host] = self._world.now
        self.restart()

    def judge(self, sick: set[Machine], *, is_promised: bool) -> None:
        """Raise AssertionError if a call on a healthy host is overdue.  Call this about twice a second.

        is_promised: False while the guarantee has an exception other than a missing majority
        """
        now = self._world.now
        is_promised = is_promised and self.has_majority_without(sick)
        if sick != self._sick:
            self.restart()
        self._sick = sick
        for wait in self.waits:
            wait.counts = is_promised and wait.host not in sick and not wait.is_excused()
            if not wait.counts:
                wait.since = now
            crashed = {host for host, time in self._failed_at.items() if time > wait.since - self.bound}
            wait.sick |= sick
            failures = max(1, len(wait.sick | crashed))
            assert now - wait.since <= failures * self.bound, (
                f"{wait.what} on {wait.host} has waited since {wait.since:.3f}, although a majority is healthy; "
                f"each of {failures} failed hosts may cost {self.bound:.0f} s"
            )

    def has_majority_without(self, sick: Collection[Machine]) -> bool:
        """Return True if the other hosts have enough slots to elect a leader."""
        addresses = [slot.address for slot in self._world.volume().quorum_config.slots.values()]
        members = [host for host in self._world.hosts if host.address in addresses]
        if len(members) == 2 and any(host.has_network_fault and _leads(host) for host in members):
            return False  # docs/how-to/two-hosts.md: the leader wins, even if the broken connection is its own
        return sum(host not in sick and _should_vote(host) for host in members) >= votes_to_win(len(addresses))


class TimedCalls:
    """`SystemCalls` whose delays are judged."""

    def __init__(self, calls: SystemCalls, host: Machine, delays: Delays) -> None:
        self.mount = calls.mount
        self._calls = calls
        self._host = host
        self._delays = delays

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any, is_excused: Callable[[], bool] = lambda: False, **keywords: Any) -> Any:
            what = " ".join([name, *(argument for argument in arguments if isinstance(argument, str))])
            with self._delays.waiting(self._host, what, is_excused):
                return getattr(self._calls, name)(*arguments, **keywords)

        return call


def _leads(host: Machine) -> bool:
    return host.can_answer and host.inside.client.has_own_server


def _should_vote(host: Machine) -> bool:
    """Return True if a host has a mount that is not leaving, nor pausing because it was fenced repeatedly."""
    if not host.has_mount or host.command.is_leaving:
        return False
    return host.node is None or "fenced again" not in host.inside.node.steps.rejoining_text
