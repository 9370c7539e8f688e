"""Discovery of the nodes on this host, and reading of their state from their control directories."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from scoutfs.fencing.registration import HostIdentity, NodeRecord
from scoutfs.host.mount_table import MountEntry, metadata_path
from scoutfs.host.paths import mounts_directory
from scoutfs.tools.quorum.control import NAME, optional_text, read_mount, reading
from scoutfs.tools.quorum.live import LiveNode


@dataclass(frozen=True, slots=True)
class Place:
    """A local mount, described only by facts that are available without sending it a request, which might hang.

    control: its control directory
    fsid: the ID of its volume, or None if unknown
    source: the device that was mounted (the data device of a two-device volume), or "" if unknown
    metadata: the path of the metadata device, or "" if unknown
    is_offline: True if the mount is known to read the devices without joining a cluster
    is_named: True if the mount is not in the mount table, and is known only because the command line names it
    """

    directory: str
    control: Path
    fsid: int | None = None
    source: str = ""
    metadata: str = ""
    is_offline: bool = False
    is_named: bool = False

    def shares_volume(self, other: Place) -> bool:
        """Return True if both mounts are known to belong to the same volume."""
        if self.fsid is not None and other.fsid is not None:
            return self.fsid == other.fsid
        return self.source == other.source != ""


@dataclass(frozen=True, slots=True)
class LocalNodeState:
    """The state of a local node.  If it does not respond, only `directory`, `error`, `is_offline`, `is_late` are set.

    is_connected: False if it has no server; always True for the kernel module, which does not publish this
    server: the server's address and port, or "" if unknown
    term: the term of that server
    waiting: a description of what the node is waiting for, or ""
    is_offline: True if it reads the devices without joining a cluster
    metadata: the path of the metadata device
    requests: one line per blocked request; empty if this user may not read them
    metrics: the contents of `.scoutfs/metrics`, or empty if the node has none
    key_ids: the IDs of the node's shared keys
    read_at: when the state was read, in seconds since the epoch
    is_late: True if the only error is a timeout, which can also be caused by a busy host
    """

    directory: str
    error: str = ""
    view: LiveNode | None = None
    is_connected: bool = False
    server: str = ""
    term: int = 0
    waiting: str = ""
    is_offline: bool = False
    metadata: str = ""
    requests: tuple[str, ...] = ()
    metrics: dict[str, Any] = field(default_factory=dict)
    read_at: float = 0.0
    key_ids: tuple[str, ...] = ()
    is_late: bool = False

    @property
    def is_usable(self) -> bool:
        """True if the node has a server and its commits are succeeding."""
        return self.is_connected and not self.waiting

    @property
    def lacks_server(self) -> bool:
        """True if the node is waiting for a server, because it has none or the server is not renewing its lease."""
        return self.waiting.startswith("waiting for a server")

    @property
    def is_served(self) -> bool:
        """True if the node is connected to a responsive server."""
        return self.is_connected and not self.is_offline and not self.lacks_server

    @property
    def cluster(self) -> dict[str, Any]:
        """The `cluster` section of the node's metrics, or an empty dict if it has none."""
        return self.metrics.get("cluster") or {}

    @property
    def last_fence(self) -> dict[str, Any]:
        """Details of this node's most recent fence (time, reason and losses); empty if it was never fenced."""
        return (self.metrics.get("fenced") or {}).get("last") or {}

    @property
    def lock_holders(self) -> list[dict[str, Any]]:
        """`pid` and `command` of each process whose lost file locks keep the node from rejoining."""
        return (self.metrics.get("fenced") or {}).get("lock_holders") or []

    def number(self, group: str, name: str) -> float | None:
        """Return the numeric metric `name` from the section `group`, or None if the node does not publish it."""
        found = (self.metrics.get(group) or {}).get(name)
        return found if isinstance(found, int | float) else None


def places(
    table: Iterable[MountEntry],
    records: Iterable[NodeRecord],
    kernel_controls: Mapping[str, Path],
    options: Mapping[str, str],
) -> list[Place]:
    """Return the ScoutFS mounts in a mount table, sorted by directory, omitting bind mounts of subdirectories.

    records: this host's registrations of its nodes
    kernel_controls: the kernel module's control directories, by the "MAJOR:MINOR" of their data devices
    options: recorded mount options by directory, which supply the devices of mounts that are not registered here
    """
    known = {record.mount_point: record for record in records}
    found = {}
    for entry in table:
        if entry.root != "/":
            continue
        if entry.type == "scoutfs" and entry.device in kernel_controls:
            metadata = metadata_path(entry.options)
            found[entry.target] = Place(entry.target, kernel_controls[entry.device], None, entry.source, metadata)
        elif entry.is_scoutfs:
            record = known.get(entry.target)
            recorded = options.get(entry.target, "")
            if record is None or entry.source not in record.devices:
                # The mount is not registered here, or the record is left over from an earlier mount of another volume.
                fsid = None
                metadata = metadata_path(recorded)
            else:
                fsid = record.fsid
                metadata = record.devices[0]
            found[entry.target] = Place(
                entry.target,
                Path(entry.target, NAME),
                fsid,
                entry.source,
                metadata,
                is_offline="norecovery" in recorded.split(","),
            )
    return [place for _, place in sorted(found.items())]


def registered() -> list[NodeRecord]:
    """Return the nodes registered on this host since it booted, oldest first, skipping unreadable records."""
    boot_id = HostIdentity.current().boot_id
    found = []
    with contextlib.suppress(OSError):
        for path in mounts_directory().iterdir():
            with contextlib.suppress(OSError, ValueError):
                record = NodeRecord.parse(path.read_bytes())
                if record.host.boot_id == boot_id:
                    found.append((path.stat().st_mtime_ns, record))
    return [record for _, record in sorted(found, key=lambda each: each[0])]


def read_state(control: Path, directory: str) -> LocalNodeState:
    """Read the full state that a node publishes in its control directory.  May block.  Raises ControlError."""
    view = read_mount(control, directory)
    with reading(control) as opened:
        return _state(opened, directory, view)


def read_quorum_state(control: Path, directory: str) -> LocalNodeState:
    """Read only a node's election state and the path of its metadata device.  May block.  Raises ControlError."""
    view = read_mount(control, directory)
    with reading(control) as opened:
        return LocalNodeState(directory, view=view, metadata=_metadata_device(opened))


def _metadata_device(control: Path) -> str:
    try:
        return os.fsdecode((control / "mount_options" / "metadev_path").read_bytes()).strip()
    except FileNotFoundError:
        return ""  # the options disappear early during an unmount


def _state(control: Path, directory: str, view: LiveNode) -> LocalNodeState:
    server, _, term = optional_text(control / "connection").partition("\n")
    requests = ""
    with contextlib.suppress(PermissionError):
        requests = optional_text(control / "requests")
    metrics = {}
    with contextlib.suppress(ValueError):
        metrics = json.loads(optional_text(control / "metrics") or "{}")
    return LocalNodeState(
        directory,
        view=view,
        is_connected=server != "server none",
        server=server.removeprefix("server ").removeprefix("none"),
        term=int(term.removeprefix("term ").strip() or 0),
        waiting=optional_text(control / "waiting").strip(),
        is_offline="norecovery" in optional_text(control / "options").strip().split(","),
        metadata=_metadata_device(control),
        requests=tuple(requests.splitlines()),
        metrics=metrics if isinstance(metrics, dict) else {},
        read_at=time.time(),
        key_ids=tuple(optional_text(control / "key_ids").split()),
    )
