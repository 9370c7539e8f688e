"""Privileges of a node, and settings that help it survive a resource shortage.

See docs/internals/design.md#blocked-requests.
"""

import contextlib
import os
import resource
from pathlib import Path

from scoutfs.host import linux
from scoutfs.host.scheduling import read_status

OOM_SCORE = -900
"""Score adjustment that deters the OOM killer.  A killed node loses its unwritten changes and has to be fenced."""
OOM_SCORE_PATH = Path("/proc/self/oom_score_adj")

DESCRIPTORS = 65536
"""Desired soft limit on open files.  The usual limit of 1024 exists only for programs that use select(2)."""

_PR_SET_IO_FLUSHER = 57
_CAP_DAC_READ_SEARCH = 2
_CAP_SYS_ADMIN = 21


def protect_from_resource_shortage() -> None:
    """Lower this process's OOM score, mark it as an I/O flusher, and raise its limit on open files.

    Threads and processes started later inherit these settings.  Without CAP_SYS_RESOURCE, as in most containers, only
    the limit on open files changes.
    """
    with contextlib.suppress(OSError):
        if int(OOM_SCORE_PATH.read_text()) > OOM_SCORE:
            OOM_SCORE_PATH.write_text(str(OOM_SCORE))
    # Otherwise a memory allocation could deadlock, waiting for the writeback of pages that only this process can write.
    with contextlib.suppress(OSError):
        linux.prctl(_PR_SET_IO_FLUSHER, 1)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = max(soft, min(hard, DESCRIPTORS))
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def may_open_handles() -> bool:
    """Return True if this process has the capabilities to clone a mount and to call open_by_handle_at(2)."""
    effective = read_status(os.getpid()).partition(b"\nCapEff:")[2][:17]
    needed = 1 << _CAP_DAC_READ_SEARCH | 1 << _CAP_SYS_ADMIN
    return bool(effective) and int(effective, 16) & needed == needed
