"""State of the mounts of this host, from their control directories."""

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
    """A mount, as far as it is known without a request to it.

    control: its control directory
    fsid: volume, None if it is unknown
    source: device that was mounted, empty if it is unknown: the data device of a volume on two devices
    metadata: path of the metadata device, empty if it is unknown
    is_offline: True for a mount that is known to read the devices without a cluster
    is_named: True for a mount that is not in the mount table, and is known only because the command line names it
    """

    directory: str
    control: Path
    fsid: int | None = None
    source: str = ""
    metadata: str = ""
    is_offline: bool = False
    is_named: bool = False

    def shares_volume(self, other: Place) -> bool:
        """Return True if both mounts are known to be of the same volume."""
        if self.fsid is not None and other.fsid is not None:
            return self.fsid == other.fsid
        return self.source == other.source != ""


@dataclass(frozen=True, slots=True)
class LocalNodeState:
    """State of a mount; only `directory`, `error`, `is_offline` and `is_late` are set if it does not answer.

    is_connected: False without a server; True for kernel mounts, which do not publish this
    server: address and port of the server, empty if it is unknown
    term: term of that server
    waiting: what the mount waits for
    is_offline: True for a mount that reads the devices without a cluster
    metadata: path of the metadata device
    requests: lines about blocked requests, empty if this user may not read them
    metrics: contents of `.scoutfs/metrics`, empty for mounts that have none
    key_ids: shared keys of the mount
    read_at: time at which they were read, in seconds since 1970
    is_late: True if the only error is a timeout, which a busy host causes too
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
        """True if the mount has a server, and its commits succeed."""
        return self.is_connected and not self.waiting

    @property
    def lacks_server(self) -> bool:
        """True if the mount waits for a server: it has none, or one that does not renew its lease."""
        return self.waiting.startswith("waiting for a server")

    @property
    def is_served(self) -> bool:
        """True if the mount has a server that answers."""
        return self.is_connected and not self.is_offline and not self.lacks_server

    @property
    def cluster(self) -> dict[str, Any]:
        """Group `cluster` of the metrics, empty if the mount does not have it."""
        return self.metrics.get("cluster") or {}

    @property
    def last_fence(self) -> dict[str, Any]:
        """Time, reason and losses of the last fence of the mount itself, empty if there was none."""
        return (self.metrics.get("fenced") or {}).get("last") or {}

    @property
    def lock_holders(self) -> list[dict[str, Any]]:
        """`pid` and `command` of each process whose lost file locks keep the node from rejoining."""
        return (self.metrics.get("fenced") or {}).get("lock_holders") or []

    def number(self, group: str, name: str) -> float | None:
        """Return a number of the metrics, None if the mount does not have it."""
        found = (self.metrics.get(group) or {}).get(name)
        return found if isinstance(found, int | float) else None


def places(
    table: Iterable[MountEntry],
    records: Iterable[NodeRecord],
    kernel_controls: Mapping[str, Path],
    options: Mapping[str, str],
) -> list[Place]:
    """Return the mounts in a mount table, sorted by directory; bind mounts of directories are left out.

    kernel_controls: control directories of mounts of the kernel module, by the numbers of their data devices
    options: recorded mount options by directory; they also name the devices of mounts that are not registered here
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
                # not registered here, or the record is that of an earlier mount of another volume
                fsid, metadata = None, metadata_path(recorded)
            else:
                fsid, metadata = record.fsid, record.devices[0]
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
    """Return the registrations of this host since its boot, the oldest first, as far as this user may read them."""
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
    """Read the state that a mount publishes.  Blocks; raises ControlError."""
    view = read_mount(control, directory)
    with reading(control) as opened:
        return _state(opened, directory, view)


def read_quorum_state(control: Path, directory: str) -> LocalNodeState:
    """Read only the election state of a mount and the path of its metadata device.  Blocks; raises ControlError."""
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
