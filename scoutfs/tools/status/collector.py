"""The collector behind `scoutfs status`, `quorum`, `quorum watch`, `member` and `metrics`.

It finds the volumes that a path names and their mounts on this host, and reads the control directories and the metadata
devices.  Any read may hang, so each one runs in the background and has a deadline, in `time.monotonic` seconds.  The
collector only gathers state; `scoutfs.tools.status.report` assesses it.
"""

import errno
import os
import stat
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import Isolated, NoAnswer
from scoutfs.host.mount_table import is_below, mount_table, recorded_options
from scoutfs.host.paths import KERNEL_DIRECTORY, absolute, run_directory
from scoutfs.tools.quorum.control import control_directory, control_path, kernel_controls, mounts_of
from scoutfs.tools.status.mounts import (
    LocalNodeState,
    Place,
    at_place,
    places,
    read_quorum_state,
    read_state,
    registered,
)
from scoutfs.tools.status.volume import VolumeState, identify, read_quorum, read_volume

_FIRST_SHARE = 0.6
"""Fraction of the timeout for the first phase, which finds the device of a mount or the mounts of a device."""


class Read(Protocol):
    """A blocking function that runs in the background."""

    def result(self, deadline: float) -> Any:
        """Wait for the function and return its result.  Raises NoAnswer at the deadline, or ScoutfsError."""


StartRead = Callable[..., Read]
"""Function `(name, function, *arguments)` that starts a read; `name` is the mount or device, for messages."""


class NotMounted(ScoutfsError):
    """Raised for a directory that is not on a mounted volume."""


@dataclass(frozen=True, slots=True)
class CollectedVolume:
    """Everything that was read about one volume.

    fsid: None if neither a mount nor the device identified the volume
    device: path of the metadata device, empty if it is unknown
    volume: state on that device, None if it was not read
    device_error: reason why reading the device failed
    places: the mounts of the volume on this host
    mounts: state of each of those mounts, in the same order
    """

    fsid: int | None
    device: str
    volume: VolumeState | None
    device_error: ScoutfsError | None
    places: tuple[Place, ...]
    mounts: tuple[LocalNodeState, ...]


