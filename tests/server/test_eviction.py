"""The decision to fence, in a simulated cluster that knows which hosts really have a fault."""

import math
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from scoutfs.server.fencing.eviction import Absence, Eviction, EvictionRule, Limits, Observation
from tests.budget import SEED, budget, soak

STEP = 0.25
OWN = 1
OWN_FAULTS = ("off", "stopped", "fails")
COMMON_FAULTS = ("storage fails", "storage hangs", "leader is cut off", "leader is paused", "leader drops packets")


@dataclass
class Host:
    """True state of a mount, and what the server has learnt about it."""

    fault: str = ""
    fault_since: float = 0.0
    awaited_since: float | None = None
    stalled_since: float | None = None
    heard: float = 0.0
    progress: float = -math.inf
    parked_since: float | None = None


class Simulation:
    """Mounts with faults of their own, and faults that hit all of them or the leader.

    A mount needs up to 3 s to get over a common fault.  Healthy mounts may keep a lock for any time.
    """

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.limits = Limits(self.random.choice((15.0, 30.0, 90.0)), self.random.choice((2.0, 10.0)))
        self.silence = self.limits.heartbeat_timeout + 1
        self.eviction = Eviction(OWN, 0.0)
        self.hosts = {rid: Host() for rid in range(1, 5)}
        self.common, self.common_seen = "", -math.inf
        self.test_began: float | None = None
        self.tested = -math.inf
        self.outcomes = Counter[str]()

    def run(self, seconds: float) -> None:
        for number in range(int(seconds / STEP)):
            now = number * STEP
            self.change(now)
            if self.common != "leader is paused":
                self.observe(now)
                self.decide(now)

    def happens(self, every: float) -> bool:
        return self.random.random() < STEP / every

    def change(self, now: float) -> None:
        if self.happens(40 if self.common else 150):
            self.common = "" if self.common else self.random.choice(COMMON_FAULTS)
        if self.common:
            self.common_seen = now
        for rid, host in self.hosts.items():
            if self.happens(80 if host.fault else 200):
                faults = OWN_FAULTS[1:] if rid == OWN else OWN_FAULTS
                host.fault, host.fault_since = "" if host.fault else self.random.choice(faults), now
            if host.fault or self.common.startswith("storage"):
                host.stalled_since = now if host.stalled_since is None else host.stalled_since
            elif now > self.common_seen + 3 or self.happens(1):
                host.stalled_since = None
            if host.awaited_since is None:
                host.awaited_since = now if self.happens(40) else None
            elif host.stalled_since is None and self.happens(50):
                host.awaited_since = None

    def observe(self, now: float) -> None:
        for rid, host in self.hosts.items():
            if rid == OWN or (host.fault != "off" and self.common != "leader is cut off"):
                host.parked_since = None
                if now % 1 == 0:
                    host.heard = now
                    is_lost = rid != OWN and self.common == "leader drops packets"
                    if host.fault != "stopped" and host.awaited_since is not None and not is_lost:
                        stalled = now if host.stalled_since is None else host.stalled_since
                        host.progress = max(host.progress, stalled)
            elif host.parked_since is None and now > host.heard + 24:
                host.parked_since = now
        if self.test_began is not None and self.common != "storage hangs":
            self.eviction.test_ended(now, works=self.common != "storage fails")
            self.tested, self.test_began = self.test_began, None

    def decide(self, now: float) -> None:
        states = {
            rid: Observation(
                None if host.parked_since is None else Absence(host.parked_since, 20.0),
                () if host.awaited_since is None else (host.awaited_since,),
                host.heard,
                host.progress,
                is_blocked=None if rid == OWN or host.fault == "off" else self.common == "leader drops packets",
            )
            for rid, host in self.hosts.items()
        }
        # two mounts without faults or locks, so that the leader can always tell its own path from that of another host
        states |= dict.fromkeys((8, 9), Observation(is_blocked=self.common == "leader drops packets"))
        decision = self.eviction.step(now, states, self.limits, may_fence=self.common != "leader is cut off")
        if decision.tests_storage and self.test_began is None and now >= self.tested + 1:
            self.test_began = now
            self.eviction.test_began(now)
        for rid, rule in decision.fence.items():
            self.check_safety(now, rid, rule)
            self.outcomes[rule.value] += 1
            self.hosts[rid] = Host(heard=now)
        if decision.step_down:
            assert now <= self.common_seen + 5 or self.has_had_fault(self.hosts[OWN], now)
            self.outcomes["step down"] += 1
        for rid, host in self.hosts.items():
            if host.fault and host.awaited_since is not None:
                self.check_liveness(now, host, steps_down=rid == OWN and decision.step_down)

    def has_had_fault(self, host: Host, now: float) -> bool:
        """Return True for a host with a fault, or one that has ended too recently for the server to know."""
        return bool(host.fault) or (host.fault_since > 0 and now <= host.fault_since + 5)

    def check_safety(self, now: float, rid: int, rule: EvictionRule) -> None:
        host = self.hosts[rid]
        assert rid != OWN
        assert self.has_had_fault(host, now), f"a healthy mount is fenced at {now}"
        assert rule is EvictionRule.ABSENT or host.awaited_since is not None, "no mount waits"
        if rule is EvictionRule.STALLED:
            assert host.awaited_since is not None
            assert now >= host.awaited_since + self.limits.evict_timeout
        else:
            assert now >= host.heard + self.silence

    def check_liveness(self, now: float, host: Host, *, steps_down: bool) -> None:
        assert host.awaited_since is not None
        since = max(host.fault_since, self.common_seen)
        if host.fault == "off":
            assert now <= max(since + self.silence, host.awaited_since) + 3
        assert steps_down or now <= max(since, host.awaited_since) + self.limits.evict_timeout + 3


