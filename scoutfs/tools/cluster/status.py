"""The status of a throwaway cluster, as text and as JSON."""

import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import Isolated
from scoutfs.tools.cluster.local import LocalCluster
from scoutfs.tools.cluster.network import CUT_OFF
from scoutfs.tools.json_output import json_address, json_name
from scoutfs.tools.quorum.control import control_directory, read_mount
from scoutfs.tools.quorum.live import LiveNode

_ANSWER_TIMEOUT = 5.0


class Condition(StrEnum):
    """The run state of a node's processes."""

    RUNNING = "running"
    PAUSED = "paused"
    ENDED = "ended"
    HANGS = "does not respond"


@dataclass(frozen=True, slots=True)
class MemberState:
    """The state of node `nr` of a throwaway cluster.

    pids: the node's live processes
    view: the state that the node publishes in its control directory; None unless it is running
    faults: the faults of its host, see `SeparateHost.faults`
    """

    nr: int
    condition: Condition
    pids: tuple[int, ...]
    view: LiveNode | None
    faults: tuple[str, ...]

    @property
    def role(self) -> str | None:
        """The node's role in the quorum ("leader", "follower" or "candidate"), or None if it reports none."""
        status = self.view and self.view.status
        return status.role.name.lower() if status else None

    @property
    def term(self) -> int | None:
        """The node's current election term, or None if it reports none."""
        status = self.view and self.view.status
        return status.term if status else None

    @property
    def notes(self) -> tuple[str, ...]:
        """Messages about the node's connection to the server and its blocked operations."""
        return self.view.notes if self.view else ()


def read_state(cluster: LocalCluster) -> list[MemberState]:
    """Return the state of every node, waiting at most 5 s for unresponsive ones.  Raises ScoutfsError."""
    pids = {nr: tuple(process.pid for process in cluster.processes(nr)) for nr in cluster.numbers}
    paused = {nr for nr in cluster.numbers if any(map(_is_stopped, pids[nr]))}
    running = (nr for nr in cluster.numbers if pids[nr] and nr not in paused)
    reads = {nr: Isolated(str(cluster.mount_point(nr)), _read, cluster.mount_point(nr)) for nr in running}
    deadline = time.monotonic() + _ANSWER_TIMEOUT
    members = []
    for nr in cluster.numbers:
        condition = Condition.PAUSED if nr in paused else Condition.ENDED
        view = None
        if nr in reads:
            try:
                view = reads[nr].result(deadline)
                condition = Condition.RUNNING
            except ScoutfsError:
                condition = Condition.HANGS
        faults = tuple(cluster.host(nr).faults()) if cluster.separate else ()
        members.append(MemberState(nr, condition, pids[nr], view, faults))
    return members


def leader_of(members: Sequence[MemberState]) -> int | None:
    """Return the node number of the leader, or None if there is none.

    A former leader that is cut off may still claim the role, so the highest term wins.
    """
    leaders = [(member.term or 0, member.nr) for member in members if member.role == "leader"]
    return max(leaders)[1] if leaders else None


def state_text(cluster: LocalCluster, members: Sequence[MemberState]) -> str:
    """Format the cluster's state as a table with one row per node."""
    rows = [("DIRECTORY", "ADDRESS", "STATE", "TERM", "PIDS", "NOTES")]
    addresses = {host.nr: host.address for host in cluster.separate.hosts} if cluster.separate else {}
    addresses |= {nr: str(address) for nr, (_, address) in cluster.slots().items()}
    for member in members:
        state = member.role if member.condition is Condition.RUNNING and member.role else str(member.condition)
        rows.append(
            (
                str(cluster.mount_point(member.nr)),
                addresses.get(member.nr, "-"),
                ", ".join([state, *member.faults]),
                "-" if member.term is None else str(member.term),
                " ".join(map(str, member.pids)) or "-",
                "; ".join(member.notes),
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows)]
    lines = ["  ".join(f"{cell:{width}}" for cell, width in zip(row, widths)).rstrip() for row in rows]
    lines.append(f"volume: -m {shlex.quote(str(cluster.meta_image))} {shlex.quote(str(cluster.data_image))}")
    return "\n".join(lines) + "\n"


def state_fields(cluster: LocalCluster, members: Sequence[MemberState]) -> dict[str, Any]:
    """Return the cluster's state as a JSON object."""
    found = json_name("directory", str(cluster.directory))
    found |= json_name("meta_device", str(cluster.meta_image)) | json_name("data_device", str(cluster.data_image))
    slots = {nr: {"slot": slot} | json_address(address) for nr, (slot, address) in cluster.slots().items()}
    return found | {
        "separate_hosts": cluster.separate is not None,
        "members": [
            json_name("directory", str(cluster.mount_point(member.nr)))
            | slots.get(member.nr, {"slot": None, "address": None, "port": None})
            | {
                "state": str(member.condition),
                "role": member.role,
                "term": member.term,
                "pids": list(member.pids),
                "is_cut": CUT_OFF in member.faults,
                "faults": list(member.faults),
                "notes": list(member.notes),
            }
            for member in members
        ],
    }


def _read(directory: Path) -> LiveNode:
    return read_mount(control_directory(directory), str(directory))


def _is_stopped(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    except OSError:
        return False
