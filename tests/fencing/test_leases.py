"""Rule of leases in a simulation with drifting clocks, delayed reads and messages, and deposed leaders."""

import heapq
import itertools
import math
from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from scoutfs.fencing import leases
from scoutfs.fencing.leases import DRIFT, GRACE, LENGTH, Grants, lease_end, outlasted
from tests.budget import SEED, budget, soak

DURATION = 40.0


class Host:
    """Clock of a host; `until` is the end of the lease of its mount on that clock."""

    def __init__(self, random: Random) -> None:
        self._rate, self._offset = random.choice((1.0, 1.0 + DRIFT)), random.uniform(0, 1e6)
        self.until = -math.inf

    def shown(self, true: float) -> float:
        return self._offset + self._rate * true

    def true(self, shown: float) -> float:
        return (shown - self._offset) / self._rate


class World:
    """Mounts that ask any server at any time, and servers that fence mounts at any time.

    The fencing of earlier leaders is assumed: once a server serves, no earlier one changes the volume.

    mistake: name of a wrong use of the rule
    """

    def __init__(self, seed: int, mistake: str = "") -> None:
        self._random, self._mistake = Random(seed), mistake
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._now = 0.0
        self._elected = self._serving = 0
        self._servers: dict[int, tuple[Host, Grants, set[int]]] = {}
        self.mounts = [Host(self._random) for _ in range(8)]
        self.reclaimed: dict[int, float] = {}

    def run(self) -> list[int]:
        """Return the mounts whose leases have not ended in time before they were reclaimed."""
        self._elect()
        for rid in range(len(self.mounts)):
            self._ask(rid)
        while self._events and self._now < DURATION:
            self._now, _, event = heapq.heappop(self._events)
            event()
        ends = {rid: self.mounts[rid].true(self.mounts[rid].until) for rid in self.reclaimed}
        return [rid for rid, time in self.reclaimed.items() if ends[rid] > time - GRACE / (1 + DRIFT) + 1e-6]

    def _after(self, seconds: float, event: Callable[..., None], *arguments: object) -> None:
        heapq.heappush(self._events, (self._now + seconds, next(self._numbers), partial(event, *arguments)))

    def _delay(self) -> float:
        return self._random.choice((0.0, 0.0, 0.001, 0.3, 2 * LENGTH)) * self._random.random()

    def _elect(self) -> None:
        self._elected += 1
        self._after(self._delay(), self._serve, self._elected, self._now)
        self._after(self._random.uniform(0, 15), self._elect)

    def _serve(self, term: int, elected: float) -> None:
        if term == self._elected:
            host, self._serving = Host(self._random), term
            since = -math.inf if self._mistake == "no wait for earlier servers" else host.shown(elected)
            self._servers[term] = (
                host,
                Grants(self._random.choice((2.0, LENGTH)), since + outlasted(LENGTH)),
                set(self.reclaimed),
            )
            self._begin_read(term)
            for _ in range(2):
                rid = self._random.randrange(len(self.mounts))
                self._after(self._random.choice((0, 10)) * self._random.random(), self._fence, term, rid)

    def _begin_read(self, term: int) -> None:
        self._after(self._delay(), self._read, term, self._now)

    def _read(self, term: int, began: float) -> None:
        if term == self._elected:
            self._after(self._delay(), self._end_read, term, began)

    def _end_read(self, term: int, began: float) -> None:
        host, grants, _ = self._servers[term]
        grants.confirmed(host.shown(self._now if self._mistake == "authority from the end of a read" else began))
        self._after(self._random.choice((0.05, 0.5)), self._begin_read, term)

    def _ask(self, rid: int) -> None:
        if self._servers:
            self._after(self._delay(), self._grant, self._random.choice(list(self._servers)[-2:]), rid, self._now)
        self._after(self._random.random(), self._ask, rid)

    def _grant(self, term: int, rid: int, sent: float) -> None:
        host, grants, unrecorded = self._servers[term]
        if rid not in unrecorded:
            self._after(self._delay(), self._granted, rid, sent, grants.grant(rid, host.shown(self._now)))

    def _granted(self, rid: int, sent: float, seconds: float) -> None:
        mount = self.mounts[rid]
        end = lease_end(mount.shown(self._now if self._mistake == "lease from the response" else sent), seconds)
        if end > mount.shown(self._now):
            mount.until = max(mount.until, end)

    def _fence(self, term: int, rid: int) -> None:
        host, grants, _ = self._servers[term]
        self._after(max(0.0, host.true(grants.revoke(rid)) - self._now), self._reclaim, term, rid)

    def _reclaim(self, term: int, rid: int) -> None:
        if term == self._serving:
            self.reclaimed.setdefault(rid, self._now)


@pytest.mark.long
@soak
def test_no_node_has_a_lease_when_it_is_reclaimed() -> None:
    reclaimed = leased = 0
    for seed in range(SEED, SEED + budget(100, 50_000)):
        world = World(seed)
        assert world.run() == [], f"seed {seed}"
        reclaimed += len(world.reclaimed)
        leased += sum(world.mounts[rid].until > -math.inf for rid in world.reclaimed)
    assert 100 < leased < reclaimed


@pytest.mark.parametrize(
    "mistake", ["no wait for earlier servers", "authority from the end of a read", "lease from the response"]
)
def test_the_simulation_detects_an_injected_bug(mistake: str) -> None:
    assert any(World(seed, mistake).run() for seed in range(1000))


def test_the_simulation_finds_a_missing_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "outlasted", lambda length: length)
    assert any(World(seed).run() for seed in range(1000))


def test_a_node_caps_its_lease_at_the_maximum_length() -> None:
    assert 10 + LENGTH * 0.98 < lease_end(10, 1e9) <= 10 + LENGTH


def test_both_sides_allow_for_clocks_that_differ_by_one_percent() -> None:
    assert lease_end(0.0, 4.0) * 1.01 <= 4.0 + 1e-9
    assert outlasted(4.0) >= 4.04 + GRACE - 1e-9