@pytest.mark.long
@soak
def test_only_sick_nodes_are_fenced_and_all_of_them_in_time() -> None:
    outcomes = Counter[str]()
    for seed in range(SEED, SEED + budget(20, 3000)):
        simulation = Simulation(seed)
        try:
            simulation.run(1500)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
        outcomes += simulation.outcomes
    assert set(outcomes) == {"absent", "silent", "stalled", "step down"}


def first_outcome(mount: Observation, *, rid: int = 2, fails_until: float = 0.0) -> tuple[float, str]:
    """Return time and kind of the first action for a mount whose state stays the same, with the default limits."""
    eviction = Eviction(OWN, 0.0)
    for number in range(1000):
        now = number * STEP
        decision = eviction.step(now, {rid: mount}, Limits(), may_fence=True)
        if decision.fence or decision.step_down:
            return now, decision.fence[rid].value if decision.fence else "step down"
        if decision.tests_storage:
            eviction.test_began(now)
            eviction.test_ended(now, works=now >= fails_until)
    return math.inf, ""


@pytest.mark.parametrize(
    ("mount", "keywords", "outcome"),
    [
        (Observation(heard=0.0), {}, (math.inf, "")),
        (Observation(waits=["lock"]), {}, (30.0, "stalled")),
        (Observation(waits=["lock"], progress=100.0), {}, (130.0, "stalled")),
        (Observation(waits=["lock"], heard=0.0), {}, (11.0, "silent")),
        (Observation(waits=["recovery"], heard=0.0, is_predecessor=True), {}, (0.5, "silent")),
        (Observation(Absence(0.0, 20.0)), {}, (20.0, "absent")),
        (Observation(waits=["lock"]), {"fails_until": 8.0}, (38.0, "stalled")),
        (Observation(waits=["lock"]), {"fails_until": 100.0}, (11.5, "step down")),
        (Observation(waits=["lock"]), {"rid": OWN}, (10.0, "step down")),
    ],
)
def test_default_times(mount: Observation, keywords: dict, outcome: tuple[float, str]) -> None:
    assert first_outcome(mount, **keywords) == outcome


def test_the_first_pause_restarts_a_timeout_and_later_ones_suspend_it() -> None:
    eviction = Eviction(OWN, 0.0)
    silent = {2: Observation(waits=["lock"], heard=0.0)}
    pauses = (5, 100), (104, 200)
    times = [number * STEP for number in range(1000) if not any(a < number * STEP < b for a, b in pauses)]

    def fences(now: float) -> bool:
        eviction.test_began(now)
        eviction.test_ended(now, works=True)
        return bool(eviction.step(now, silent, Limits(), may_fence=True).fence)

    # Of its 11 s, 4 pass between the pauses, and 2.5 in the second one, as in any gap between steps.
    assert next(filter(fences, times)) == 204.5
