"""Status reports: the collected state of each volume, its problems, and the state of its archive."""

import errno
import shlex
import time
from dataclasses import replace

from scoutfs.archive.jobs.status import read_status
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import HostIdentity, live_mounts
from scoutfs.host.isolated import Isolated, NoAnswer
from scoutfs.host.paths import absolute, mounts_directory
from scoutfs.tools.status.collector import CollectedVolume, NotMounted, StateCollector
from scoutfs.tools.status.mounts import at_place
from scoutfs.tools.status.report import Problem, ProblemSeverity, StatusReport, Thresholds, judge, unreachable
from scoutfs.tools.status.volume import mount_obstacle

_ARCHIVE_TIMEOUT = 3.0
"""Timeout in seconds for reading the archive's state if the volume has other problems, which may block that read."""
_ON_THE_DEVICE = "members, log trees, and leaders of other hosts"
"""Parts of a report that come only from the metadata device."""
_DENIED = (errno.EACCES, errno.EPERM)


def read_reports(
    target: str | None, thresholds: Thresholds, timeout: float, *, may_guess: bool = True, with_archive: bool = True
) -> list[StatusReport]:
    """Return a report for the volume of a mount or a metadata device, or for every mounted volume if `target` is None.

    A report covers all mounts of its volume on this host.  A target that does not respond, or a directory without a
    mount, gives a report with that problem.

    timeout: seconds for all reads together
    may_guess: see `StateCollector`
    with_archive: also read the state of the archive and the quotas, which waits for the server, and look for nodes
        that have lost their mount point

    Raises ScoutfsError if the target is not a usable device, or if there is no target and nothing is mounted.
    """
    deadline = time.monotonic() + timeout
    try:
        volumes = StateCollector(may_guess=may_guess).collect(target, timeout)
    except NoAnswer as error:
        return [unreachable(str(error), ProblemSeverity.UNKNOWN)]
    except ScoutfsError as error:
        if with_archive and (detached := _with_detached([], [], target)):
            return detached
        if isinstance(error, NotMounted):
            return [unreachable(str(error), ProblemSeverity.DOWN)]
        raise
    reports = [_report(collected, thresholds) for collected in volumes]
    reports = [_with_superblocks(report, it, deadline) for report, it in zip(reports, volumes, strict=True)]
    if not with_archive:
        return reports
    reports = [_with_archive(report, it, deadline) for report, it in zip(reports, volumes, strict=True)]
    return _with_detached(reports, volumes, target)


def _report(collected: CollectedVolume, thresholds: Thresholds) -> StatusReport:
    """Assess a volume's collected state.  An unreadable device is a problem, or unchecked if access is denied."""
    error = collected.device_error
    failure: Problem | None = None
    notes: tuple[str, ...] = ()
    if not collected.device:
        notes = (f"{_ON_THE_DEVICE}: the path of the metadata device is unknown",)
    elif error is not None and error.errno in _DENIED:
        notes = (f"{_ON_THE_DEVICE}: {error}: run the command as root, with access to the device",)
    elif error is not None:
        severity = ProblemSeverity.UNKNOWN if isinstance(error, NoAnswer) else ProblemSeverity.DEGRADED
        failure = Problem(severity, str(error))
    notes += tuple(f"the node at {mount.error}" for mount in collected.mounts if mount.is_out_of_reach)
    mounts = tuple(mount for mount in collected.mounts if not mount.is_out_of_reach)
    return judge(collected.fsid, collected.volume, mounts, thresholds, failure=failure, notes=notes)


def _with_superblocks(report: StatusReport, collected: CollectedVolume, deadline: float) -> StatusReport:
    """Add a problem if the devices of a working node could not be mounted again."""
    pairs = zip(collected.places, collected.mounts, strict=True)
    place = next(
        (it for it, mount in pairs if it.source and it.metadata and mount.is_usable and not mount.is_offline), None
    )
    if place is None or collected.volume is None:
        return report
    try:
        reason = Isolated(place.source, mount_obstacle, place.source, place.metadata).result(
            min(deadline, time.monotonic() + _ARCHIVE_TIMEOUT)
        )
    except ScoutfsError as error:
        if error.errno != errno.EIO or isinstance(error, NoAnswer):
            return report  # a container may lack the device, and the node itself reports one that hangs
        reason = str(error)
    if not reason:
        return report
    problem = Problem(ProblemSeverity.DEGRADED, f"this host cannot mount the volume again: {reason}")
    return replace(report, problems=(*report.problems, problem))


def _with_detached(
    reports: list[StatusReport], volumes: list[CollectedVolume], target: str | None
) -> list[StatusReport]:
    """Add the running nodes that this host has registered, but that are not in the mount table."""
    rids = {mount.view.rid for collected in volumes for mount in collected.mounts if mount.view}
    directories = {entry.target for collected in volumes for place in collected.places for entry in place.entries}
    for record in live_mounts(mounts_directory(), HostIdentity.current().boot_id):
        if record.rid in rids or record.mount_point in directories or not record.mount_point:
            continue
        text = (
            f"the node of {record.mount_point} is running, but not mounted there: run the command in its mount"
            f" namespace; if it was detached, 'umount.scoutfs {shlex.quote(record.mount_point)}' says what it waits for"
        )
        if any(report.fsid == record.fsid for report in reports):
            reports = [replace(it, notes=(*it.notes, text)) if it.fsid == record.fsid else it for it in reports]
        elif target is None or absolute(target) == record.mount_point:
            # A mount point that was asked for is down, because no program can use the node there.
            severity = ProblemSeverity.UNKNOWN if target is None else ProblemSeverity.DOWN
            reports = [*reports, replace(unreachable(text, severity), fsid=record.fsid)]
    return reports


def _with_archive(report: StatusReport, collected: CollectedVolume, deadline: float) -> StatusReport:
    """Add the state of the archive and the quotas, which only root can read, and only through a working mount."""
    pairs = zip(collected.places, collected.mounts, strict=True)
    working = [place for place, mount in pairs if mount.metrics and mount.is_usable and not mount.is_offline]
    if not working:
        return report  # each mount has a problem, or is listed as unchecked
    roots = sorted((place for place in working if place.has_root), key=lambda place: place.is_covered)
    if not roots:
        note = "archive and quotas: run the command where the root directory of the volume is mounted"
        return replace(report, notes=(*report.notes, note))
    first = roots[0]
    others = [place.directory for place in roots[1:] if not place.is_covered]
    if report.problems:
        deadline = min(deadline, time.monotonic() + _ARCHIVE_TIMEOUT)
    try:
        archive = Isolated(first.directory, at_place, first, read_status, first.directory, *others).result(deadline)
    except ScoutfsError as error:
        remedy = ": run the command as root, with CAP_SYS_ADMIN" if error.errno in _DENIED else ""
        return replace(report, notes=(*report.notes, f"archive and quotas: {error}{remedy}"))
    problems = [Problem(ProblemSeverity.DEGRADED, text) for text in archive.problems()] if archive else []
    return replace(report, archive=archive, problems=(*report.problems, *problems))