class StateCollector:
    """Reader of the state of volumes and of their mounts on this host.

    start_read: by default each read runs in a child process, which can be abandoned if it hangs
    quorum_only: read only the election state, not the trees on the device or the metrics of the mounts
    may_guess: any path below a mount point stands for that mount, unless it can be read as an image file.  Otherwise
        only a directory does: a command that changes a volume must not mistake an unreadable image for the mount.
    """

    def __init__(self, start_read: StartRead = Isolated, *, quorum_only: bool = False, may_guess: bool = False) -> None:
        self._start_read = start_read
        self._quorum_only = quorum_only
        self._may_guess = may_guess

    def collect(self, target: str | None, timeout: float) -> list[CollectedVolume]:
        """Return the volume of a mount or a metadata device, or every mounted volume if `target` is None.

        Each result covers all mounts of its volume on this host, even if `target` names only one of them.

        timeout: seconds for all reads together

        Raises NotMounted, NoAnswer if the target itself does not respond, and ScoutfsError if it is not a usable
        device or if nothing is mounted.
        """
        begun = time.monotonic()
        first_deadline = begun + timeout * _FIRST_SHARE
        deadline = begun + timeout
        mounted = _mounts_of_this_host()
        if target is None:
            if not mounted:
                raise ScoutfsError("no ScoutFS volume is mounted on this host: name a metadata device", errno.ENOENT)
            return self._by_volume(mounted, first_deadline, deadline)
        place = self._locate(target, mounted, first_deadline)
        if place is not None:
            same_volume = [other for other in mounted if other.shares_volume(place)]
            return self._by_volume(same_volume or [place], first_deadline, deadline)
        volume: VolumeState = self._start_device_read(target).result(first_deadline)
        fsid = volume.quorum.fsid
        found, states = self._read_mounts_of(fsid, _candidates(fsid, target, mounted), deadline)
        return [CollectedVolume(fsid, target, volume, None, found, states)]

    def collect_device(self, target: str, timeout: float) -> VolumeState:
        """Read only the metadata device.  `target` is that device, or a mount that uses it.

        Raises the errors of `collect`, and ScoutfsError if the device of a mount is unknown or unreadable.
        """
        deadline = time.monotonic() + timeout
        place = self._locate(target, _mounts_of_this_host(), deadline)
        device = target if place is None else place.metadata
        if place is not None and not device:
            [state] = self._read_mounts([place], deadline)
            device = state.metadata
            if not device:
                problem = state.error or f"{target}: the path of the metadata device is unknown"
                raise ScoutfsError(f"{problem}: give the metadata device", errno.ENOENT)
        volume: VolumeState = self._start_device_read(device).result(deadline)
        return volume

    def refresh(self, earlier: CollectedVolume, timeout: float) -> CollectedVolume:
        """Read a volume again, including any new mounts of it.  Read failures are recorded in the result."""
        deadline = time.monotonic() + timeout
        device_read = self._start_device_read(earlier.device) if earlier.device else None
        mounted = _mounts_of_this_host()
        candidates = _candidates(earlier.fsid, earlier.device, mounted, earlier.places)
        found, states = self._read_mounts_of(earlier.fsid, candidates, deadline)
        volume, error = _device_result(device_read, deadline)
        return CollectedVolume(earlier.fsid, earlier.device, volume, error, found, states)

    def _locate(self, target: str, mounted: list[Place], deadline: float) -> Place | None:
        """Return the mount that `target` names, or None to treat it as a device.  Raises NotMounted and NoAnswer."""
        path = absolute(target)
        place = _containing(mounted, path)
        if place is not None and path in _roots(place):
            return place
        # Below a mount point there may be a directory of that volume, or the image file of another one.
        if place is not None and self._may_guess:
            halfway = (time.monotonic() + deadline) / 2  # leave time to read the mount
            return None if self._is_image(path, halfway) else place
        resolved: _Resolved = self._start_read(target, _resolve, path).result(deadline)
        if resolved.is_device:
            return None
        place = _containing(mounted, resolved.path) or place
        if place is None and resolved.control:
            return Place(target, Path(resolved.control), is_named=True)
        if place is None and resolved.is_directory:
            raise NotMounted(f"{target}: no ScoutFS volume is mounted here", errno.ENOENT)
        return place

    def _is_image(self, path: str, deadline: float) -> bool:
        """Return True if a ScoutFS superblock can be read from `path` before the deadline."""
        try:
            self._start_read(path, identify, path).result(deadline)
        except ScoutfsError:
            return False
        return True

    def _by_volume(self, chosen: list[Place], first_deadline: float, deadline: float) -> list[CollectedVolume]:
        """Read some mounts, group them by volume, and then read the metadata device of each volume."""
        states = self._read_mounts(chosen, first_deadline)
        # The key is the fsid, or for an unidentified volume the mounted device or the directory.
        groups: dict[int | str, list[tuple[Place, LocalNodeState]]] = {}
        for place, state in zip(self._identify(chosen, states, deadline), states, strict=True):
            unidentified = place.source or place.directory
            groups.setdefault(unidentified if place.fsid is None else place.fsid, []).append((place, state))
        devices = [next((place.metadata for place, _ in group if place.metadata), "") for group in groups.values()]
        reads = [self._start_device_read(device) if device else None for device in devices]
        collected = []
        for (key, group), device, read in zip(groups.items(), devices, reads, strict=True):
            volume, error = _device_result(read, deadline)
            fsid = key if isinstance(key, int) else None
            if fsid is None and volume is not None:
                fsid = volume.quorum.fsid
            group_places = tuple(place for place, _ in group)
            group_states = tuple(state for _, state in group)
            collected.append(CollectedVolume(fsid, device, volume, error, group_places, group_states))
        return collected

    def _identify(self, chosen: list[Place], states: list[LocalNodeState], deadline: float) -> list[Place]:
        """Return the mounts with their fsids and metadata devices filled in, as far as possible.

        For a mount that does not respond, the fsid comes from its registration, from another mount of the same device,
        or from the superblock on that device.
        """
        identified = [
            replace(place, fsid=state.view.fsid, metadata=state.metadata or place.metadata) if state.view else place
            for place, state in zip(chosen, states, strict=True)
        ]
        # The fsid and the metadata device, by mounted device.
        known: dict[str, tuple[int | None, str]] = {
            place.source: (place.fsid, place.metadata) for place in identified if place.fsid is not None
        }
        unknown = {place.source for place in identified if place.fsid is None} - {"", *known}
        reads = {source: self._start_read(source, identify, source) for source in unknown}
        # Leave half of the remaining time for reading the metadata devices.
        halfway = (time.monotonic() + deadline) / 2
        for source, read in reads.items():
            try:
                fsid, is_metadata = read.result(halfway)
                known[source] = fsid, source if is_metadata else ""
            except ScoutfsError:
                # Assume that it is the metadata device, so that the next read fails too and reports the reason.
                known[source] = None, source
        for index, place in enumerate(identified):
            if place.fsid is None and place.source:
                fsid, metadata = known[place.source]
                identified[index] = replace(place, fsid=fsid, metadata=place.metadata or metadata)
        return identified

    def _read_mounts_of(
        self, fsid: int | None, candidates: list[Place], deadline: float
    ) -> tuple[tuple[Place, ...], tuple[LocalNodeState, ...]]:
        """Read candidate mounts and return (places, states), dropping any that belong to a different volume."""
        pairs = [
            (place, state)
            for place, state in zip(candidates, self._read_mounts(candidates, deadline), strict=True)
            if state.view is None or fsid in (None, state.view.fsid)
        ]
        return tuple(place for place, _ in pairs), tuple(state for _, state in pairs)

    def _read_mounts(self, chosen: list[Place], deadline: float) -> list[LocalNodeState]:
        function = read_quorum_state if self._quorum_only else read_state
        reads = [self._start_read(it.directory, at_place, it, function, it.control, it.directory) for it in chosen]
        return [_mount_result(place, read, deadline) for place, read in zip(chosen, reads, strict=True)]

    def _start_device_read(self, path: str) -> Read:
        return self._start_read(path, read_quorum if self._quorum_only else read_volume, path)


