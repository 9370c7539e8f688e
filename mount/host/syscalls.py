"""System calls for mounting and unmounting, and for acting on the kernel's caches of a mounted volume.

We call mount(2) ourselves, or fusermount3 when unprivileged.
This lets us report the kernel's errors and support all the generic mount options.
"""

import contextlib
import ctypes
import errno
import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
lazy import subprocess

from scoutfs.errors import ScoutfsError
from scoutfs.host.linux import (
    AT_EMPTY_PATH,
    AT_FDCWD,
    AT_STATX_DONT_SYNC,
    LIBC,
    MNT_DETACH,
    SYNC_FILE_RANGE_WRITE,
    clone_mount,
    make_clone_writable,
    mount,
)
from scoutfs.mount.fuse.protocol import node_of
from scoutfs.mount.options import MountFlag, MountOptions

SUBTYPE = "scoutfs"
FILESYSTEM_TYPE = f"fuse.{SUBTYPE}"
"""Filesystem type of the mounts that `attach` creates."""

_DEVICE = "/dev/fuse"
_MNT_FORCE = 1
_UMOUNT_NOFOLLOW = 8

# Literals, because this module must load without a compiler.  They hold on all architectures but Alpha and MIPS.
_SYS_FSOPEN = 430
_SYS_FSCONFIG = 431
_SYS_FSMOUNT = 432
_SYS_FSPICK = 433

_FSOPEN_CLOEXEC = 1
_FSMOUNT_CLOEXEC = 1
_FSPICK_CLOEXEC = 1
_FSCONFIG_SET_STRING = 1
_FSCONFIG_CMD_CREATE = 6
_FSCONFIG_CMD_RECONFIGURE = 7
_HELPER_SECONDS = 30
_AT_STATX_FORCE_SYNC = 0x2000
_STATX_BTIME = 0x800
_STATX_WANTED = 0x21E
"""The statx(2) mask that requests the mode, link count, owner, group and size."""
_STATX_LENGTH = 256
"""Size of struct statx in bytes."""
_FOR_LISTING = os.O_RDONLY | os.O_DIRECTORY | os.O_NONBLOCK | os.O_CLOEXEC
"""Flags of opendir(3).  The node answers such an open at once, without the directory's token."""

Probed = tuple[int, int, int, int, int]
"""Size, mode, owner, group and link count that the kernel has cached for a file."""
Refreshed = tuple[tuple[int, int, int], int]
"""(Mode, owner, group) that the kernel has cached for an inode, and its birth time in nanoseconds or 0."""


class _FileHandle(ctypes.Structure):
    """A file handle for open_by_handle_at(2), made of a FUSE node ID and a generation of 0."""

    _fields_ = (("length", ctypes.c_uint), ("type", ctypes.c_int), ("contents", ctypes.c_uint32 * 3))

    def __init__(self, node: int) -> None:
        super().__init__(12, 0x81, (node >> 32, node & 0xFFFFFFFF, 0))


class AttachError(ScoutfsError):
    """The error raised when the kernel or fusermount3 refuses to mount or unmount."""


def shares_mount_namespace(pid: int) -> bool:
    """Return True if a process shares our mount namespace, so that a path refers to the same mount for both of us."""
    own = os.stat("/proc/self/ns/mnt")
    with contextlib.suppress(OSError):
        # The main thread of a killed process may exit before the others, and then belongs to no namespace.
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                return os.path.samestat(os.stat(f"/proc/{pid}/task/{thread}/ns/mnt"), own)
    return False


def attach(source: str, directory: str, options: MountOptions, *, root_mode: int) -> int:
    """Mount on `directory` and return the FUSE descriptor.  Raises AttachError."""
    if os.geteuid() != 0:
        return _attach_with_helper(source, directory, options)
    fd = open_fuse()
    try:
        mount(source, directory, FILESYSTEM_TYPE, options.flags, kernel_options(fd, options, root_mode))
    except OSError as error:
        os.close(fd)
        raise AttachError(_mount_refusal(directory, error), error.errno or errno.EIO) from error
    return fd


