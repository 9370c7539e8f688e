"""`umount.scoutfs`: a command, and the helper that umount(8) runs for ScoutFS mounts, also those of the kernel module.

The kernel detaches a FUSE filesystem immediately.  This command returns only when the mount has left its cluster:
farewell sent, server stopped, devices closed, processes ended (spec 02 §1.3).
"""

from __future__ import annotations

import contextlib
import errno
import getopt
import os
import shlex
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.mount_table import FUSE_TYPES, MountEntry, mount_table, mounted_at
from scoutfs.host.paths import absolute
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.mount.commands import kernel_module
from scoutfs.mount.commands.mount_process import ANSWER_TIMEOUT, MountProcess, live_records, registered, registered_pids
from scoutfs.mount.commands.usage import inform
from scoutfs.mount.host import syscalls, utab
from scoutfs.mount.host.daemonize import ExitCode
from scoutfs.mount.options import MountFlag

PROGRAM = "umount.scoutfs"

USAGE = """\
usage: umount.scoutfs [-flnrv] DIRECTORY...

Unmount ScoutFS volumes and wait until the nodes have left their clusters.  Nodes can leave in any order, but need a
member to commit their changes.  A node that has to wait prints the reason.  If the command is interrupted, the mount
processes continue in the background; run the same command again to wait for them, or with -f to kill them.

  -f, --force      shut down immediately; the node writes nothing more, and the cluster must fence it
  -l, --lazy       detach the directory immediately; the node leaves once the mount is no longer in use
  -r, --read-only  if the directory is in use, make it read-only
  -n, --no-mtab    accepted and ignored
  -v, --verbose    print each step
  -h, --help       show this help
  -V, --version    show the version

examples:
  umount.scoutfs /mnt/scoutfs
  umount.scoutfs /mnt/a /mnt/b /mnt/c      # first those without a quorum slot, then the members

exit status: 0 unmounted, 1 usage error or not permitted, 2 system error, 8 interrupted, 32 failed, 64 some directories
were unmounted, and others were not
"""

BUSY_TIMEOUT = 1.0
"""Seconds in which a busy directory may become free: the fence daemon opens files in it regularly."""

_BUSY_PAUSE = 0.02
_TOGETHER_TIMEOUT = 2.0
"""Seconds in which mounts that one command unmounts may wait for each other without a message."""
_JOIN_MAX = 0.5
"""Maximum seconds of one wait for a thread: a signal right before the system call does not interrupt it."""


