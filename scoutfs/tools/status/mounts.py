"""Discovery of the nodes on this host, and reading of their state from their control directories."""

import contextlib
import errno
import json
import os
import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import HostIdentity, NodeRecord
from scoutfs.host import linux
from scoutfs.host.mount_table import MountEntry, cover_of, metadata_path, mount_table, path_option
from scoutfs.host.paths import KERNEL_DIRECTORY, mounts_directory
from scoutfs.keys.files import read_key_file
from scoutfs.keys.ring import KeyRefused
from scoutfs.tools.json_output import json_id
from scoutfs.tools.quorum.control import NAME, optional_text, read_mount, reading
from scoutfs.tools.quorum.live import LiveNode
from scoutfs.waits import shows_outage


@dataclass(frozen=True, slots=True)
class Place:
    """A local node, described only by facts that are available without sending it a request, which might hang.

    directory: the mount point through which it is read
    control: its control directory
    fsid: the ID of its volume, or None if unknown
    source: the device that was mounted (the data device of a two-device volume), or "" if unknown
    metadata: the path of the metadata device, or "" if unknown
    is_offline: True if the mount is known to read the devices without joining a cluster
    is_named: True if the mount is not in the mount table, and is known only because the command line names it
    entries: all its mounts, bind mounts included, beginning with that at `directory`
    covered: those of `entries` that other mounts hide
    """

    directory: str
    control: Path
    fsid: int | None = None
    source: str = ""
    metadata: str = ""
    is_offline: bool = False
    is_named: bool = False
    entries: tuple[MountEntry, ...] = ()
    covered: tuple[MountEntry, ...] = ()

    @property
    def has_root(self) -> bool:
        """True if `directory` is the root directory of a user-space mount."""
        return self.control == Path(self.directory, NAME) and all(entry.root == "/" for entry in self.entries[:1])

    @property
    def is_covered(self) -> bool:
        """True if another mount hides the control directory."""
        return any(entry.is_scoutfs and entry in self.covered for entry in self.entries[:1])

    def shares_volume(self, other: Place) -> bool:
        """Return True if both mounts are known to belong to the same volume."""
        if self.fsid is not None and other.fsid is not None:
            return self.fsid == other.fsid
        return self.source == other.source != ""


