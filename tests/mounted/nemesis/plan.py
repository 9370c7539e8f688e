"""The faults of a run, which depend only on its seed.  Pure."""

import itertools
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import StrEnum

from scoutfs.tools.cluster.storage import StorageFault

MEMBERS, HOSTS = 3, 4
"""At first, the last host has no quorum slot."""
LEADER, ALL, HOLDER, FENCED = "leader", "all", "holder", "fenced"
STEPS = (
    *(f"before {step}" for step in ("end of IO", "invalidation", "wait for reclaim", "pause", "registration")),
    "after registration",
    "before BEGIN",
    "after BEGIN",
)
"""Breakpoints from a fence until the member has its slot again."""
REJOINS = 0.25
"""Share of the rounds that aim at one of these, unless a run has another."""


class Kind(StrEnum):
    """Kind of a fault or of a change of the members.  After the first four, the host mounts again when it ends."""

    POWER_OFF = "power-off"
    REBOOT = "reboot"
    KILL = "kill"
    UNMOUNT = "unmount"
    PAUSE = "pause"
    FREEZE = "freeze"
    CUT = "cut"
    DROP_LARGE = "drop-large"
    FAILS = StorageFault.FAILS.value
    FAILS_WRITES = StorageFault.FAILS_WRITES.value
    READ_ONLY = StorageFault.READ_ONLY.value
    HANGS = StorageFault.HANGS.value
    ADD = "add"
    REMOVE = "remove"
    REPLACE = "replace"
    LEAD = "lead"
    REMOUNT = "remount"


ENDING = (Kind.POWER_OFF, Kind.REBOOT, Kind.KILL, Kind.UNMOUNT)
STORAGE = tuple(Kind(fault.value) for fault in StorageFault)
NETWORK = (Kind.CUT, Kind.DROP_LARGE)
CHANGES = (Kind.ADD, Kind.REMOVE, Kind.REPLACE, Kind.LEAD, Kind.REMOUNT)
_FOR_ALL = (Kind.POWER_OFF, Kind.UNMOUNT, Kind.CUT, *STORAGE)
_FENCING = (Kind.PAUSE, Kind.FREEZE, Kind.CUT, Kind.HANGS)
_DURATIONS = ((0.1, 1.5), (1.5, 6.0), (6.0, 14.0))
"""Seconds: below all timeouts of a run, near those of heartbeats and leases, and near the longest ones."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault from `start` to `end`, in seconds since the begin of its round.

    target: number of a host, `ALL`, `LEADER` for the latest leader, or `HOLDER` for the host that has the lock of the
        load.  A fault of the holder that is alone in its round lasts until another host has taken over.
        `FENCED` is the host of the first fault in a round with a step.
    """

    kind: Kind
    target: int | str
    start: float
    end: float

    def __str__(self) -> str:
        return f"{self.kind} of {self.target}" + f" for {self.end - self.start:.1f} s" * (self.end > self.start)


@dataclass(frozen=True, slots=True)
class Round:
    """Faults, after which the cluster has to recover.

    unfences: a fenced host gets its write access back for a while before its reboot, as by a careless administrator
    step: one of `STEPS`.  The first fault then lasts until its host is fenced, and the second begins at that step.
    """

    number: int
    faults: tuple[Fault, ...]
    unfences: bool
    step: str = ""


def rounds(seed: int | str, kinds: Collection[Kind], first: int = 1, rejoins: float = 0.0) -> Iterator[Round]:
    """Yield rounds without end.  Each depends only on the arguments and its number, so that it can be run alone.

    rejoins: share of the rounds that have a step
    """
    for number in itertools.count(first):
        draw = random.Random(f"{seed} {number} rejoin")
        if draw.random() < rejoins and set(_FENCING) & set(kinds):
            yield _round_with_step(number, draw, kinds)
            continue
        draw = random.Random(f"{seed} {number}")
        faults: list[Fault] = []
        start = 0.0
        for _ in range(draw.choice((1, 2, 2, 3, 3))):
            # an unmount is timed, so it meets no other fault
            possible = [kind for kind in Kind if kind in kinds and not (faults and kind is Kind.UNMOUNT)]
            if not possible:
                break
            kind = draw.choice(possible)
            is_for_all = kind in _FOR_ALL and draw.random() < 0.3
            target = ALL if is_for_all else draw.choice((LEADER, LEADER, *range(HOSTS)))
            duration = 0.0 if kind is Kind.REBOOT else draw.uniform(*draw.choice(_DURATIONS))
            if kind in CHANGES and kind is not Kind.REMOUNT:
                duration = 0.0
            faults.append(Fault(kind, target, start, start + duration))
            # the next one begins during this one, or during the recovery from it
            start += draw.uniform(0.0, 1.0 if kind in CHANGES else min(duration + 2.0, 7.0))
        yield Round(number, tuple(faults), unfences=draw.random() < 0.25)


def _round_with_step(number: int, draw: random.Random, kinds: Collection[Kind]) -> Round:
    step = STEPS[number % len(STEPS)]
    target = draw.choice((LEADER, *range(MEMBERS if "BEGIN" in step else HOSTS)))
    first = Fault(draw.choice([kind for kind in _FENCING if kind in kinds]), target, 0.0, 0.0)
    kind = draw.choice([kind for kind in Kind if kind in kinds and kind not in (Kind.UNMOUNT, *CHANGES)])
    target = draw.choice((FENCED, FENCED, LEADER, LEADER, ALL if kind in _FOR_ALL else FENCED))
    duration = 0.0 if kind is Kind.REBOOT else draw.uniform(*draw.choice(_DURATIONS))
    return Round(number, (first, Fault(kind, target, 0.0, duration)), unfences=False, step=step)
