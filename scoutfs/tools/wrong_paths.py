"""Helpful errors for a directory given where a command needs a device, and a device given where it needs a mount.

Each message suggests the right path if the mount table has it.  Paths on a ScoutFS mount are recognized from the table
alone, because accessing a hung mount would block.
"""

import errno
import os
import stat
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import MountEntry, metadata_path, mount_of, mount_table, mounted_at, recorded_options
from scoutfs.host.paths import absolute


def refuse_directory(path: str) -> None:
    """Raise ScoutfsError (ENOTBLK) if `path`, which should be a device or an image file, is a directory."""
    mount = mounted_at(absolute(path), _mounts())
    if mount is not None and _is_volume(mount):
        devices = " and ".join(_devices_of(mount, recorded_options()))
        raise ScoutfsError(f"{path}: is a mount point: give the devices of the volume, here {devices}", errno.ENOTBLK)
    if os.path.isdir(path):
        raise ScoutfsError(f"{path}: is a directory: give a device or an image file", errno.ENOTBLK)


def refuse_device(path: str) -> None:
    """Raise ScoutfsError (ENOTTY) if `path`, which should be on a mount, is a block device or an image file.

    Any regular file of another filesystem counts as an image file.  A missing path is left for the command to report.
    """
    table = _mounts()
    mount = mount_of(absolute(path), table)
    if mount is not None and _is_volume(mount):
        return
    try:
        status = os.stat(path)
    except OSError:
        return
    filesystem = f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}"
    is_elsewhere = any(entry.device == filesystem and not _is_volume(entry) for entry in table)
    if stat.S_ISBLK(status.st_mode):
        problem = "is a device"
    elif stat.S_ISREG(status.st_mode) and is_elsewhere:
        problem = "is a file outside any mounted volume"
    else:
        return
    points = mount_points([path])
    remedy = f"give the mount point, here {points[0]}" if points else "mount the volume, and give its mount point"
    raise ScoutfsError(f"{path}: {problem}: {remedy}", errno.ENOTTY)


def mount_points(paths: Sequence[str]) -> list[str]:
    """Return the mount points on this host of the volumes that use one of the devices in `paths`."""
    wanted = {os.path.realpath(path) for path in paths}
    recorded = recorded_options()
    return [
        mount.target
        for mount in _mounts()
        if _is_volume(mount) and wanted.intersection(map(os.path.realpath, _devices_of(mount, recorded)))
    ]


def _mounts() -> list[MountEntry]:
    try:
        return mount_table()
    except OSError:
        return []  # a rescue system may have no /proc


def _is_volume(mount: MountEntry) -> bool:
    """Return True for a ScoutFS mount, in user space or of the kernel module."""
    return mount.type.endswith("scoutfs")


def _devices_of(mount: MountEntry, recorded: dict[str, str]) -> list[str]:
    """Return the known devices of a mount, the metadata device first; `recorded` is `recorded_options()`."""
    devices = (metadata_path(mount.options), metadata_path(recorded.get(mount.target, "")), mount.source)
    return list(dict.fromkeys(device for device in devices if device))