def kernel_options(fd: int, options: MountOptions, root_mode: int) -> str:
    """Return the data argument of mount(2).

    As with other filesystems, a mount made by root is accessible to all users unless `noallow_other` is given.
    """
    items = [f"fd={fd}", f"rootmode={root_mode:o}", f"user_id={os.getuid()}", f"group_id={os.getgid()}"]
    items.append("default_permissions")
    if options.allow_other is not False:
        items.append("allow_other")
    return ",".join([*items, *options.security])


def detached_mount(kind: str, **options: str) -> int:
    """Create an unattached filesystem of type `kind`, and return a descriptor for its root.  Closing that destroys it.

    Needs root.  Raises OSError.
    """
    context = _syscall(_SYS_FSOPEN, kind.encode(), _FSOPEN_CLOEXEC)
    try:
        for name, value in options.items():
            _syscall(_SYS_FSCONFIG, context, _FSCONFIG_SET_STRING, name.encode(), value.encode(), 0)
        _syscall(_SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return _syscall(_SYS_FSMOUNT, context, _FSMOUNT_CLOEXEC, 0)
    finally:
        os.close(context)


def remount(directory: str, flags: MountFlag) -> None:
    """Change the flags of the mount at `directory`.  Raises AttachError."""
    try:
        mount("none", directory, FILESYSTEM_TYPE, flags | MountFlag.REMOUNT, "")
    except OSError as error:
        raise AttachError(f"remounting {directory}: {error.strerror}", error.errno or errno.EIO) from error


def drop_unused(directory: str) -> None:
    """Make the kernel drop all unused dentries and inodes of the mount at `directory`.

    This reconfigures the filesystem without changing any option.  On every reconfiguration, the kernel writes back
    dirty pages and then shrinks its caches.  Raises AttachError.
    """
    context = LIBC.syscall(_SYS_FSPICK, AT_FDCWD, os.fsencode(directory), _FSPICK_CLOEXEC)
    failed = context < 0 or LIBC.syscall(_SYS_FSCONFIG, context, _FSCONFIG_CMD_RECONFIGURE, None, None, 0) != 0
    number = ctypes.get_errno()
    if context >= 0:
        os.close(context)
    if failed:
        raise AttachError(f"{directory}: {os.strerror(number)}", number)


def revalidate(directory: str, node: int) -> None:
    """Make the kernel revalidate the cached path of FUSE node ID `node` in the mount at `directory`.

    If the name no longer exists, the kernel drops its dentry and all dentries below it.  Blocks until the resulting
    FUSE requests are answered.  Does nothing without root privileges.
    """
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        root, file = _open_node(_clone(directory), node, stack)
        path = os.readlink(f"/proc/thread-self/fd/{file}")
        os.lstat(path.lstrip("/"), dir_fd=root)


def walk(directory: str, names: list[bytes]) -> int:
    """Look up the nested directories `names` in the mount at `directory`.  Return 0 on success, or an errno.

    Blocks until the resulting FUSE requests are answered.
    """
    try:
        os.close(_open_path(directory, names))
    except OSError as error:
        return error.errno or errno.EIO
    return 0


def look_up_in(directory: str, node: int, path: list[bytes], name: bytes, opened: Callable[[], None]) -> int:
    """Look up `name` in a cached directory of the mount at `directory`.  Return 0 on success, or an errno.

    node: FUSE node ID of that directory
    path: names that lead to it, which are used if its file handle cannot be opened
    opened: called when the directory is open, just before the lookup

    Blocks until the resulting FUSE requests are answered.
    """
    try:
        with contextlib.ExitStack() as stack:
            parent = _find_directory(directory, node, path, stack)
            opened()
            os.close(os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent))
    except OSError as error:
        return error.errno or errno.EIO
    return 0


