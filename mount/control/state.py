"""State of a running node, formatted as the contents of the files in `.scoutfs`."""

import os
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from scoutfs.client.node_lifecycle import Lifecycle
from scoutfs.counters import Counters
from scoutfs.keys.current import CurrentKeys
from scoutfs.mount.control.load import ClusterLoad
from scoutfs.mount.control.metrics import NodeMetrics, Requests
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.control.tree import ShownMember
from scoutfs.mount.control.volume_options import LiveVolumeOptions
from scoutfs.mount.fuse.free_space import SpaceNow
from scoutfs.mount.host.daemonize import MountLog
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.storage.volume import Volume
from scoutfs.waits import Waits, waits_text


class ConnectionState(Protocol):
    """State of the client's connection."""

    @property
    def server(self) -> tuple[object, int] | None:
        """Address and term of the server; None without a connection."""


class CountingMember(ShownMember, Protocol):
    """State of the quorum member, including the counters of the member process."""

    @property
    def counters(self) -> Mapping[str, int]: ...


class StartingMember:
    """Stand-in for a member that has not reported yet, so that `quorum/status` answers throughout a rejoin.

    Its term is 0, so that nobody takes it for a member that already follows the leader.
    """

    is_leader = False
    fences = ()
    counters: Mapping[str, int] = frozendict()

    def __init__(self, status: QuorumStatus) -> None:
        self.status = status

    def answer_fence(self, rid: int, answer: str) -> None:
        """Ignore an answer: only a leader has fence requests."""


class ShownParticipation(Protocol):
    """The control directory's view of a node's role in the cluster."""

    @property
    def client(self) -> ConnectionState:
        """Connection to the server."""

    @property
    def member(self) -> CountingMember | None:
        """The node's quorum member, or None if the node has no quorum slot."""

    @property
    def starting_slot(self) -> int | None:
        """See `Membership.starting_slot`."""

    @property
    def volume_options(self) -> LiveVolumeOptions:
        """Options that are stored in the volume."""

    def waiting_text(self) -> str:
        """Return the reason why the cluster is not usable, with the duration; empty if it is usable."""

    def pids(self) -> dict[str, int]:
        """Return {role: PID} for the running child processes of the node."""

    async def refresh_health(self) -> None:
        """Ask the server for the health of the cluster.  Blocks while a connected server does not answer."""

    def metrics(self, fences: dict[str, Any], /) -> dict[str, Any]:
        """Return the cluster-related groups of `.scoutfs/metrics`, including the given `fences`."""


class ShownAccess(Protocol):
    """The control directory's view of a node's file access layer.  See `VolumeAccess`."""

    @property
    def failing(self) -> str: ...
    async def list_locks(self) -> dict[str, Any] | None: ...
    def metrics(self) -> dict[str, Any]: ...


@dataclass(frozen=True, slots=True)
class ShownRequests:
    """Functions that describe the FUSE requests of a node.

    numbers: source of the metrics
    count: returns the number of answered requests of a kind, such as "fsync"
    errors_text: returns a line for each kind of failure
    blocked_text: returns a line for each blocked request
    """

    numbers: Requests
    count: Callable[[str], int]
    errors_text: Callable[[], str]
    blocked_text: Callable[[], str]


class NodeView:
    """Implementation of `ShownNode`.  All texts come from memory, and end with a newline unless they are empty.

    waits: returns the current waits of the node and its member
    own_counters: counters of the mount process
    statfs: returns the free space
    fences: returns the group `fenced` of the metrics
    longest_stall: see `StallMeter.longest`
    control_path: path of the control socket; empty without one
    """

    def __init__(
        self,
        *,
        volume: Volume,
        rid: int,
        options: RunningOptions,
        keys: CurrentKeys,
        lifecycle: Lifecycle,
        participation: ShownParticipation,
        access: ShownAccess,
        requests: ShownRequests,
        load: ClusterLoad,
        waits: Callable[[], Waits],
        own_counters: Counters,
        statfs: Callable[[], Awaitable[SpaceNow]],
        fences: Callable[[], dict[str, Any]],
        longest_stall: Callable[[], float],
        control_path: str,
        log: MountLog,
    ) -> None:
        self.rid = rid
        self.fsid = volume.fsid
        self.fmt_vers = volume.fmt_vers
        self.device = volume.data.major_minor
        self.metadata_path = options.given.metadev_path or volume.metadata_path
        self.options = options
        self.volume_options = participation.volume_options
        self.load = load
        self.log = log
        self.log_text = log.text
        self.list_locks = access.list_locks
        self.errors_text = requests.errors_text
        self.requests_text = requests.blocked_text
        self._keys = keys
        self._lifecycle = lifecycle
        self._participation = participation
        self._access = access
        self._count_requests = requests.count
        self._own_counters = own_counters
        self._fences = fences
        self._longest_stall = longest_stall
        self._waits = waits
        self._control_path = control_path
        metrics = NodeMetrics(statfs, requests.numbers, self.counters, participation.refresh_health, self._groups)
        self.metrics_text = metrics.text
        self.refresh_metrics = metrics.refresh

    @property
    def member(self) -> CountingMember | None:
        """The node's quorum member, or None if the node has no quorum slot."""
        if (slot := self._participation.starting_slot) is None:
            return self._participation.member
        return StartingMember(QuorumStatus(slot, 0, Role.FOLLOWER, vote_for=-1, votes=0, timeout=self.now()))

    @property
    def leaving(self) -> bool:
        """True once the node has begun to leave."""
        return self._lifecycle.is_leaving

    def now(self) -> float:
        """Return the current monotonic time in seconds, from the clock that the member's status uses."""
        return time.monotonic()

    def counters(self) -> Mapping[str, int]:
        """Return each counter as the sum over the mount process and the member process."""
        count = self._count_requests
        counted = self._own_counters.snapshot()
        counted["statfs"] = count("statfs")
        counted["trans_commit_sync_fs"] = count("syncfs")
        counted["trans_commit_fsync"] = count("fsync") + count("fsyncdir")
        if self.member is not None:
            for name, value in self.member.counters.items():
                counted[name] = counted.get(name, 0) + value
        return counted

    def pids_text(self) -> str:
        """Return a line for each running process: `mount PID`, `member PID` and `supervisor PID`."""
        pids = {"mount": os.getpid()} | self._participation.pids()
        return "".join(f"{role} {pid}\n" for role, pid in pids.items())

    def connection_text(self) -> str:
        """Return two lines: `server ADDRESS:PORT` or `server none`, and `term TERM`."""
        address, term = self._participation.client.server or ("none", 0)
        return f"server {address}\nterm {term}\n"

    def outage_text(self) -> str:
        """Return the reason why all requests block or fail, without a newline; empty if the node works."""
        return self._participation.waiting_text() or self._access.failing

    def waiting_text(self) -> str:
        """Return a line with `outage_text` and the long waits; empty if there are neither."""
        text = "; ".join(filter(None, (self.outage_text(), waits_text(self._waits()))))
        return f"{text}\n" if text else ""

    def keys_text(self) -> str:
        """Return a line with the ID of each shared key, the newest first."""
        return "".join(f"{id:016x}\n" for id in self._keys.ring.ids)

    def control_text(self) -> str:
        """Return the path of the control socket; empty if there is none."""
        return f"{self._control_path}\n" if self._control_path else ""

    def _groups(self) -> dict[str, Any]:
        event_loop = {"longest_stall_secs": round(self._longest_stall(), 3)}
        own = {"event_loop": event_loop, "load": self.load.own.group()}
        return self._participation.metrics(self._fences()) | self._access.metrics() | own