@dataclass(frozen=True, slots=True)
class LocalNodeState:
    """The state of a local node.  If it does not respond, only `directory`, `error` and the flags are set.

    is_connected: False if it has no server; always True for the kernel module, which does not publish this
    server: the server's address and port, or "" if unknown
    term: the term of that server
    waiting: a description of what the node is waiting for, or ""
    is_offline: True if it reads the devices without joining a cluster
    metadata: the path of the metadata device
    requests: one line per blocked request; empty if this user may not read them
    metrics: the contents of `.scoutfs/metrics`, or empty if the node has none
    key_ids: the IDs of the node's shared keys
    key_problem: a message if its key file is unusable, or has other keys than the node
    read_at: when the state was read, in seconds since the epoch
    is_late: True if the only error is a timeout, which can also be caused by a busy host
    is_out_of_reach: True if the error says nothing about the node, but only that this process cannot get to it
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
    key_problem: str = ""
    is_late: bool = False
    is_out_of_reach: bool = False

    @property
    def is_usable(self) -> bool:
        """True if the node has a server and its commits are succeeding."""
        return self.is_connected and not shows_outage(self.waiting)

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
        """`pid` and `command` of each process whose lost file locks keep the mount from serving files."""
        return (self.metrics.get("fenced") or {}).get("lock_holders") or []

    def number(self, group: str, name: str) -> float | None:
        """Return the numeric metric `name` from the section `group`, or None if the node does not publish it."""
        found = (self.metrics.get(group) or {}).get(name)
        return found if isinstance(found, int | float) else None


def places(
    table: list[MountEntry],
    records: Iterable[NodeRecord],
    kernel_controls: Mapping[str, Path],
    options: Mapping[str, str],
) -> list[Place]:
    """Return the nodes in a mount table, sorted by directory.  A node is listed once, however often it is mounted.

    records: this host's registrations of its nodes
    kernel_controls: the kernel module's control directories, by the "MAJOR:MINOR" of their data devices
    options: recorded mount options by directory, which supply the devices of mounts that are not registered here
    """
    known = {record.mount_point: record for record in records}
    nodes: dict[str, list[MountEntry]] = {}
    for entry in table:
        if entry.is_scoutfs or entry.type == "scoutfs":
            nodes.setdefault(entry.device, []).append(entry)
    found = []
    for device, entries in nodes.items():
        covered = tuple(entry for entry in entries if cover_of(entry, table))
        entries.sort(key=lambda entry: (entry.root != "/", entry.root != f"/{NAME}", entry in covered))
        first = entries[0]
        if first.is_scoutfs:
            control = Path(first.target) if first.root == f"/{NAME}" else Path(first.target, NAME)
            recorded = next(filter(None, (options.get(entry.target) for entry in entries)), "")
        else:
            control = kernel_controls.get(device, KERNEL_DIRECTORY)
            recorded = first.options
        # A record with other devices is left over from an earlier mount of another volume.
        candidates = (known.get(entry.target) for entry in entries if entry.is_scoutfs)
        record = next((record for record in candidates if record and first.source in record.devices), None)
        found.append(
            Place(
                first.target,
                control,
                record.fsid if record else None,
                first.source,
                record.devices[0] if record else metadata_path(recorded),
                is_offline="norecovery" in recorded.split(","),
                entries=tuple(entries),
                covered=covered,
            )
        )
    return sorted(found, key=lambda place: place.directory)


def at_place[Result](place: Place, function: Callable[..., Result], *arguments: Any) -> Result:
    """Call a function that reads a node through `place.directory`.  Raises ScoutfsError (EXDEV) if no path leads there.

    To get below other mounts, the calling thread moves to a mount namespace of its own, so it must not be used again.
    """
    if place.control == KERNEL_DIRECTORY:
        raise ScoutfsError(f"{KERNEL_DIRECTORY} does not show it: run the command on the host itself", errno.EXDEV)
    if place.control == Path(place.directory, NAME) and not place.has_root:
        text = "only a part of the volume is mounted here: run the command where its root directory is mounted"
        raise ScoutfsError(text, errno.EXDEV)
    if place.is_covered:
        try:
            _uncover(place.entries[0])
        except OSError as error:
            text = f"another mount covers it ({error.strerror}): unmount that, or run the command with CAP_SYS_ADMIN"
            raise ScoutfsError(text, errno.EXDEV) from error
    return function(*arguments)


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


def _uncover(mount: MountEntry) -> None:
    """Detach all that hides a mount, in a new mount namespace from which nothing propagates.  Raises OSError."""
    os.unshare(os.CLONE_NEWNS)
    linux.mount("", "/", "", linux.MS_RECURSIVE_SLAVE, "")
    while True:
        table = mount_table(os.fsdecode(Path("/proc/thread-self/mountinfo").read_bytes()))
        copies = [it for it in table if (it.device, it.root, it.target) == (mount.device, mount.root, mount.target)]
        cover = cover_of(copies[-1], table) if copies else None
        if cover is None:
            return
        linux.detach(cover.target)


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
    options = optional_text(control / "options").strip()
    is_offline = "norecovery" in options.split(",")
    key_ids = tuple(optional_text(control / "key_ids").split())
    key_file = path_option(options, "key_file")
    return LocalNodeState(
        directory,
        view=view,
        is_connected=server != "server none",
        server=server.removeprefix("server ").removeprefix("none"),
        term=int(term.removeprefix("term ").strip() or 0),
        waiting=optional_text(control / "waiting").strip(),
        is_offline=is_offline,
        metadata=_metadata_device(control),
        requests=tuple(requests.splitlines()),
        metrics=metrics if isinstance(metrics, dict) else {},
        read_at=time.time(),
        key_ids=key_ids,
        key_problem=_key_problem(key_file, key_ids, directory) if key_ids and key_file else "",
    )


def _key_problem(path: str, ids: tuple[str, ...], directory: str) -> str:
    if os.geteuid() or not os.path.isdir(os.path.dirname(path)):
        return ""  # other users and containers need not see the file
    try:
        if {json_id(id) for id in read_key_file(path).ids} == set(ids):
            return ""
    except KeyRefused as error:
        return f"the next mount will fail: {error}"
    command = shlex.join(["mount", "-o", f"remount,key_file={path}", directory])
    remedy = "copy it to all hosts, and run this on each, adding ro where the mount is read-only"
    return f"the keys in {path} have changed: {remedy}: {command}"
