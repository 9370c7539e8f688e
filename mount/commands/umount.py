"""The `umount.scoutfs` command, which is also the helper that umount(8) runs for ScoutFS, including the kernel module.

The kernel detaches a FUSE filesystem immediately, but this command does not return until the node has left its cluster:
it has sent its farewell, stopped its server and closed its devices, and its processes have exited (spec 02 §1.3).
"""

import argparse
import contextlib
import errno
import os
import shlex
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import FUSE_TYPES, MountEntry, mount_table, mounted_at
from scoutfs.host.paths import absolute
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.host.waiting import within
from scoutfs.mount.commands import kernel_module
from scoutfs.mount.commands.mount_process import ANSWER_TIMEOUT, MountProcess, live_records, registered, registered_pids
from scoutfs.mount.host import syscalls, utab
from scoutfs.mount.host.daemonize import ExitCode
from scoutfs.mount.options import MountFlag
from scoutfs.mount.session.guardian import abort_killed_nodes
from scoutfs.tools.arguments import output_lost
from scoutfs.tools.parser import CommandParser

PROGRAM = "umount.scoutfs"

_DESCRIPTION = """\
Unmount ScoutFS volumes and wait until the nodes have left their clusters.  Nodes can leave in any order, but need a
member to commit their changes.  A node that has to wait prints the reason.  If the command is interrupted, the mount
processes continue in the background; run the same command again to wait for them, or with -f to kill them."""
_EPILOG = """\
examples:
  umount.scoutfs /mnt/scoutfs
  umount.scoutfs /mnt/a /mnt/b /mnt/c      # first those without a quorum slot, then the members

exit status: 0 unmounted, 1 usage error or not permitted, 2 system error, 8 interrupted, 32 failed, 64 some directories
were unmounted, and others were not
"""

BUSY_TIMEOUT = 1.0
"""Seconds to keep retrying a busy mount point.  The archiver and the fence daemon regularly open files in it."""

_BUSY_PAUSE = 0.02
_TOGETHER_TIMEOUT = 2.0
"""Seconds to hold back "waits" messages when several nodes are unmounted together and may be waiting for each other."""
_JOIN_MAX = 0.5
"""Timeout in seconds for each `Thread.join`.  A signal that arrives just before the wait does not interrupt it."""


@dataclass(frozen=True, slots=True)
class UmountCommandLine:
    """The parsed command line of `umount.scoutfs`."""

    targets: tuple[str, ...]
    force: bool = False
    lazy: bool = False
    read_only: bool = False
    verbose: bool = False
    namespace: str | None = None

    def flags(self) -> list[str]:
        """Return the flags to pass on to umount(8)."""
        options = {"-f": self.force, "-l": self.lazy, "-r": self.read_only, "-v": self.verbose}
        return [name for name, given in options.items() if given]


def main(argv: Sequence[str] | None = None) -> int:
    """Run `umount.scoutfs` with the arguments `argv` (default: `sys.argv`).  Return a umount(8) exit status."""
    open_missing_streams()
    try:
        line = parse_command_line(sys.argv[1:] if argv is None else argv)
    except SystemExit as end:
        return int(end.code or 0)
    except OSError as error:
        output_lost(PROGRAM, error)
        return ExitCode.USAGE
    try:
        if line.namespace is not None:
            syscalls.enter_mount_namespace(line.namespace)
    except ScoutfsError as error:
        return _failed(error)
    abort_killed_nodes()
    return _unmount_all(line)


def parse_command_line(arguments: Sequence[str]) -> UmountCommandLine:
    """Parse the arguments of `umount.scoutfs`.  Exits after a usage error, --help or --version."""
    parser = CommandParser(PROGRAM, description=_DESCRIPTION, epilog=_EPILOG, usage_status=ExitCode.USAGE)
    parser.add_version("-V", "--version", prefix=f"{PROGRAM} from ")
    parser.add_argument("targets", metavar="DIRECTORY", nargs="+", help="mount point")
    for letter, name, text in (
        ("f", "force", "shut down immediately; the node writes nothing more, and the cluster must fence it"),
        ("l", "lazy", "detach the directory immediately; the node leaves once the mount is no longer in use"),
        ("r", "read-only", "if the directory is in use, make it read-only"),
        ("n", "no-mtab", "accepted and ignored"),
        ("v", "verbose", "print each step"),
    ):
        parser.add_argument(f"-{letter}", f"--{name}", action="store_true", help=text)
    # umount(8) passes these
    parser.add_argument("-N", dest="namespace", help=argparse.SUPPRESS)
    parser.add_argument("-t", help=argparse.SUPPRESS)
    args = parser.parse(arguments)
    targets = tuple(dict.fromkeys(args.targets))
    return UmountCommandLine(targets, args.force, args.lazy, args.read_only, args.verbose, args.namespace)


