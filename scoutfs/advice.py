"""Advice to run a command that destroys data if its host is healthy.  Pure.

A silent host may be dead, cut off, or waiting for another host's storage, and no node can tell which.  So such advice
begins with the condition that the administrator has to check.
"""

from __future__ import annotations

from collections.abc import Iterable


def confirm_dead_advice(rids: Iterable[int], host: str) -> str:
    """Return the advice to confirm the death of the nodes `rids`, which ran on `host`.

    A host that is only unreachable, or whose storage hangs, may still write after its blocks were given to others.
    """
    names = " ".join(f"{rid:016x}" for rid in rids)
    return f"only if {host} is powered off or has rebooted, not merely unreachable, run: scoutfs confirm-dead {names}"


def forced_unmount_advice(condition: str) -> str:
    """Return the advice to force an unmount if `condition` holds, and its cost."""
    return f"only if {condition}, use 'umount -f', which discards unsynced changes and can get this host fenced"