def _mounts_of_this_host() -> list[Place]:
    return places(mount_table(), registered(), kernel_controls(KERNEL_DIRECTORY), recorded_options())


def _containing(mounted: Iterable[Place], path: str) -> Place | None:
    """Return the node whose mount contains an absolute path, without accessing the path.

    A covered mount counts only if the path is its mount point, and no other node is mounted on top.
    """
    inside = [
        ((len(entry.target), entry not in place.covered), place)
        for place in mounted
        for entry in place.entries
        if path == entry.target or (entry not in place.covered and is_below(path, entry.target))
    ]
    return max(inside, key=lambda each: each[0])[1] if inside else None


def _roots(place: Place) -> list[str]:
    """Return the mount points of a node's root directory.  Any other may be a bind mount of an image file."""
    return [entry.target for entry in place.entries if entry.root == "/"]


def _candidates(fsid: int | None, device: str, mounted: list[Place], earlier: Sequence[Place] = ()) -> list[Place]:
    """Return the mounts that may belong to a volume, without accessing any of them.

    device: the volume's metadata device, empty if it is unknown
    earlier: mounts that belonged to the volume when it was last read
    """
    # The names of the links contain only a part of the fsid, so a link may also lead to another volume.
    links = [] if fsid is None else mounts_of(fsid, (run_directory(), KERNEL_DIRECTORY))
    linked = {control_path(link): link for link in links}
    found = [place for place in mounted if place.fsid is not None and place.fsid == fsid]
    for place in mounted:
        uses_device = bool(device) and absolute(device) in (place.source, place.metadata)
        was_seen = any(place.shares_volume(other) for other in earlier)
        if place.fsid is None and (str(place.control) in linked or uses_device or was_seen):
            found.append(place)
    # Mounts of the kernel module in other mount namespaces have control directories, but are not in our mount table.
    known = {str(place.control) for place in mounted}
    outside = {name: Place(name, link) for name, link in linked.items() if not link.is_symlink()}
    # Nor is a mount that was named by its control directory.
    outside |= {control_path(place.control): place for place in earlier if place.is_named}
    return found + [place for name, place in outside.items() if name not in known]


@dataclass(frozen=True, slots=True)
class _Resolved:
    """A path without symbolic links, its file type, and its control directory (empty if it has none).

    is_device: the path is certainly not a directory, so it is meant as a device or an image file
    """

    path: str
    is_directory: bool
    is_device: bool
    control: str


def _resolve(path: str) -> _Resolved:
    """Examine a path.  May block.

    Errors are ignored, because a link may lead to a mount whose process was killed.  A missing device is reported when
    it is opened.
    """
    resolved = os.path.realpath(path)
    try:
        control = str(control_directory(Path(resolved)))
    except ScoutfsError:
        control = ""
    try:
        is_directory = stat.S_ISDIR(os.stat(resolved).st_mode)
    except OSError as error:
        is_missing = error.errno in (errno.ENOENT, errno.ENOTDIR)
        return _Resolved(resolved, is_directory=False, is_device=is_missing, control=control)
    return _Resolved(resolved, is_directory=is_directory, is_device=not is_directory, control=control)


def _device_result(read: Read | None, deadline: float) -> tuple[VolumeState | None, ScoutfsError | None]:
    """Wait for a device read and return (state, None) or (None, error).  Both are None if no read was started."""
    if read is None:
        return None, None
    try:
        return read.result(deadline), None
    except ScoutfsError as error:
        return None, error


def _mount_result(place: Place, read: Read, deadline: float) -> LocalNodeState:
    """Return the result of reading a mount, or a state that holds only the error."""
    try:
        state: LocalNodeState = read.result(deadline)
    except NoAnswer as error:
        text = f"{error}: this host may be busy, the mount process stopped, or a device hung"
        return LocalNodeState(place.directory, text, is_offline=place.is_offline, is_late=True)
    except ScoutfsError as error:
        text = f"{place.directory}: {str(error).removeprefix(f'{place.control}: ')}"
        is_out_of_reach = error.errno in (errno.EXDEV, errno.EACCES, errno.EPERM)
        return LocalNodeState(place.directory, text, is_offline=place.is_offline, is_out_of_reach=is_out_of_reach)
    return state