def _unmount_all(line: UmountCommandLine) -> int:
    """Unmount all the directories on the command line, and return the exit status.

    Nodes without a quorum slot go first, because they need a server in order to leave.  The members then leave in
    parallel, because in a cluster that includes the kernel module, the last members can only leave together.
    """
    statuses: dict[str, int] = {}

    def unmount(target: str) -> None:
        statuses[target] = _unmount(target, line)

    try:
        clients = [target for target in line.targets if len(line.targets) > 1 and _is_client(target)]
        others = [target for target in line.targets if target not in clients]
        for targets in (clients, others):
            threads = []
            for target in targets:
                try:
                    threads.append(start_thread(partial(unmount, target)))
                except NoThread as error:
                    _print(target, str(error))
                    statuses[target] = ExitCode.SYSTEM
            for thread in threads:
                while thread.is_alive():
                    thread.join(_JOIN_MAX)
    except KeyboardInterrupt:
        for target in line.targets:
            if target not in statuses:
                _print(
                    target, "interrupted; if the directory is already detached, the unmount continues in the background"
                )
        return ExitCode.INTERRUPTED
    # A thread that left no status has crashed and printed a traceback.
    found = {statuses.get(target, int(ExitCode.INTERNAL)) for target in line.targets}
    if len(found) == 1:
        return found.pop()
    return ExitCode.SOME if ExitCode.SUCCESS in found else ExitCode.FAILURE


def _is_client(target: str) -> bool:
    """Return True if the node mounted at `target` is known to have no quorum slot."""
    return any(record.slot < 0 for record in registered(os.path.abspath(target)))


def _failed(error: ScoutfsError) -> int:
    _write(str(error))
    return ExitCode.USAGE if error.errno == errno.EPERM else ExitCode.FAILURE


def _unmount(given: str, line: UmountCommandLine) -> int:
    """Unmount a directory or device; return the exit status."""
    try:
        mounted = _find(given)
        if kernel_module.is_of_module(mounted):
            return kernel_module.run_without_helper("umount", *line.flags(), "--", given)
        if mounted is None:
            _resume(given, line)
        else:
            _unmount_ours(mounted, line)
    except ScoutfsError as error:
        return _failed(error)
    return ExitCode.SUCCESS


def _unmount_ours(mounted: MountEntry, line: UmountCommandLine) -> None:
    target = mounted.target
    bind_mounts = _bind_mounts(mounted)
    # Forcing a bind mount off must not kill the node while the node's own mount point is still attached.
    is_bind = bool(bind_mounts) and _mount_point(mounted) not in ("", target)
    if line.force and not is_bind:
        _force(target, line)
    elif line.lazy:
        syscalls.detach(target, lazy=True)
    else:
        _leave(mounted, line, has_bind_mounts=bool(bind_mounts))
    if os.geteuid() == 0 and mounted_at(target) is None:
        with contextlib.suppress(OSError):
            utab.remove(target)


def _find(target: str) -> MountEntry | None:
    """Return the mount table entry for `target`, a mount point or a device, or None if no ScoutFS volume matches.

    The entry may belong to the kernel module.
    """
    types = (*FUSE_TYPES, kernel_module.TYPE)
    table = mount_table()
    path_from_root = absolute(target)
    # First try the path without resolving its last component: the mount process may be dead or hung.
    parent = os.path.join(os.path.realpath(os.path.dirname(path_from_root)), os.path.basename(path_from_root))
    for path in (path_from_root, parent):
        mounted = mounted_at(path, table)
        if mounted is not None and mounted.type in types:
            return mounted
    real = os.path.realpath(path_from_root)
    for entry in reversed(table):
        if entry.type in types and real in (entry.target, entry.source):
            return entry
    return None


def _bind_mounts(mounted: MountEntry) -> list[str]:
    """Return the other directories at which the same filesystem, or a part of it, is bind-mounted."""
    return [
        entry.target for entry in mount_table() if entry.device == mounted.device and entry.mount_id != mounted.mount_id
    ]


def _mount_point(mounted: MountEntry) -> str:
    """Return the directory where the mount process attached this filesystem, or "" if it is unknown or detached."""
    points = {record.mount_point for record in live_records(lambda record: mounted.source in record.devices)}
    table = mount_table()
    for point in points:
        entry = mounted_at(point, table)
        if entry is not None and entry.device == mounted.device:
            return point
    return ""


# -- a clean unmount ---------------------------------------------------------------------------------------------------


