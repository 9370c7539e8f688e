"""The superblock flag that records that the volume is shared with the kernel module (spec 07 §9)."""

import logging

from scoutfs.format.superblock import SuperFlag
from scoutfs.log import Log
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.metadata.shared_trees.volume import ServerVolume


def record_kernel_host(volume: GroupCommit, address: str, log: Log) -> None:
    """Queue a commit that sets KERNEL_HOSTS, unless it is already set or the kernel module cannot use this volume."""
    stable = volume.stable
    if not stable.has_kernel_hosts and stable.admits_module():
        text = f"the host at {address} has mounted the volume with the kernel module"
        effect = "from now on the last member waits for all clients, and key_file is refused"
        log(logging.INFO, f"{text}: {effect}; 'scoutfs change-kernel-hosts no META-DEVICE' reverts this")
        volume.begin(_set_flag)


def _set_flag(volume: ServerVolume) -> None:
    volume.flags |= SuperFlag.KERNEL_HOSTS.value