@dataclass(frozen=True, slots=True)
class UmountCommandLine:
    """A parsed command line."""

    targets: tuple[str, ...]
    force: bool = False
    lazy: bool = False
    read_only: bool = False
    verbose: bool = False
    namespace: str | None = None

    def flags(self) -> list[str]:
        """Return the options for umount(8)."""
        options = {"-f": self.force, "-l": self.lazy, "-r": self.read_only, "-v": self.verbose}
        return [name for name, given in options.items() if given]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line `argv` (`sys.argv` by default); return the exit status of umount(8)."""
    open_missing_streams()
    arguments = list(sys.argv[1:] if argv is None else argv)
    informed = inform(PROGRAM, USAGE, arguments)
    if informed is not None:
        return informed
    try:
        line = parse_command_line(arguments)
    except UsageError as error:
        print(f"{PROGRAM}: {error}\n{PROGRAM}: see umount.scoutfs --help", file=sys.stderr)
        return ExitCode.USAGE
    try:
        if line.namespace is not None:
            syscalls.enter_mount_namespace(line.namespace)
    except ScoutfsError as error:
        return _failed(error)
    return _unmount_all(line)


def parse_command_line(arguments: Sequence[str]) -> UmountCommandLine:
    """Parse the arguments of a command line, in which options may follow the directories; raises UsageError."""
    try:
        pairs, words = getopt.gnu_getopt(
            list(arguments), "flnrvt:N:", ["force", "lazy", "no-mtab", "read-only", "verbose"]
        )
    except getopt.GetoptError as error:
        raise UsageError(error.msg) from error
    flags = {name.lstrip("-")[0] for name, _ in pairs}
    if not words:
        raise UsageError("no directory was given")
    namespace = next((value for name, value in pairs if name == "-N"), None)
    return UmountCommandLine(
        tuple(dict.fromkeys(words)), "f" in flags, "l" in flags, "r" in flags, "v" in flags, namespace
    )


def _unmount_all(line: UmountCommandLine) -> int:
    """Unmount all directories; return the exit status.

    Mounts without a quorum slot go first, since they need a server.  Members leave concurrently: beside members of the
    kernel module, the last ones can only leave together.
    """
    statuses: dict[str, int] = {}

    def unmount(target: str) -> None:
        statuses[target] = _unmount(target, line)

    try:
        clients = [target for target in line.targets if len(line.targets) > 1 and _is_client(target)]
        for targets in (clients, [target for target in line.targets if target not in clients]):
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
    # a thread without a status has printed a traceback
    found = {statuses.get(target, int(ExitCode.INTERNAL)) for target in line.targets}
    if len(found) == 1:
        return found.pop()
    return ExitCode.SOME if ExitCode.SUCCESS in found else ExitCode.FAILURE


def _is_client(target: str) -> bool:
    """Return True if the mount at `target` is known to have no quorum slot."""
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
    # do not end a mount through one of its bind mounts, if its own directory is known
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
    """Return the ScoutFS mount at a directory or of a device, None if there is none.

    It may be a mount of the kernel module.
    """
    types = (*FUSE_TYPES, kernel_module.TYPE)
    table = mount_table()
    path_from_root = absolute(target)
    # try the path without following it first: its mount process may be dead or hang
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
    """Return the other directories that show the same mount or a part of it: bind mounts."""
    return [
        entry.target for entry in mount_table() if entry.device == mounted.device and entry.mount_id != mounted.mount_id
    ]


def _mount_point(mounted: MountEntry) -> str:
    """Return the directory at which the mount process attached a mount, empty if it is not known."""
    points = {record.mount_point for record in live_records(lambda record: mounted.source in record.devices)}
    table = mount_table()
    shown = [point for point in points if (entry := mounted_at(point, table)) and entry.device == mounted.device]
    return shown[0] if shown else ""


# -- a clean unmount ---------------------------------------------------------------------------------------------------


def _leave(mounted: MountEntry, line: UmountCommandLine, *, has_bind_mounts: bool) -> None:
    """Detach a directory, and wait until the mount has left.

    With bind mounts it leaves after the last one is unmounted.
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
            detach_patiently(target)
        except syscalls.AttachError as error:
            if line.read_only and error.errno == errno.EBUSY:
                syscalls.remount(target, MountFlag.RDONLY)
                _print(target, "is in use: remounted read-only")
                return
            if error.errno == errno.EBUSY:
                text = f"{error}: `fuser -vm {shlex.quote(target)}` lists the processes, and -l detaches it anyway"
                raise syscalls.AttachError(text, errno.EBUSY) from error
            raise
        # checked only now: with mount propagation, others may have been unmounted too
        bind_mounts = _bind_mounts(mounted)
        if line.verbose:
            still = f"; the volume is still mounted at {', '.join(bind_mounts)}" if bind_mounts else ""
            _print(target, f"detached{still}")
        if bind_mounts:
            return
        with _reasons_to_wait(target, _TOGETHER_TIMEOUT if len(line.targets) > 1 else 0.0) as say:
            process.follow(say, partial(_warn, target))
            process.await_end(None)


@contextlib.contextmanager
def _reasons_to_wait(target: str, delay: float) -> Iterator[Callable[[str], None]]:
    """Yield a function that prints why a mount waits, unless it has left within `delay` seconds."""
    timers: list[threading.Timer] = []

    def say(text: str) -> None:
        timers.append(threading.Timer(delay, _print, (target, f"waits: {text}")))
        timers[-1].daemon = True
        timers[-1].start()

    try:
        yield say if delay else lambda text: _print(target, f"waits: {text}")
    finally:
        for timer in timers:
            timer.cancel()


def detach_patiently(target: str) -> None:
    """Detach the directory; retry while it is busy, up to `BUSY_TIMEOUT`.  Raises AttachError."""
    deadline = time.monotonic() + BUSY_TIMEOUT
    while True:
        try:
            syscalls.detach(target)
            return
        except syscalls.AttachError as error:
            if error.errno != errno.EBUSY or time.monotonic() >= deadline:
                raise
        time.sleep(_BUSY_PAUSE)


def _resume(given: str, line: UmountCommandLine) -> None:
    """Wait for, or end, a mount that was detached earlier and has not left yet.

    Raises ScoutfsError if there is none.
    """
    target = os.path.realpath(given)
    leaving = registered(target)
    if line.lazy or not leaving:
        raise ScoutfsError(f"{given}: no ScoutFS volume is mounted here")
    for record in leaving:
        with MountProcess.of(record) as process:
            if line.force:
                process.kill()
                process.await_end(ANSWER_TIMEOUT)
            else:
                process.follow(lambda text: _print(target, f"waits: {text}"), partial(_warn, target))
                process.await_end(None)


# -- a forced unmount --------------------------------------------------------------------------------------------------


def _force(target: str, line: UmountCommandLine) -> None:
    """End the mount process, by request or by a signal, and detach the directory even if it is in use."""
    try:
        process = MountProcess.at(target)
    except ScoutfsError:
        process = MountProcess(None, registered_pids(target))
    with process:
        if not (process.abandon() and process.await_end(ANSWER_TIMEOUT)):
            process.kill()
            process.await_end(ANSWER_TIMEOUT)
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
    # one write, so that lines of several threads do not mix
    sys.stderr.write(f"{PROGRAM}: {text}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    sys.exit(main())
