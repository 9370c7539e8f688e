"""Parameters of a simulated cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.quorum.actions import STRICT_RULES, Rules


class ServerRules(NamedTuple):
    """Deviations of the server from the original; with all of them off it behaves like the original."""

    yield_to_later_leader: bool = True
    """Stop when a block shows a leader of a greater term, at the start and after fencing (remedy W2)."""
    fence_error_is_failure: bool = True
    """A failed fence request ends the start (remedy W3)."""
    await_stop: bool = True
    """Give a leader that may be alive time to record STOP before it is fenced."""
    yield_to_rival: bool = True
    """Stop when another slot was elected in the same term (spec 07 §5)."""
    check_version_before_fencing: bool = True
    """Read the super block if the blocks name a previous leader; stop if the slots have changed since the election."""
    check_version: bool = True
    """The same once more after all fencing (rule R1 of spec 07 §4)."""


STRICT_SERVER_RULES = ServerRules()
ORIGINAL_SERVER_RULES = ServerRules(*(False for _ in ServerRules._fields))


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """Parameters of a cluster; times are in seconds.

    originals: slots whose mounts follow the rules of the original
    clock_drift: maximum relative error of a host's clock
    forger: True if a program uses the port of each slot that is not mounted, and sends messages in its name
    evicts: True if servers fence silent members, as if other mounts always waited for their locks
    writers: number of mounts without a slot, which write all the time; None if members leave without a farewell
    spares: number of further slots that may be added; None if the slots never change
    leases: True if servers grant leases
    rejoins: True if a fenced member rejoins by itself; it waits to be reclaimed only if `writers` is set
    varies: True if each mount has its own heartbeat timeout, which changes, and some are of a version without doubts
    """

    members: int = 3
    slots: tuple[int, ...] = ()
    heartbeat_timeout: float = 10.0
    network_delay: tuple[float, float] = (0.00005, 0.0005)
    fence_time: tuple[float, float] = (0.05, 3.0)
    clock_drift: float = 0.0
    rules: Rules = STRICT_RULES
    server_rules: ServerRules = STRICT_SERVER_RULES
    originals: frozenset[int] = frozenset()
    forger: bool = False
    evicts: bool = False
    writers: int | None = None
    spares: int | None = None
    leases: bool = False
    rejoins: bool = False
    varies: bool = False

    @property
    def present(self) -> tuple[int, ...]:
        """Slots that are present at the start, ascending."""
        return tuple(sorted(self.slots)) or tuple(range(self.members))

    @property
    def possible(self) -> tuple[int, ...]:
        """Present slots, then the spare ones."""
        return (*self.present, *[nr for nr in range(QUORUM_MAX_SLOTS) if nr not in self.present][: self.spares or 0])
