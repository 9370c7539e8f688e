"""The console on which transcript commands run.  It holds the simulated cluster and collects the output."""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.config import ClusterConfig
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember

_SENDS = re.compile(r"((?:\(node \w+\) )?sends \w+ \d+ to )(\d+)")


class CommandError(ScoutfsError):
    """The error for a command that is unknown, or impossible in the current state."""


class _Entry(NamedTuple):
    """One line of output.

    time: virtual time in seconds, or None if the line is not an event
    source: the slot's name, or "" if the line does not belong to a slot
    """

    time: float | None
    source: str
    text: str


class _Beats(NamedTuple):
    """The times and destinations of a repeated heartbeat.  Both dicts serve as ordered sets."""

    times: dict[float, None]
    destinations: dict[str, None]


class Console:
    """A simulated cluster together with the output of the commands that were run on it."""

    def __init__(self) -> None:
        self._cluster: SimulatedCluster | None = None
        self.without: tuple[str, ...] = ()
        self.ended = False
        self._heals = 0
        self._lines: list[_Entry] = []
        self._beats: dict[tuple[int, str], _Beats] = {}
        self._beating: set[tuple[int, str]] = set()

    @property
    def has_cluster(self) -> bool:
        """True if the cluster has been created."""
        return self._cluster is not None

    def violated(self, violation: Violation) -> None:
        """Handle a violated invariant.  Raise it, unless a rule was disabled: then print it and end the transcript."""
        if not self.without:
            raise violation
        self.ended = True
        self.output(str(violation))

    def take_output(self) -> list[str]:
        """Return the lines of output since the previous call, without newlines."""
        self._count_beats()
        lines = [_format(entry) for entry in self._lines]
        self._lines = []
        return lines

    def output(self, text: str) -> None:
        """Add a line of plain text, without a timestamp, to the output."""
        self._count_beats()
        self._lines.append(_Entry(None, "", text))

    # -- interface of the commands -----------------------------------------------------------------------------------

    @property
    def cluster(self) -> SimulatedCluster:
        """The simulated cluster, which the `cluster` command must have created."""
        assert self._cluster is not None
        return self._cluster

    def make(self, config: ClusterConfig, seed: int, without: tuple[str, ...]) -> None:
        """Create the cluster.  `without` names the disabled rules.  Raises CommandError if it already exists."""
        if self._cluster is not None:
            raise CommandError("the cluster already exists")
        self.without = without
        self._cluster = SimulatedCluster(config, seed, self._tell)

    def slots(self, words: Sequence[str]) -> list[int]:
        """Resolve slot numbers, `all`, `leader` and `followers` to a list of slots.  Raises ValueError if empty."""
        cluster = self.cluster
        found: list[int] = []
        names = [name for name in ",".join(words).split(",") if name]
        if not names:
            raise ValueError("no slot")
        for name in names:
            if name == "all":
                found += sorted(cluster.disk.config.slots)
            elif name == "leader":
                found.append(self._leader())
            elif name == "followers":
                leader = self._leader()
                found += [slot for slot in cluster.members if slot != leader]
            elif int(name) in cluster.slots:
                found.append(int(name))
            else:
                raise CommandError(f"there is no slot {name}")
        return found

    def members(self, words: Sequence[str]) -> list[SimulatedMember]:
        """Return the members in the named slots.  Raises CommandError if a slot is not mounted."""
        found = []
        for slot in self.slots(words):
            member = self.cluster.members.get(slot)
            if member is None:
                raise CommandError(f"slot {slot} is not mounted")
            found.append(member)
        return found

    def later(self, seconds: float | None, undo: Callable[[], object]) -> None:
        """Schedule `undo` to end a fault after `seconds`, unless `heal` comes first.  With None, the fault stays."""
        if seconds is None:
            return
        heals = self._heals

        def end(_: None, __: None) -> None:
            if heals == self._heals:
                undo()

        self.cluster.schedule.at(self.cluster.now + seconds, end)

    def healed(self) -> None:
        """Cancel everything scheduled by `later`."""
        self._heals += 1

    # -- helpers -----------------------------------------------------------------------------------------------------

    def _leader(self) -> int:
        leaders = self.cluster.leaders
        if len(leaders) != 1:
            raise CommandError(f"there are {len(leaders)} leaders, not one")
        return leaders[0].slot

    def _tell(self, time: float, slot: int, kind: str, text: str) -> None:
        source = "" if slot < 0 else f"slot {slot}"
        sends = _SENDS.fullmatch(text)
        if sends is None:
            self._lines.append(_Entry(time, source, text))
            return
        start, destination = sends.groups()
        key = (slot, start)
        if kind == "beat" and key in self._beating and not self._continues(time, source, start):
            beats = self._beats.setdefault(key, _Beats({}, {}))
            beats.times[time] = None
            beats.destinations[destination] = None
            return
        self._beating.add(key)
        if self._continues(time, source, start):
            text = f"{self._lines.pop().text}, {destination}"
        self._lines.append(_Entry(time, source, text))

    def _count_beats(self) -> None:
        """Add a summary line for each heartbeat that was repeated since the previous summary."""
        for (slot, start), beats in self._beats.items():
            times = "once" if len(beats.times) == 1 else f"{len(beats.times)} times"
            text = f"{start.replace('sends', 'repeats')}{', '.join(beats.destinations)} {times}"
            self._lines.append(_Entry(None, f"slot {slot}", text))
        self._beats = {}

    def _continues(self, time: float, source: str, start: str) -> bool:
        """Return True if the last line of output reports the same message being sent to another slot."""
        last = self._lines[-1] if self._lines else None
        return last is not None and last.time == time and last.source == source and last.text.startswith(start)


def _format(entry: _Entry) -> str:
    if entry.time is None:
        return f"{'':12}{entry.source:<8}{entry.text}" if entry.source else entry.text
    return f"{entry.time:9.3f} s {entry.source:<8}{entry.text}"
