"""Parameters of a simulated cluster."""

from dataclasses import dataclass
from typing import NamedTuple

from scoutfs.format.block import QUORUM_MAX_SLOTS


class ServerRules(NamedTuple):
    """The ways in which our server differs from the kernel module's.  With all of them off, the two behave alike.

    They configure only the simulated server.  `tests/mutants/rules.toml` has a row for each rule in the real one.
    """

    yield_to_later_leader: bool = True
    """Stop if a quorum block shows a leader with a higher term.  Checked at startup and after fencing (remedy W2)."""
    fence_error_is_failure: bool = True
    """Abort the server's startup if a fence request fails (remedy W3)."""
    await_stop: bool = True
    """Before fencing a leader that may still be alive, give it time to record STOP."""
    yield_to_rival: bool = True
    """Stop if another slot was elected in the same term (spec 07 §5)."""
    check_version_before_fencing: bool = True
    """Before fencing a previous leader, read the superblock, and stop if the slots changed since the election."""
    check_version: bool = True
    """After all fencing, read the superblock, and stop if the slots changed since the election (spec 07 §4, R1)."""


STRICT_SERVER_RULES = ServerRules()
KERNEL_MODULE_SERVER_RULES = ServerRules(*(False for _ in ServerRules._fields))


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """The parameters of a simulated cluster.  Times are in seconds.

    originals: slots whose nodes run the model of the kernel module
    clock_drift: maximum relative error of a host's clock
    forger: a rogue program sends messages from the port of every slot that is not mounted
    evicts: servers fence silent members, as if other nodes were always waiting for their locks
    writers: number of nodes without a slot, which write constantly; None if members leave without a farewell
    spares: number of additional slots that may be added; None if the slots never change
    leases: servers grant leases
    rejoins: fenced members rejoin automatically; they wait to be reclaimed only if `writers` is set
    varies: each node has its own, changing heartbeat timeout, and some run a version that records no doubts
    """

    members: int = 3
    slots: tuple[int, ...] = ()
    heartbeat_timeout: float = 10.0
    network_delay: tuple[float, float] = (0.00005, 0.0005)
    fence_time: tuple[float, float] = (0.05, 3.0)
    clock_drift: float = 0.0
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
        """The slots that are configured at the start, in ascending order."""
        return tuple(sorted(self.slots)) or tuple(range(self.members))

    @property
    def possible(self) -> tuple[int, ...]:
        """All slots that may ever be used: the initial ones, followed by the spares."""
        present = self.present
        unused = [nr for nr in range(QUORUM_MAX_SLOTS) if nr not in present]
        return (*present, *unused[: self.spares or 0])
