"""`scoutfs run`: run a program in a mount namespace where /sys/fs/scoutfs lists our nodes (spec 02 §9.1)."""

import argparse
import contextlib
import errno
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.host.linux import MS_RECURSIVE_SLAVE, mount
from scoutfs.host.mount_table import mount_of, mount_table
from scoutfs.host.paths import KERNEL_DIRECTORY, sysfs_directory, walked_once
from scoutfs.tools.parser import CommandParser

# The same exit statuses as env(1).
FAILED = 125
NOT_EXECUTABLE = 126
NOT_FOUND = 127

_DESCRIPTION = """\
Run a program that expects the kernel module's /sys/fs/scoutfs.  It sees a directory there for each mount on this host,
including later mounts.  The program gets a mount namespace of its own, which needs CAP_SYS_ADMIN.  It replaces this
process, so signals and the exit status are its own."""
_EPILOG = """\
exit status: that of the program; 125 if /sys/fs/scoutfs cannot be provided, 126 if the program cannot be executed,
127 if it is not found, 64 for a usage error

examples:
  scoutfs run -- ls /sys/fs/scoutfs
  scoutfs run -- runuser -u archive -- archiver /mnt/scoutfs"""
_MS_NOSUID_NODEV_NOEXEC = 14
_MS_BIND = 1 << 12
_MS_REC = 1 << 14


def main(argv: Sequence[str] | None = None) -> int:
    """Replace this process with the given program.  Return an exit status only if that fails."""
    usage = "%(prog)s [-h] [--if-possible] [--] PROGRAM [ARGUMENT...]"
    parser = CommandParser("scoutfs run", usage=usage, description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("--if-possible", action="store_true", help="run the program even without /sys/fs/scoutfs")
    parser.add_argument("words", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    # Do not use `parse`: it would mistake the program's options for our own.
    args = parser.parse_args(argv)
    words = args.words[1:] if args.words[:1] == ["--"] else args.words
    if not words or not words[0]:
        parser.error("give the program to run")
    try:
        _show_mounts()
    except ScoutfsError as error:
        if not args.if_possible:
            print(f"scoutfs: run: {error}", file=sys.stderr)
            return FAILED
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)  # Python ignores them
    try:
        os.execvpe(words[0], words, _first_environment())
    except OSError as error:
        print(f"scoutfs: run: {words[0]}: {error.strerror}", file=sys.stderr)
        return NOT_FOUND if error.errno == errno.ENOENT else NOT_EXECUTABLE


def _show_mounts() -> None:
    """Enter a new mount namespace, in which /sys/fs/scoutfs shows the control directories of the user-space nodes.

    Raises ScoutfsError.
    """
    parent = KERNEL_DIRECTORY.parent
    if not parent.is_dir():
        raise ScoutfsError(f"there is no {parent}: mount sysfs on /sys first", errno.ENOENT)
    if any(not path.is_symlink() for path in KERNEL_DIRECTORY.glob("f.*")):
        text = f"{KERNEL_DIRECTORY} has mounts of the kernel module, which would be hidden"
        raise ScoutfsError(f"{text}: unmount them, or start the program directly", errno.EBUSY)
    try:
        os.unshare(os.CLONE_NEWNS)
        sysfs = mount_of(str(parent), mount_table())
        # Stop propagation to the host only for sysfs, so that anything the program mounts elsewhere still propagates.
        mount("", "/" if sysfs is None else sysfs.target, "", MS_RECURSIVE_SLAVE, "")
        for directory in (sysfs_directory().parent, sysfs_directory()):
            directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        if not KERNEL_DIRECTORY.exists():
            _make_writable(parent)
            KERNEL_DIRECTORY.mkdir()
        mount(str(sysfs_directory()), str(KERNEL_DIRECTORY), "", _MS_BIND, "")
    except OSError as error:
        text = f"{error.filename or 'a mount namespace with ' + str(KERNEL_DIRECTORY)}: {error.strerror}"
        if error.errno in (errno.EPERM, errno.EACCES):
            text += ": run this as root; a container needs CAP_SYS_ADMIN, and AppArmor must allow mounts"
        raise ScoutfsError(text, error.errno or errno.EIO) from error


def _make_writable(directory: Path) -> None:
    """Cover a sysfs directory with a writable tmpfs, and bind-mount each of its subdirectories back into place."""
    with walked_once(directory) as covered:
        mount("scoutfs-run", str(directory), "tmpfs", _MS_NOSUID_NODEV_NOEXEC, "mode=755")
        for path in covered.iterdir():
            (directory / path.name).mkdir()
            mount(str(path), str(directory / path.name), "", _MS_BIND | _MS_REC, "")


def _first_environment() -> dict[bytes, bytes]:
    """Return the environment that this process was started with, since Python adds LC_CTYPE in the C locale."""
    with contextlib.suppress(OSError):
        variables = (each.partition(b"=") for each in Path("/proc/self/environ").read_bytes().split(b"\0"))
        return {name: value for name, _, value in variables if name}
    return dict(os.environb)