def _leave(mounted: MountEntry, line: UmountCommandLine, *, has_bind_mounts: bool) -> None:
    """Detach a mount point, and wait until the node has left the cluster.

    If bind mounts remain, return without waiting: the node stays until the last of them is unmounted.
    """
    target = mounted.target
    try:
        process = MountProcess.behind(mounted)
    except ScoutfsError:
        if not has_bind_mounts:
            raise
        process = MountProcess(None, [])
    with process:
        try:
            detach_with_retries(target)
        except syscalls.AttachError as error:
            if line.read_only and error.errno == errno.EBUSY:
                syscalls.remount(target, MountFlag.RDONLY)
                _print(target, "is in use: remounted read-only")
                return
            if error.errno == errno.EBUSY:
                text = f"{error}: `fuser -vm {shlex.quote(target)}` lists the processes, and -l detaches it anyway"
                raise syscalls.AttachError(text, errno.EBUSY) from error
            raise
        # Look again: mount propagation may have unmounted other directories along with this one.
        bind_mounts = _bind_mounts(mounted)
        if line.verbose:
            still = f"; the volume is still mounted at {', '.join(bind_mounts)}" if bind_mounts else ""
            _print(target, f"detached{still}")
        if bind_mounts:
            return
        delay = _TOGETHER_TIMEOUT if len(line.targets) > 1 else 0.0
        with _reasons_to_wait(target, delay) as say:
            process.follow(say, partial(_warn, target))
            process.wait_for_exit(None)


@contextlib.contextmanager
def _reasons_to_wait(target: str, delay: float) -> Iterator[Callable[[str], None]]:
    """Yield a function that prints why the node is waiting.

    Each message is held back for `delay` seconds, and is dropped if the context exits in the meantime.
    """
    timers: list[threading.Timer] = []

    def say_now(text: str) -> None:
        _print(target, f"waits: {text}")

    def say_later(text: str) -> None:
        timer = threading.Timer(delay, say_now, (text,))
        timer.daemon = True
        timers.append(timer)
        timer.start()

    try:
        yield say_later if delay else say_now
    finally:
        for timer in timers:
            timer.cancel()


def detach_with_retries(target: str) -> None:
    """Detach a mount point, retrying for up to `BUSY_TIMEOUT` seconds while it is busy.  Raises AttachError."""
    deadline = None
    while True:
        try:
            syscalls.detach(target)
            return
        except syscalls.AttachError as error:
            if error.errno != errno.EBUSY or (deadline is not None and time.monotonic() >= deadline):
                raise
        if deadline is None:
            # When a node stops answering, a service's poll waits for the root directory.  Wait behind it.
            with contextlib.suppress(OSError, ScoutfsError):
                within(ANSWER_TIMEOUT, partial(os.stat, os.path.join(target, ".scoutfs", "pids")))
            deadline = time.monotonic() + BUSY_TIMEOUT
        time.sleep(_BUSY_PAUSE)


def _resume(given: str, line: UmountCommandLine) -> None:
    """Wait for a node that was detached earlier but is still leaving the cluster, or kill it if -f was given.

    Raises ScoutfsError if there is no such node.
    """
    target = os.path.realpath(given)
    leaving = registered(target)
    if line.lazy or not leaving:
        raise ScoutfsError(f"{given}: no ScoutFS volume is mounted here")
    for record in leaving:
        with MountProcess.of(record) as process:
            if line.force:
                process.kill()
                process.wait_for_exit(ANSWER_TIMEOUT)
            else:
                process.follow(lambda text: _print(target, f"waits: {text}"), partial(_warn, target))
                process.wait_for_exit(None)


# -- a forced unmount --------------------------------------------------------------------------------------------------


def _force(target: str, line: UmountCommandLine) -> None:
    """Ask the mount process to exit, kill it if it does not, and detach the mount point even if it is in use."""
    try:
        process = MountProcess.at(target)
    except ScoutfsError:
        process = MountProcess(None, registered_pids(target))
    with process:
        has_exited = process.abandon() and process.wait_for_exit(ANSWER_TIMEOUT)
        if not has_exited:
            process.kill()
            process.wait_for_exit(ANSWER_TIMEOUT)
    if line.verbose:
        _print(target, "its processes have exited")
    mounted = mounted_at(target)
    if mounted is not None and mounted.is_scoutfs:
        syscalls.detach(target, lazy=True, force=True)


def _warn(target: str, text: str) -> None:
    _print(target, f"warning: {text}")


def _print(target: str, text: str) -> None:
    _write(f"{target}: {text}")


def _write(text: str) -> None:
    # Use a single write, so that lines from different threads are not interleaved.
    sys.stderr.write(f"{PROGRAM}: {text}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    sys.exit(main())
