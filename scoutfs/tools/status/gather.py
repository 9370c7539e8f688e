"""Collection of the states of mounts and devices, each read in a child process with a deadline."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from scoutfs.archive.status import read_status
from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import Isolated, NoAnswer
from scoutfs.host.mount_table import mount_table, recorded_options
from scoutfs.host.paths import KERNEL_DIRECTORY, absolute, run_directory
from scoutfs.tools.quorum.control import control_directory, control_path, kernel_controls, mounts_of
from scoutfs.tools.status.mounts import MountState, Place, places, read_state, registered
from scoutfs.tools.status.report import Problem, ProblemSeverity, StatusReport, Thresholds, judge, unreachable
from scoutfs.tools.status.volume import VolumeState, identify, read_volume

_FIRST_SHARE = 0.6
"""Share of the timeout for the first read: that of the mounts, to find their devices, or of the device."""
_ARCHIVE_TIMEOUT = 3.0
"""Seconds for the state of the archive.  It needs the server, whose failure the mount may not have noticed yet."""
_ON_THE_DEVICE = "members, log trees, and leaders of other hosts"
"""Parts of a report that come only from the metadata device."""


def read_reports(target: str | None, thresholds: Thresholds, timeout: float) -> list[StatusReport]:
    """Return a report for each volume: that of a mount or metadata device, or those of all mounts of this host.

    A report covers all mounts of its volume on this host, also if `target` names one of them.

    timeout: seconds for everything

    Raises ScoutfsError if there is no such mount or device.
    """
    begun = time.monotonic()
    deadline = begun + timeout
    halfway = begun + timeout * _FIRST_SHARE
    mounted = places(mount_table(), registered(), kernel_controls(KERNEL_DIRECTORY), recorded_options())
    if target is None:
        if not mounted:
            raise ScoutfsError("no ScoutFS volume is mounted on this host: name a metadata device", errno.ENOENT)
        return _by_volume(mounted, thresholds, halfway, deadline)
    path = absolute(target)
    place = _on(mounted, path)
    if place is None:
        try:
            path, is_directory, control = Isolated(target, _resolved, path).result(halfway)
        except NoAnswer as error:
            return [unreachable(str(error), ProblemSeverity.UNKNOWN)]
        place = _on(mounted, path)
        if place is None and control:
            place = Place(target, Path(control))
        elif place is None and is_directory:
            return [unreachable(f"{target}: no ScoutFS volume is mounted here", ProblemSeverity.DOWN)]
    if place is not None:
        same = [each for each in mounted if each.shares_volume(place)]
        return _by_volume(same or [place], thresholds, halfway, deadline)
    return [_of_device(target, mounted, thresholds, halfway, deadline)]


def _on(mounted: Iterable[Place], path: str) -> Place | None:
    """Return the mount that contains an absolute path, without access to it."""
    inside = [place for place in mounted if f"{path}/".startswith(f"{place.directory.rstrip('/')}/")]
    return max(inside, key=lambda place: len(place.directory), default=None)


def _resolved(path: str) -> tuple[str, bool, str]:
    """Return a path without symbolic links, True for a directory, and the control directory in it or an empty string.

    A link may lead to a mount that was killed, so errors are ignored; the device that does not exist is reported later.
    """
    resolved = os.path.realpath(path)
    try:
        control = str(control_directory(Path(resolved)))
    except ScoutfsError:
        control = ""
    return resolved, os.path.isdir(resolved), control


def _of_device(
    path: str, mounted: list[Place], thresholds: Thresholds, halfway: float, deadline: float
) -> StatusReport:
    try:
        volume = Isolated(path, read_volume, path).result(halfway)
    except NoAnswer as error:
        return unreachable(str(error), ProblemSeverity.UNKNOWN)
    fsid = volume.quorum.fsid
    # the names of the links contain only a part of the fsid
    linked = {control_path(link): link for link in mounts_of(fsid, (run_directory(), KERNEL_DIRECTORY))}
    found = [place for place in mounted if place.fsid == fsid]
    for place in mounted:
        is_named = str(place.control) in linked or absolute(path) in (place.source, place.metadata)
        if place.fsid is None and is_named:
            found.append(place)
    # mounts of the kernel in other mount namespaces
    known = {str(place.control) for place in mounted}
    found += [Place(name, link) for name, link in linked.items() if name not in known and not link.is_symlink()]
    mounts = [state for state in _read_mounts(found, deadline) if state.view is None or state.view.fsid == fsid]
    return _with_archive(judge(fsid, volume, tuple(mounts), thresholds), deadline)


def _by_volume(chosen: list[Place], thresholds: Thresholds, halfway: float, deadline: float) -> list[StatusReport]:
    """Return a report for each volume of some mounts."""
    states = _read_mounts(chosen, halfway)
    groups: dict[object, list[tuple[Place, MountState]]] = {}
    for place, state in zip(_identified(chosen, states, deadline), states, strict=True):
        unidentified = place.source or place.directory
        groups.setdefault(unidentified if place.fsid is None else place.fsid, []).append((place, state))
    reads = []
    for group in groups.values():
        path = next((place.metadata for place, _ in group if place.metadata), "")
        reads.append(Isolated(path, read_volume, path) if path else None)
    reports = []
    for (key, group), reading in zip(groups.items(), reads, strict=True):
        volume: VolumeState | None = None
        failure: Problem | None = None
        notes: tuple[str, ...] = ()
        try:
            if reading is None:
                notes = (f"{_ON_THE_DEVICE}: the path of the metadata device is unknown",)
            else:
                volume = reading.result(deadline)
        except ScoutfsError as error:
            if error.errno in (errno.EACCES, errno.EPERM):
                notes = (f"{_ON_THE_DEVICE}: {error}",)
            else:
                is_late = isinstance(error, NoAnswer)
                failure = Problem(ProblemSeverity.UNKNOWN if is_late else ProblemSeverity.DEGRADED, str(error))
        fsid = key if isinstance(key, int) else volume.quorum.fsid if volume else None
        mounts = tuple(state for _, state in group)
        reports.append(judge(fsid, volume, mounts, thresholds, failure=failure, notes=notes))
    return [_with_archive(report, deadline) for report in reports]


def _with_archive(report: StatusReport, deadline: float) -> StatusReport:
    """Add the state of the archive and the quotas, which only root gets, and only from a mount that works."""
    roots = [it.directory for it in report.mounts if it.metrics and it.is_usable and not it.is_offline]
    if not roots or os.geteuid():
        return report
    try:
        found = Isolated(roots[0], read_status, *roots).result(min(deadline, time.monotonic() + _ARCHIVE_TIMEOUT))
    except ScoutfsError as error:
        return replace(report, notes=(*report.notes, f"archive and quotas: {error}"))
    problems = [Problem(ProblemSeverity.DEGRADED, text) for text in found.problems()] if found else []
    return replace(report, archive=found, problems=(*report.problems, *problems))


def _identified(chosen: list[Place], states: list[MountState], deadline: float) -> list[Place]:
    """Return the mounts with their volumes and metadata devices, as far as these can be found out.

    A mount that does not answer has the volume that is registered for it, that of another mount of the same device, or
    the one on its device.
    """
    places = [
        replace(place, fsid=state.view.fsid, metadata=state.metadata or place.metadata) if state.view else place
        for place, state in zip(chosen, states, strict=True)
    ]
    known: dict[str, tuple[int | None, str]] = {
        place.source: (place.fsid, place.metadata) for place in places if place.fsid is not None
    }
    unknown = {place.source for place in places if place.fsid is None} - {"", *known}
    reads = {source: Isolated(source, identify, source) for source in unknown}
    # the rest of the time is for the contents of the devices
    soon = (time.monotonic() + deadline) / 2
    for source, reading in reads.items():
        try:
            fsid, is_metadata = reading.result(soon)
            known[source] = fsid, source if is_metadata else ""
        except ScoutfsError:
            # a device that cannot be read is read again as metadata device, which reports the reason
            known[source] = None, source
    for number, place in enumerate(places):
        if place.fsid is None and place.source:
            found, metadata = known[place.source]
            places[number] = replace(place, fsid=found, metadata=place.metadata or metadata)
    return places


def _read_mounts(chosen: list[Place], deadline: float) -> list[MountState]:
    reads = [Isolated(place.directory, read_state, place.control, place.directory) for place in chosen]
    return [_state(place, reading, deadline) for place, reading in zip(chosen, reads, strict=True)]


def _state(place: Place, reading: Isolated[MountState], deadline: float) -> MountState:
    try:
        return reading.result(deadline)
    except NoAnswer as error:
        text = f"{error}: this host may be busy, the mount process stopped, or a device hung"
        return MountState(place.directory, text, is_offline=place.is_offline, is_late=True)
    except ScoutfsError as error:
        text = f"{place.directory}: {str(error).removeprefix(f'{place.control}: ')}"
    return MountState(place.directory, text, is_offline=place.is_offline)
