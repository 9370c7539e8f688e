"""Mounting with the filesystem type fuseblk.

Only for this type can a FUSE server learn of sync(2), and block umount(2) until it has replied.  The type requires a
block device, so each mount gets a tiny loop device of its own (docs/internals/design.md#mounting-and-unmounting).
"""

import contextlib
import errno
import os
import re
import stat

from scoutfs.errors import ScoutfsError
from scoutfs.host.linux import mount
from scoutfs.host.threads import start_thread
from scoutfs.mount.host import loop_devices, syscalls
from scoutfs.mount.host.sync_page import SyncPage
from scoutfs.mount.options import MountOptions

FILESYSTEM_TYPE = f"fuseblk.{syscalls.SUBTYPE}"

SYNCFS_RELEASE = (6, 18)
"""The first Linux release that sends FUSE_SYNCFS to a FUSE server like ours.  Earlier ones need a `SyncPage`."""


def attach(
    source: str, directory: str, options: MountOptions, *, root_mode: int, fsid: int
) -> tuple[int, SyncPage | None]:
    """Mount a fuseblk filesystem on `directory`.  Return the FUSE descriptor, and the sync page if it needs one.

    source: absolute path to show as the source in the mount table
    fsid: the volume's ID, from which the device number is derived

    Raises ScoutfsError, with the reason, if fuseblk cannot be used on this host.
    """
    if os.geteuid() != 0:
        raise ScoutfsError("this needs root")
    try:
        with contextlib.ExitStack() as undo:
            fuse = syscalls.open_fuse()
            undo.callback(os.close, fuse)
            page = None if sends_syncfs() or options.norecovery else SyncPage()
            if page is not None:
                undo.callback(page.close)
            backing = loop_devices.memory_file() if page is None else page.backing
            loop = loop_devices.create(loop_devices.numbers_of(fsid, directory), backing)
            try:
                data = f"{syscalls.kernel_options(fuse, options, root_mode)},blksize={loop_devices.BLOCK_SIZE}"
                _mount_as(source, os.fstat(loop).st_rdev, directory, options.flags, data)
                undo.callback(syscalls.detach, directory, lazy=True, force=True)
                if page is not None:
                    page.begin(loop)
            finally:
                os.close(loop)
            undo.pop_all()
    except (OSError, ScoutfsError) as error:
        raise ScoutfsError(f"cannot mount on a loop device: {error}", error.errno or errno.EIO) from error
    return fuse, page


def sends_syncfs(release: str | None = None) -> bool:
    """Return True if the kernel sends fuseblk servers a request for sync(2).  `release` defaults to the running one."""
    found = re.match(r"(\d+)\.(\d+)", os.uname().release if release is None else release)
    return found is not None and (int(found[1]), int(found[2])) >= SYNCFS_RELEASE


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
