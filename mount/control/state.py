"""State of a running mount, as texts for its control directory."""

from __future__ import annotations

import os
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from scoutfs.counters import Counters
from scoutfs.keys.current import CurrentKeys
from scoutfs.mount.control.health import ClusterHealth
from scoutfs.mount.control.tree import RunningOptions, ShownMember
from scoutfs.mount.control.volume_options import LiveVolumeOptions
from scoutfs.mount.host.daemonize import MountLog
from scoutfs.storage.volume import Volume


class ConnectionState(Protocol):
    """State of the client's connection.

    server: address and term, None without a connection
    waiting_since: monotonic seconds, None with a connection
    waiting_for: the reason for the missing connection
    lease_text: the reason if the mount has ended for good, or has a connection and its lease has run out
    """

    @property
    def server(self) -> tuple[object, int] | None: ...
    @property
    def waiting_since(self) -> float | None: ...
    @property
    def waiting_for(self) -> str: ...
    @property
    def lease_text(self) -> str: ...


class MemberProcess(ShownMember, Protocol):
    """State of the member process, beyond its quorum status."""

    @property
    def slot(self) -> int | None: ...
    @property
    def pid(self) -> int: ...
    @property
    def supervisor(self) -> int: ...
    @property
    def alive(self) -> bool: ...
    @property
    def left(self) -> str | None: ...
    @property
    def counters(self) -> Mapping[str, int]: ...


class Metrics(Protocol):
    """Numbers for monitoring, see `scoutfs.mount.control.metrics`."""

    def text(self) -> str: ...
    async def refresh(self) -> None: ...


@dataclass
class NodeView:
    """State of a mount as texts, all from memory.

    handle: None for a mount without a cluster
    leaving: set when the mount begins to leave
    rejoining: end of `waiting_text` after a fence, with the step that the mount is in
    failing_text: returns the reason if commits fail
    request_count: returns the number of answered FUSE requests of a kind
    list_locks: returns the file locks of all mounts; None if those of this mount are local
    """

    volume: Volume
    rid: int
    options: RunningOptions
    connection: ConnectionState
    handle: MemberProcess | None
    own_counters: Counters
    log: MountLog
    volume_options: LiveVolumeOptions
    control_path: str
    errors_text: Callable[[], str] = str
    requests_text: Callable[[], str] = str
    failing_text: Callable[[], str] = str
    request_count: Callable[[str], int] = lambda name: 0
    list_locks: Callable[[], Awaitable[dict[str, Any]]] | None = None
    metrics: Metrics | None = None
    health: ClusterHealth | None = None
    keys: CurrentKeys = field(default_factory=CurrentKeys)
    leaving: bool = False
    rejoining: str = ""

    @property
    def member(self) -> MemberProcess | None:
        """The member, while the mount has a quorum slot."""
        return None if self.handle is None or self.handle.slot is None else self.handle

    @property
    def device(self) -> tuple[int, int]:
        """Major and minor number of the data device."""
        return self.volume.data.major_minor

    @property
    def fmt_vers(self) -> int:
        """Format version of the volume."""
        return self.volume.fmt_vers

    @property
    def fsid(self) -> int:
        """Id of the volume."""
        return self.volume.fsid

    @property
    def metadata_path(self) -> str:
        """Path of the metadata device, or of the only device."""
        return self.options.given.metadev_path or self.volume.metadata_path

    def now(self) -> float:
        """Return the time on the clock of the member's status, in monotonic seconds."""
        return time.monotonic()

    def counters(self) -> Mapping[str, int]:
        """Return the sums of the counters of this process and of the member."""
        counted, count = self.own_counters.snapshot(), self.request_count
        counted["statfs"], counted["trans_commit_sync_fs"] = count("statfs"), count("syncfs")
        counted["trans_commit_fsync"] = count("fsync") + count("fsyncdir")
        if self.member is not None:
            for name, value in self.member.counters.items():
                counted[name] = counted.get(name, 0) + value
        return counted

    def pids(self) -> dict[str, int]:
        """Return the running processes of the mount by their roles."""
        pids, member = {"mount": os.getpid()}, self.handle
        if member is not None:
            pids |= {"member": member.pid if member.alive else 0, "supervisor": member.supervisor}
        return {role: pid for role, pid in pids.items() if pid}

    def pids_text(self) -> str:
        """Return a line for each process: `mount PID`, for a member `member PID`, and `supervisor PID`."""
        return "".join(f"{role} {pid}\n" for role, pid in self.pids().items())

    def connection_text(self) -> str:
        """Return two lines: `server ADDRESS:PORT` or `server none`, and `term TERM`."""
        server = self.connection.server
        return "server none\nterm 0\n" if server is None else f"server {server[0]}\nterm {server[1]}\n"

    def waiting_text(self) -> str:
        """Return one line with the missing resource, the duration, and the reason if it is known.

        Empty if nothing is missing.
        """
        if paused := self.connection.lease_text:
            return f"{paused}{self.rejoining}\n"
        since = self.connection.waiting_since
        if since is None:
            failing = self.failing_text()
            return failing and f"{failing}\n"
        reasons = [reason for reason in (self.connection.waiting_for, self._role()) if reason]
        return f"waiting for a server for {max(0.0, self.now() - since):.1f} s: {'; '.join(reasons)}\n"

    def keys_text(self) -> str:
        """Return a line with the ID of each shared key, the newest first."""
        return "".join(f"{id:016x}\n" for id in self.keys.ring.ids)

    def log_text(self) -> str:
        """Return the latest lines of the log."""
        return self.log.text()

    def control_text(self) -> str:
        """Return the path of the control socket, empty if there is none."""
        return f"{self.control_path}\n" if self.control_path else ""

    def metrics_text(self) -> str:
        """Return the numbers for monitoring as one line of JSON; empty before the mount serves."""
        return "" if self.metrics is None else self.metrics.text()

    async def refresh_metrics(self) -> None:
        """Refresh the free space among these numbers, which takes a second at most."""
        if self.metrics is not None:
            await self.metrics.refresh()

    def _role(self) -> str:
        """Return the member's view of the election; empty if the mount is not a member."""
        if self.member is None:
            return ""
        if not self.member.alive:
            return f"the member process of this node is gone ({self.member.left})"
        status = self.member.status
        if status is None:
            return ""
        role = f"this member is {status.role.name.lower()} in term {status.term}"
        if status.unheard_leader >= 0:
            return f"the leader in slot {status.unheard_leader} is alive, but unreachable: check the network"
        if status.votes:
            votes_needed = self.volume.quorum_config.votes_needed
            return f"{role} with {status.votes.bit_count()} of {votes_needed} votes needed"
        return role
