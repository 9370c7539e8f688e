"""Settings that help a mount through a shortage on its host (docs/design.md#blocked-requests)."""

from __future__ import annotations

import contextlib
import resource
from pathlib import Path

from scoutfs.host import linux

OOM_SCORE = -900
"""Adjustment for the OOM killer: a killed mount loses its unwritten changes, and has to be fenced."""
OOM_SCORE_PATH = Path("/proc/self/oom_score_adj")

DESCRIPTORS = 65536
"""Soft limit of open files, if the hard limit allows it; the usual 1024 is meant for programs that use select(2)."""

_PR_SET_IO_FLUSHER = 57


def ask_for_protection() -> None:
    """Ask for what a server in the path of write-back needs; threads and processes that start later inherit it.

    Without CAP_SYS_RESOURCE, as in most containers, only the limit of descriptors changes.
    """
    with contextlib.suppress(OSError):
        if int(OOM_SCORE_PATH.read_text()) > OOM_SCORE:
            OOM_SCORE_PATH.write_text(str(OOM_SCORE))
    # otherwise an allocation of this process may wait for the write-back of pages that only this process can write
    with contextlib.suppress(OSError):
        linux.prctl(_PR_SET_IO_FLUSHER, 1)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, DESCRIPTORS)), hard))
