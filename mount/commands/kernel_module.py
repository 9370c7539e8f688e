"""Support for volumes that are mounted with the kernel module.

mount(8) and umount(8) choose a helper by filesystem type, so they run our helpers for those mounts too.
"""

import errno
import os
import shutil
import subprocess

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import MountEntry

TYPE = "scoutfs"
"""Filesystem type that the mount table shows for the kernel module.  Our own mounts have one of `FUSE_TYPES`."""


def is_of_module(mounted: MountEntry | None) -> bool:
    """Return True if a mount table entry belongs to the kernel module."""
    return mounted is not None and mounted.type == TYPE


def run_without_helper(program: str, *arguments: str) -> int:
    """Run `mount -i` or `umount -i`, which skips our helper and calls the kernel directly.  Return the exit status.

    Raises ScoutfsError if the program cannot be run.
    """
    path = shutil.which(program, path=os.pathsep.join([os.environ.get("PATH", ""), "/usr/bin", "/bin"]))
    if path is None:
        raise ScoutfsError(f"{program} (util-linux) is not installed", errno.ENOENT)
    try:
        return subprocess.run([path, "-i", *arguments], check=False).returncode
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}", error.errno or errno.EIO) from error