def open_directory(directory: str, node: int, path: list[bytes], device: str) -> int:
    """Open a cached directory of the mount at `directory` for flock(2).  Blocks; raises OSError.

    node, path: see `look_up_in`
    device: MAJOR:MINOR of the mount

    With root privileges, the descriptor does not keep the mount busy.
    """
    with contextlib.ExitStack() as stack:
        found = _find_directory(directory, node, path, stack)
        status = os.fstat(found)
        if (node_of(status.st_ino), f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}") != (node, device):
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return os.open(".", _FOR_LISTING, dir_fd=found)


def _find_directory(directory: str, node: int, path: list[bytes], stack: contextlib.ExitStack) -> int:
    """Return an O_PATH descriptor, which `stack` closes.  For the arguments, see `look_up_in`.  Raises OSError."""
    try:
        _, found = _open_node(_open_path(directory, []), node, stack)
    except OSError:
        found = _open_path(directory, path)
        stack.callback(os.close, found)
    return found


def refresh_attributes(directory: str, node: int) -> Refreshed:
    """Make the kernel request the attributes of FUSE node ID `node` in the mount at `directory`.  Blocks.

    Returns those that it has cached afterwards, which are the old ones if it has ignored the reply.  Raises OSError.
    """
    attributes = ctypes.create_string_buffer(_STATX_LENGTH)
    with contextlib.ExitStack() as stack:
        _, file = _open_node(_open_path(directory, []), node, stack)
        for flag in (_AT_STATX_FORCE_SYNC, AT_STATX_DONT_SYNC):
            if LIBC.statx(file, b"", AT_EMPTY_PATH | flag, _STATX_WANTED | _STATX_BTIME, attributes) != 0:
                raise OSError(ctypes.get_errno(), "statx")
    uid, gid, mode, seconds, nanoseconds = struct.unpack_from("=20xIIH50xqI", attributes)
    return (mode, uid, gid), seconds * 1_000_000_000 + nanoseconds


def _open_node(start: int, node: int, stack: contextlib.ExitStack) -> tuple[int, int]:
    """Return descriptors of the directory `start`, reopened for reading, and of a FUSE node ID in the same mount.

    `stack` closes all three.  Raises OSError, also if `start` is -1.
    """

    def closed_later(fd: int) -> int:
        if fd < 0:
            raise OSError(ctypes.get_errno(), "open")
        stack.callback(os.close, fd)
        return fd

    tree = closed_later(start)
    root = closed_later(os.open(".", _FOR_LISTING, dir_fd=tree))
    handle = _FileHandle(node)
    return root, closed_later(LIBC.open_by_handle_at(root, ctypes.byref(handle), os.O_PATH | os.O_CLOEXEC))


def _open_path(directory: str, names: list[bytes]) -> int:
    """Return an O_PATH descriptor of the last of the nested directories `names` in a mount.  Raises OSError."""
    flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    at = _clone(directory)
    if at < 0:
        at = os.open(directory, flags & ~os.O_NOFOLLOW)  # it may be a link in /proc
    for name in names:
        try:
            below = os.open(name, flags, dir_fd=at)
        finally:
            os.close(at)
        at = below
    return at


def open_dentry(directory: str, name: bytes) -> int | None:
    """Look up `name` in the mount at `directory`, and return a descriptor that pins its dentry in the kernel's cache.

    Returns None if the name does not exist.  Without root privileges, it does the lookup but also returns None.  Unless
    the dentry is already cached, this blocks while another request holds the directory's inode lock.
    """
    tree = _clone(directory)
    flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
    with contextlib.suppress(OSError):
        if tree < 0:
            os.close(os.open(os.path.join(os.fsencode(directory), name), flags))
            return None
        try:
            return os.open(name, flags, dir_fd=tree)
        finally:
            os.close(tree)
    return None


