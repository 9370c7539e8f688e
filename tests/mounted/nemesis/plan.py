"""The faults of a run, which depend only on its seed.  Pure."""

from __future__ import annotations

import itertools
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import StrEnum

from scoutfs.tools.cluster.storage import StorageFault

MEMBERS, HOSTS = 3, 4
"""At first, the last host has no quorum slot."""
LEADER, ALL = "leader", "all"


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
_DURATIONS = ((0.1, 1.5), (1.5, 6.0), (6.0, 14.0))
"""Seconds: below all timeouts of a run, near those of heartbeats and leases, and near the longest ones."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault from `start` to `end`, in seconds since the begin of its round.

    target: number of a host, `ALL`, or `LEADER` for the latest leader
    """

    kind: Kind
    target: int | str
    start: float
    end: float

    def __str__(self) -> str:
        return f"{self.kind} of {self.target} for {self.end - self.start:.1f} s"


@dataclass(frozen=True, slots=True)
class Round:
    """Faults, after which the cluster has to recover.

    unfences: a fenced host gets its write access back for a while before its reboot, as by a careless administrator
    """

    number: int
    faults: tuple[Fault, ...]
    unfences: bool


def rounds(seed: int, kinds: Collection[Kind], first: int = 1) -> Iterator[Round]:
    """Yield rounds without end.  Each depends only on the arguments and its number, so that it can be run alone."""
    for number in itertools.count(first):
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
