"""Mounting with the filesystem type fuseblk.

Only for this type does the kernel forward sync(2), and block umount(2) until the FUSE server has replied.  The type
requires a block device, so each mount gets a tiny loop device of its own (docs/design.md#mounting-and-unmounting).
"""

import errno
import os
import re
import stat

from scoutfs.errors import ScoutfsError
from scoutfs.host.linux import mount
from scoutfs.host.threads import start_thread
from scoutfs.mount.host import loop_devices, syscalls
from scoutfs.mount.options import MountOptions

FILESYSTEM_TYPE = f"fuseblk.{syscalls.SUBTYPE}"

FIRST_RELEASE = (6, 18)
"""The first Linux release that sends FUSE_SYNCFS to a FUSE server like ours."""


def attach(source: str, directory: str, options: MountOptions, *, root_mode: int, fsid: int) -> int:
    """Mount a fuseblk filesystem on `directory` and return the FUSE descriptor, like `syscalls.attach`.

    source: absolute path to show as the source in the mount table
    fsid: the volume's ID, from which the device number is derived

    Raises ScoutfsError, with the reason, if fuseblk cannot be used on this host.
    """
    if not is_supported():
        raise ScoutfsError(f"this requires Linux {'.'.join(map(str, FIRST_RELEASE))}")
    if os.geteuid() != 0:
        raise ScoutfsError("this needs root")
    fuse = syscalls.open_fuse()
    try:
        data = f"{syscalls.kernel_options(fuse, options, root_mode)},blksize={loop_devices.BLOCK_SIZE}"
        loop = loop_devices.create(loop_devices.numbers_of(fsid, directory))
        try:
            _mount_as(source, os.fstat(loop).st_rdev, directory, options.flags, data)
        finally:
            os.close(loop)
    except (OSError, ScoutfsError) as error:
        os.close(fuse)
        raise ScoutfsError(f"cannot mount on a loop device: {error}", error.errno or errno.EIO) from error
    return fuse


def is_supported(release: str | None = None) -> bool:
    """Return True if the kernel forwards sync(2) to fuseblk servers.  `release` defaults to the running kernel's."""
    found = re.match(r"(\d+)\.(\d+)", os.uname().release if release is None else release)
    return found is not None and (int(found[1]), int(found[2])) >= tuple(FIRST_RELEASE)


def _mount_as(source: str, device: int, directory: str, flags: int, data: str) -> None:
    """Mount the block device numbered `device` so that the mount table lists it as `source`.  Raises OSError.

    The kernel records the path through which it found the device.  We therefore mount from a thread with a private root
    directory, in which `source` is a device node for that device.
    """
    errors: list[OSError] = []

    def run() -> None:
        try:
            syscalls.unshare_root_directory()
            os.chdir(directory)
            mount_point = os.open(".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
            root = syscalls.detached_mount("tmpfs")
            os.fchdir(root)
            os.chroot(".")
            os.makedirs(os.path.dirname(source), exist_ok=True)
            os.mknod(source, stat.S_IFBLK | 0o600, device)
            os.fchdir(mount_point)
            os.close(mount_point)
            os.close(root)
            mount(source, ".", FILESYSTEM_TYPE, flags, data)
        except OSError as error:
            errors.append(error)

    start_thread(run).join()
    if errors:
        raise errors[0]
