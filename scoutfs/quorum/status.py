"""The election agent's status: a snapshot, and its text form in `quorum/status` (spec 02 §9.2)."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Any, NamedTuple

from scoutfs.format.message import Message

_NANOSECONDS = 1_000_000_000

PAGE_SIZE = 4096


class Role(IntEnum):
    """Role of a member in its term."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


class Exchange(NamedTuple):
    """The last message sent to or received from a slot.  `time` is in monotonic seconds."""

    term: int
    type: int
    time: float


class Delay(NamedTuple):
    """One bucket of the heartbeat delay histogram: the count, and the monotonic time of the latest occurrence."""

    occurrences: int
    time: float


@dataclass(frozen=True, slots=True)
class QuorumStatus:
    """An immutable snapshot of an agent's state.  Times are in monotonic seconds.

    vote_for: the slot that we voted for, or -1
    votes: bit mask of the slots that voted for us
    server_event: 0, 2 (ELECT) or 3 (FENCE)
    delays: histogram of late heartbeats, keyed by the delay in whole seconds
    unheard_leader: the slot of a leader that is writing its block but whose heartbeats are not arriving, or -1
    version: the quorum configuration version, or 0 if unknown
    change: a description of the membership change in progress, if any
    """

    slot: int
    term: int
    role: Role
    vote_for: int
    votes: int
    timeout: float
    server_start_term: int = 0
    server_event: int = 0
    last_send: Mapping[int, Exchange] = field(default_factory=dict)
    last_recv: Mapping[int, Exchange] = field(default_factory=dict)
    delays: Mapping[int, Delay] = field(default_factory=dict)
    unheard_leader: int = -1
    version: int = 0
    change: str = ""

    @property
    def is_leader(self) -> bool:
        """True if this member is the leader, as shown in `quorum/is_leader`."""
        return self.role is Role.LEADER

    def shifted(self, seconds: float) -> QuorumStatus:
        """Return the snapshot with `seconds` added to every time, to convert between clocks of the same rate."""
        return replace(
            self,
            timeout=self.timeout + seconds,
            last_send={slot: e._replace(time=e.time + seconds) for slot, e in self.last_send.items()},
            last_recv={slot: e._replace(time=e.time + seconds) for slot, e in self.last_recv.items()},
            delays={late: d._replace(time=d.time + seconds) for late, d in self.delays.items()},
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as JSON values; `from_dict` is the inverse."""
        return {
            "slot": self.slot,
            "term": self.term,
            "role": int(self.role),
            "vote_for": self.vote_for,
            "votes": self.votes,
            "timeout": self.timeout,
            "server_start_term": self.server_start_term,
            "server_event": self.server_event,
            "last_send": [[slot, *exchange] for slot, exchange in self.last_send.items()],
            "last_recv": [[slot, *exchange] for slot, exchange in self.last_recv.items()],
            "delays": [[late, *delay] for late, delay in self.delays.items()],
            "unheard_leader": self.unheard_leader,
            "version": self.version,
            "change": self.change,
        }

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any]) -> QuorumStatus:
        """Rebuild a snapshot from `to_dict` output.  Raises KeyError, TypeError or ValueError for invalid fields."""
        return cls(
            slot=int(fields["slot"]),
            term=int(fields["term"]),
            role=Role(fields["role"]),
            vote_for=int(fields["vote_for"]),
            votes=int(fields["votes"]),
            timeout=float(fields["timeout"]),
            server_start_term=int(fields["server_start_term"]),
            server_event=int(fields["server_event"]),
            last_send={int(slot): Exchange(int(a), int(b), float(c)) for slot, a, b, c in fields["last_send"]},
            last_recv={int(slot): Exchange(int(a), int(b), float(c)) for slot, a, b, c in fields["last_recv"]},
            delays={int(late): Delay(int(count), float(time)) for late, count, time in fields["delays"]},
            unheard_leader=int(fields["unheard_leader"]),
            version=int(fields["version"]),
            change=str(fields["change"]),
        )


def format_status(status: QuorumStatus, now: float) -> str:
    """Return the text of `quorum/status`, at most 4096 bytes, with times relative to `now` (spec 02 §9.2).

    The text is truncated at a line boundary if necessary.
    """
    lines = [
        f"quorum_slot_nr {status.slot}",
        f"term {status.term}",
        f"server_start_term {status.server_start_term}",
        f"server_event {status.server_event}",
        f"role {int(status.role)} ({status.role.name.lower()})",
        f"vote_for {status.vote_for}",
        f"vote_bits 0x{status.votes:x} (count {status.votes.bit_count()})",
        f"timeout_in_secs {_seconds(status.timeout - now)}",
    ]
    if status.version:
        lines.append(f"quorum_config_version {status.version}")
    if status.change:
        lines.append(f"change_in_progress {status.change}")
    for label, exchanges in (("last_send to", status.last_send), ("last_recv from", status.last_recv)):
        lines += [
            f"{label} {slot} term {term} type {type_} secs_since {_seconds(now - time)}"
            for slot, (term, type_, time) in sorted(exchanges.items())
            if term != 0
        ]
    if status.delays:
        lines.append("HB Delay(s)      Count  Secs Since")
        lines += [
            f"{late:11d}  {count:9d}  {_seconds(now - time)}" for late, (count, time) in sorted(status.delays.items())
        ]
    text = ""
    for line in lines:
        if len(text) + len(line) + 1 > PAGE_SIZE:
            break
        text += line + "\n"
    return text


def _seconds(interval: float) -> str:
    """Format an interval as floored seconds plus non-negative nanoseconds, so that -0.4 s is "-1.600000000"."""
    whole, nanoseconds = divmod(round(interval * _NANOSECONDS), _NANOSECONDS)
    return f"{whole}.{nanoseconds:09d}"


BUCKETS = 60

LOGGED_DELAY = 3
"""Shortest heartbeat delay, in seconds, that is logged when it sets a new maximum."""


class HeartbeatDelays:
    """Histogram of the seconds between consecutive heartbeats."""

    def __init__(self) -> None:
        self._delays: dict[int, Delay] = {}
        self._previous: float | None = None

    def iteration(self, beat: bool, now: float) -> int | None:
        """Record one iteration of the agent.  Return the delay in seconds if it is a new maximum worth logging.

        beat: True if a heartbeat was sent or received; a delay is measured only between two consecutive such iterations
        """
        previous = self._previous
        self._previous = now if beat else None
        if not beat or previous is None:
            return None
        late = int((now - previous) * 1000) // 1000
        if not 0 < late < BUCKETS:
            return None
        longest = max(self._delays, default=0)
        known = self._delays.get(late)
        self._delays[late] = Delay(known.occurrences + 1 if known else 1, now)
        return late if late > longest and late >= LOGGED_DELAY else None

    def clear(self) -> None:
        """Reset the histogram."""
        self._delays.clear()
        self._previous = None

    def snapshot(self) -> Mapping[int, Delay]:
        """Return a copy of the histogram, keyed by the delay in whole seconds."""
        return dict(self._delays)


class Exchanges:
    """The last message to and from each slot, and the heartbeat delays, as shown in the status."""

    def __init__(self) -> None:
        self.last_send: dict[int, Exchange] = {}
        self.last_recv: dict[int, Exchange] = {}
        self.delays = HeartbeatDelays()

    def sent(self, slot: int, message: Message, now: float) -> None:
        """Record an attempt to send `message` to `slot`."""
        if message.term:
            self.last_send[slot] = Exchange(message.term, message.type, now)

    def received(self, message: Message, now: float) -> None:
        """Record `message` as the latest one received from its sender."""
        if message.term:
            self.last_recv[message.sender] = Exchange(message.term, message.type, now)