def probe_size(directory: str, name: bytes, locks_inode: bool, end: Callable[[], object]) -> Probed | None:
    """Look up a file in the mount at `directory`, and return the attributes that the kernel then has cached.

    name: path of the file within the mount
    locks_inode: first call chown(2) with no changes, which makes the kernel send a SETATTR under the inode lock
    end: callback that makes later lookups of `name` fail, so that the kernel drops the dentry, which pins the inode

    Returns (size, mode, uid, gid, nlink), or None on an error.
    """
    attributes = ctypes.create_string_buffer(_STATX_LENGTH)
    with _private_path(directory, name, end) as path:
        if locks_inode:
            # This fails on a read-only filesystem, where there is no writer for the lock to keep out.
            with contextlib.suppress(OSError):
                os.chown(path, -1, -1)
        if LIBC.statx(AT_FDCWD, path, AT_STATX_DONT_SYNC, _STATX_WANTED, attributes) != 0:
            return None
        nlink, uid, gid, mode, size = struct.unpack_from("=16xIIIH10xQ", attributes)
        return size, mode, uid, gid, nlink


def start_write_back(directory: str, name: bytes, ranges: Iterable[tuple[int, int]], end: Callable[[], object]) -> None:
    """Start writeback of a file's dirty pages in the mount at `directory`.  Errors are ignored.

    name, end: see `probe_size`
    ranges: (offset, length) pairs, in bytes

    This does not wait for the writeback, because waiting would consume any error that a program still needs to see.
    """
    with _private_path(directory, name, end) as path, contextlib.suppress(OSError):
        # Without O_NONBLOCK, the open would block if a program holds a file lease (see fcntl(2)).
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            for start, length in ranges:
                LIBC.sync_file_range(fd, ctypes.c_int64(start), ctypes.c_int64(length), SYNC_FILE_RANGE_WRITE)
        finally:
            os.close(fd)


@contextlib.contextmanager
def _private_path(directory: str, name: bytes, end: Callable[[], object]) -> Iterator[bytes]:
    """Yield a path to `name` in the mount at `directory`.

    On exit, call `end` and look the name up again, which makes the kernel drop its dentry.
    """
    tree = _clone(directory)
    path = os.path.join(os.fsencode(directory) if tree < 0 else b"/proc/thread-self/fd/%d" % tree, name)
    try:
        yield path
    finally:
        end()
        os.path.lexists(path)
        if tree >= 0:
            os.close(tree)


def _clone(directory: str) -> int:
    """Return a descriptor for a detached clone of the mount at `directory`, or -1 if we lack the privileges."""
    clone = -1
    with contextlib.suppress(OSError):
        clone = clone_mount(directory)
        # This mount point may be read-only while programs write through another.
        make_clone_writable(clone)
    return clone


def detach(directory: str, *, lazy: bool = False, force: bool = False) -> None:
    """Unmount `directory`; raises AttachError, with errno EBUSY while it is in use.

    lazy: detach it immediately, even if it is in use
    force: abort pending requests
    """
    if os.geteuid() != 0:
        _detach_with_helper(directory, lazy=lazy)
        return
    flags = _UMOUNT_NOFOLLOW | (MNT_DETACH if lazy else 0) | (_MNT_FORCE if force else 0)
    if LIBC.umount2(os.fsencode(directory), flags) != 0:
        number = ctypes.get_errno()
        text = "is in use" if number == errno.EBUSY else os.strerror(number)
        raise AttachError(f"{directory}: {text}", number)


def enter_mount_namespace(namespace: str) -> None:
    """Enter the mount namespace identified by a PID or by the path of a namespace file.  Raises AttachError."""
    path = f"/proc/{namespace}/ns/mnt" if namespace.isdigit() else namespace
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.setns(fd, os.CLONE_NEWNS)
        finally:
            os.close(fd)
    except OSError as error:
        raise AttachError(f"mount namespace {namespace}: {error.strerror}", error.errno or errno.EIO) from error


