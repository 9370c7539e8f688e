"""Wording of advice to run commands that would destroy data if the affected host were still healthy.  Pure.

A silent host may be dead, partitioned, or waiting for another host's storage, and no node can tell which.  Such advice
therefore begins with the condition that the administrator must check.
"""

import shlex
from collections.abc import Iterable

NEW_ADDRESSES_ADVICE = (
    "only if all hosts have new addresses, unmount the volume everywhere, and run 'scoutfs change-quorum-config"
    " --offline --force -Q NR,ADDRESS,PORT META-DEVICE' with one -Q for every slot"
)
"""Advice for a volume on which no member can run any longer, whether or not its nodes have crashed."""


def confirm_dead_advice(rids: Iterable[int], host: str, device: str = "") -> str:
    """Return a message that advises running `scoutfs confirm-dead` for the nodes `rids`, which ran on `host`.

    The message warns that the host must be powered off or rebooted.  A host that is merely unreachable, or whose
    storage hangs, could still write after its blocks are reallocated.

    device: the metadata device, if the volume is not mounted on this host
    """
    names = f"-m {shlex.quote(device)} " * bool(device) + " ".join(f"{rid:016x}" for rid in rids)
    return f"only if {host} is powered off or has rebooted, not merely unreachable, run: scoutfs confirm-dead {names}"


def discard_log_advice(rid: int) -> str:
    """Return the advice, for the leader's host, about an intent log that cannot be replayed."""
    condition = "only if you accept the loss of what the node synced in its last 10 s"
    first = "check this host's storage; unless a record is damaged, a repair with fsck.scoutfs(8) can save the log"
    return f"{first}; {condition}, run 'scoutfs member discard-log {rid:016x}' on this host"


def forced_unmount_advice(condition: str) -> str:
    """Return the advice to force an unmount only if `condition` holds, with a warning about the consequences.

    It names our helper, because umount(8) does not find a node whose mount point has been detached.
    """
    return f"only if {condition}, use 'umount.scoutfs -f', which discards unsynced changes and can get this host fenced"
