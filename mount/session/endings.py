"""Ways in which a mount ends: the reason, and the result for its process."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from scoutfs.mount.host.daemonize import ExitCode


class Departure(Enum):
    """Reasons for the end of a mount."""

    UNMOUNTED = "the directory was detached by another process"
    ASKED = "a signal was received, or the mount did not become ready in time"
    FORCED = "the unmount was forced: no further writes"


@dataclass(frozen=True, slots=True)
class MountOutcome:
    """Result of a mount.

    clean: True if it has left the cluster cleanly
    code: exit code of its process
    text: the reason for a failure
    """

    clean: bool
    code: ExitCode = ExitCode.SUCCESS
    text: str = ""