def unshare_root_directory() -> None:
    """Unshare this thread's root and working directories from the rest of the process.  Raises OSError."""
    os.unshare(os.CLONE_FS)


def _syscall(number: int, *arguments: int | bytes | None) -> int:
    result = LIBC.syscall(number, *arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return int(result)


def open_fuse() -> int:
    """Return a descriptor for a new FUSE connection.  Raises AttachError."""
    try:
        return os.open(_DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        text = f"{_DEVICE}: {error.strerror}"
        if error.errno in (errno.ENOENT, errno.ENODEV, errno.ENXIO):
            text += ": this kernel has no FUSE; try 'modprobe fuse'"
        raise AttachError(text, error.errno or errno.EIO) from error


def _mount_refusal(directory: str, error: OSError) -> str:
    text = f"mounting on {directory}: {error.strerror}"
    if error.errno == errno.ENODEV:
        return f"{text}: this kernel has no FUSE; try 'modprobe fuse'"
    if error.errno == errno.EPERM:
        return f"{text}: this needs the capability CAP_SYS_ADMIN"
    return text


def _attach_with_helper(source: str, directory: str, options: MountOptions) -> int:
    items = [name for flag, name in _HELPER_NAMES if options.flags & flag]
    escaped = source.replace("\\", "\\\\").replace(",", "\\,")
    items += [f"fsname={escaped}", f"subtype={SUBTYPE}", "default_permissions", *options.security]
    if options.allow_other:
        items.append("allow_other")
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    with ours, theirs:
        command = ["fusermount3", "-o", ",".join(items), "--", directory]
        environment = {**os.environ, "_FUSE_COMMFD": str(theirs.fileno())}
        try:
            done = subprocess.run(
                command,
                pass_fds=(theirs.fileno(),),
                env=environment,
                capture_output=True,
                timeout=_HELPER_SECONDS,
                check=False,
            )
        except (OSError, subprocess.SubprocessError) as error:
            raise AttachError(
                f"cannot run fusermount3, which unprivileged mounts require: {error}", errno.EPERM
            ) from error
        if done.returncode != 0:
            raise AttachError(_one_line(done.stderr) or f"fusermount3 failed on {directory}", errno.EPERM)
        ours.settimeout(_HELPER_SECONDS)
        with contextlib.suppress(OSError):
            _, fds, _, _ = socket.recv_fds(ours, 1, 1)
            if fds:
                os.set_inheritable(fds[0], False)
                return fds[0]
    raise AttachError(f"fusermount3 mounted {directory} but returned no file descriptor", errno.EIO)


_HELPER_NAMES = (
    (MountFlag.RDONLY, "ro"),
    (MountFlag.NOSUID, "nosuid"),
    (MountFlag.NODEV, "nodev"),
    (MountFlag.NOEXEC, "noexec"),
    (MountFlag.SYNCHRONOUS, "sync"),
    (MountFlag.DIRSYNC, "dirsync"),
    (MountFlag.NOATIME, "noatime"),
)


def _detach_with_helper(directory: str, *, lazy: bool) -> None:
    command = ["fusermount3", "-u", *(["-z"] if lazy else []), "--", directory]
    try:
        done = subprocess.run(command, capture_output=True, timeout=_HELPER_SECONDS, check=False)
    except (OSError, subprocess.SubprocessError) as error:
        raise AttachError(
            f"cannot run fusermount3, which unprivileged unmounts require: {error}", errno.EPERM
        ) from error
    if done.returncode != 0:
        text = _one_line(done.stderr) or f"fusermount3 failed on {directory}"
        if "not found in" in text:
            # fusermount3 only finds the mounts of the user who runs it.
            text = f"{directory}: another user has mounted it: only that user and root may unmount it"
        raise AttachError(text, errno.EBUSY if "busy" in text else errno.EPERM)


def _one_line(output: bytes) -> str:
    return " ".join(output.decode(errors="replace").split())
