"""Status reports: the collected state of each volume, its problems, and the state of its archive."""

from __future__ import annotations

import errno
import time
from dataclasses import replace

from scoutfs.archive.status import read_status
from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import Isolated, NoAnswer
from scoutfs.tools.status.collector import CollectedVolume, NotMounted, StateCollector
from scoutfs.tools.status.report import Problem, ProblemSeverity, StatusReport, Thresholds, judge, unreachable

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
    with_archive: also read the state of the archive and the quotas, which waits for the server

    Raises ScoutfsError if the target is not a usable device, or if there is no target and nothing is mounted.
    """
    deadline = time.monotonic() + timeout
    try:
        volumes = StateCollector(may_guess=may_guess).collect(target, timeout)
    except NoAnswer as error:
        return [unreachable(str(error), ProblemSeverity.UNKNOWN)]
    except NotMounted as error:
        return [unreachable(str(error), ProblemSeverity.DOWN)]
    reports = [_report(collected, thresholds) for collected in volumes]
    return [_with_archive(report, deadline) for report in reports] if with_archive else reports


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
    return judge(collected.fsid, collected.volume, collected.mounts, thresholds, failure=failure, notes=notes)


def _with_archive(report: StatusReport, deadline: float) -> StatusReport:
    """Add the state of the archive and the quotas, which only root can read, and only through a working mount."""
    roots = [mount.directory for mount in report.mounts if mount.metrics and mount.is_usable and not mount.is_offline]
    if not roots:
        return report  # each mount has a problem, or is listed as unchecked
    if report.problems:
        deadline = min(deadline, time.monotonic() + _ARCHIVE_TIMEOUT)
    try:
        archive = Isolated(roots[0], read_status, *roots).result(deadline)
    except ScoutfsError as error:
        remedy = ": run the command as root, with CAP_SYS_ADMIN" if error.errno in _DENIED else ""
        return replace(report, notes=(*report.notes, f"archive and quotas: {error}{remedy}"))
    problems = [Problem(ProblemSeverity.DEGRADED, text) for text in archive.problems()] if archive else []
    return replace(report, archive=archive, problems=(*report.problems, *problems))
