"""Main flow of the mount process, from the initial checks to its exit (spec 02 §1.3).

The steps, in order:

1. Check everything.
2. Register the node on this host and on the devices.
3. Fork the supervisor of the member.
4. Attach the directory.
5. Run the node until it has left.  After a fence, repeat steps 2, 3 and 5 for its successor.

A step that fails undoes the previous ones.
"""

import contextlib
import errno
import logging
import threading
import traceback
from collections.abc import Iterator
from typing import TextIO, cast

import trio

from scoutfs.client.connection.discovery import find, missing_members_text, read_quorum
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.host.background_log import LogStream
from scoutfs.host.linux import SHORTAGES
from scoutfs.host.paths import mount_name
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.host.workers import Tier, reserve_threads
from scoutfs.member.handle import MemberHandle, MemberOptions, spawn_member
from scoutfs.member.process import MonotonicClock
from scoutfs.mount.cluster.membership import WantedRole
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.fuse.init_flags import timeout_warning
from scoutfs.mount.host import syscalls
from scoutfs.mount.host.daemonize import ExitCode, LogFile, MountLog, Readiness
from scoutfs.mount.options import NOT_A_MEMBER
from scoutfs.mount.session import rundir
from scoutfs.mount.session.carried_state import CarriedState
from scoutfs.mount.session.context import MountContext
from scoutfs.mount.session.frontend import Frontends
from scoutfs.mount.session.host import Host
from scoutfs.mount.session.node import MountOutcome
from scoutfs.mount.session.preflight import MountRequest, Prepared, prepare
from scoutfs.mount.session.publication import Publication
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.startup import MountCommand, MountFailure
from scoutfs.mount.session.wiring import build_node
from scoutfs.storage.transfers import stop_collecting
from scoutfs.waits import LONG_WAIT, waits_text

_RESOURCE_ERRORS = SHORTAGES | {errno.EAGAIN}

RESERVE_THREADS = {
    Tier.STORAGE: 8,
    Tier.INVALIDATION: 8,
    Tier.REQUEST: 8,
    Tier.BACKGROUND: 2,
    Tier.REQUEST_CALL: 8,
    Tier.BACKGROUND_CALL: 2,
}
"""Number of worker threads to keep in reserve for each tier."""


def run_mount(request: MountRequest, readiness: Readiness, host: Host | None = None) -> int:
    """Mount, serve and leave; return the exit code of the process, after reporting it to `readiness`.

    host: None for the real one
    """
    host = host or Host()
    try:
        if request.namespace is not None:
            syscalls.enter_mount_namespace(request.namespace)
        with _naming_wait("the checks of", request, readiness):
            prepared = prepare(request, readiness.say, io=host.io)
    except (ScoutfsError, FormatError) as error:
        return _refuse(request, readiness, error)
    with prepared.volume:
        if request.fake:
            readiness.ready()
            return ExitCode.SUCCESS
        try:
            log_file = None if request.options.log is None else LogFile(request.options.log)
        except ScoutfsError as error:
            return _refuse(request, readiness, error)
        return _MountSession(host, prepared, readiness, log_file).run()


def exit_code(error: Exception) -> ExitCode:
    """Return the exit status of mount(8) for an error."""
    number = getattr(error, "errno", None)
    if number in _RESOURCE_ERRORS:
        return ExitCode.SYSTEM
    if isinstance(error, syscalls.AttachError):
        if number in (errno.EPERM, errno.EACCES):
            return ExitCode.USAGE
        if number in (errno.ENODEV, errno.ENOENT, errno.ENXIO):
            return ExitCode.SYSTEM
    return ExitCode.FAILURE


def _refuse(request: MountRequest, readiness: Readiness, error: Exception) -> ExitCode:
    if request.options.nofail and getattr(error, "errno", None) in (errno.ENOENT, errno.ENXIO, errno.ENOMEDIUM):
        readiness.ready()
        return ExitCode.SUCCESS
    code = exit_code(error)
    readiness.failed(code, str(error))
    return code


@contextlib.contextmanager
def _naming_wait(step: str, request: MountRequest, readiness: Readiness) -> Iterator[None]:
    """Tell the user if a step outside the event loop takes long.  Its thread ends with it, so a fork may follow.

    step: phrase that the paths of the devices complete
    """
    devices = " and ".join(filter(None, (request.options.metadev_path, request.source)))
    ended = threading.Event()

    def watch() -> None:
        if not ended.wait(LONG_WAIT):
            readiness.say(waits_text({f"{step} {devices}": LONG_WAIT}))

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(NoThread):
            stack.callback(start_thread(watch).join)
        stack.callback(ended.set)
        yield


class _MountSession:
    """One mount, which runs a series of nodes: a new one after each fence.  All setup steps are undone at the end."""

    def __init__(self, host: Host, prepared: Prepared, readiness: Readiness, log_file: LogFile | None) -> None:
        self._host = host
        self._request = prepared.request
        self._readiness = readiness
        self._resources = NodeResources(prepared, rundir.draw_rid(prepared.volume.fsid))
        """Resources of the current node."""
        self._member: MemberHandle | None = None
        """Member handle of the current node.  In a local variable, it would keep a fenced node in memory."""
        name = mount_name(prepared.volume.fsid, self._resources.rid)
        self._log = MountLog(name, foreground=self._request.options.foreground, file=log_file)
        self._options = RunningOptions(self._request.options, self._log, self._option_changed)
        self._publication = Publication(prepared, self._log)
        self._may_have_led = False
        """True if a node of this mount may have been the leader.  Other hosts then need its record to fence it."""

    def run(self) -> int:
        """Return the exit code of the process."""
        is_clean = False
        outcome: MountOutcome | ScoutfsError | FormatError
        try:
            with _naming_wait("the registration on", self._request, self._readiness):
                self._resources.register(self._log)
            with self._host.dedicated_process():
                outcome = self._serve()
            is_clean = outcome.is_clean
        except (ScoutfsError, FormatError) as error:
            outcome = error
            is_clean = not self._may_have_led
            if is_clean:
                with _naming_wait("the removal of the key from", self._request, self._readiness):
                    self._resources.remove_key()
        finally:
            self._publication.release_directory()
            self._publication.remove_node()
            self._resources.end(clean=is_clean)
            self._log.close()
        # The result is reported last, so that the mount command returns only when nothing is left.
        if not isinstance(outcome, MountOutcome):
            return _refuse(self._request, self._readiness, outcome)
        if outcome.failure is None:
            return ExitCode.SUCCESS
        self._readiness.failed(outcome.failure.code, outcome.failure.text)
        return outcome.failure.code

    def _serve(self) -> MountOutcome:
        """Attach the directory, and run nodes until one has left.  Raises ScoutfsError."""
        options = self._request.options
        prepared = self._resources.prepared
        role = WantedRole(options.finds_slot, options.slot, prepared.volume.quorum_config.slots.get(options.slot))
        self._member = None if options.norecovery else self._spawn_member()
        self._may_have_led = options.is_member
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self._log.running())
                reserve_threads(RESERVE_THREADS, self._log, self._host.isolated_tiers)
                self._resources.cover_aio()
                with _naming_wait("Linux to mount", self._request, self._readiness):
                    kernel = stack.enter_context(self._host.attached(prepared, self._log))
            except ScoutfsError:
                if self._member is not None:
                    self._member.reap()
                raise
            self._say("attached")
            if warning := timeout_warning():
                self._log(logging.WARNING, warning)
                self._say_delay(f"warning: {warning}")
            if options.is_member and options.wait is None:
                self._note_missing_majority()
            mount = MountContext(self._host, kernel, self._options, role, CarriedState(), self._publication, self._log)
            try:
                with contextlib.redirect_stderr(cast("TextIO", LogStream(self._log))):
                    return trio.run(self._run_nodes, mount, clock=MonotonicClock())
            except Exception as error:  # noqa: BLE001 (outermost frame: any error has to be reported)
                # The directory stays attached: programs must get errors, not the files below the mount point.
                self._log(logging.CRITICAL, f"internal error, nothing more is written: {_described(error)}")
                return MountOutcome(False, MountFailure(ExitCode.INTERNAL, f"internal error: {_described(error)}"))

    async def _run_nodes(self, mount: MountContext) -> MountOutcome:
        """Run the first node, and a successor after each fence."""
        frontends = Frontends(mount)
        trio.lowlevel.add_instrument(mount.stalls)

        async def run_node(
            command: MountCommand | None,
            task_status: trio.TaskStatus[MountOutcome | NodeResources],
        ) -> None:
            await build_node(mount, frontends, self._resources, self._member).run(command, task_status)
            await trio.lowlevel.checkpoint()  # the event loop refers to the tasks that have just ended
            self._host.free_memory()

        self._log_mounted()
        command = MountCommand(self._request.options.wait, self._say_delay, self._ready)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(frontends.run)
            result = await nursery.start(run_node, command)
            while isinstance(result, NodeResources):
                try:
                    self._switch_to(result)
                except ScoutfsError as error:
                    self._log(logging.CRITICAL, f"cannot rejoin: {error}; mount the volume again")
                    result = MountOutcome(False, MountFailure(exit_code(error), str(error)))
                else:
                    result = await nursery.start(run_node, None)
            nursery.cancel_scope.cancel()
        assert isinstance(result, MountOutcome)
        return result

    def _switch_to(self, successor: NodeResources) -> None:
        """Make the successor of a fenced node the current one.  Raises ScoutfsError.

        It is safe to fork: the event loop waits, and no other thread has touched the successor's objects.
        """
        self._publication.remove_node()
        stop_collecting()
        self._resources = successor
        self._may_have_led = True
        self._log(logging.INFO, f"rejoining the cluster with rid {successor.rid:016x}")
        self._log.name = mount_name(successor.prepared.volume.fsid, successor.rid)
        self._options.set("quorum_slot_nr", NOT_A_MEMBER)
        self._member = self._spawn_member()
        successor.cover_aio()

    def _spawn_member(self) -> MemberHandle:
        options = self._options.current
        resources = self._resources
        volume = resources.prepared.volume
        member_options = MemberOptions(
            heartbeat_timeout_ms=options.numbers["quorum_heartbeat_timeout_ms"],
            tcp_keepalive_timeout_ms=options.numbers["tcp_keepalive_timeout_ms"],
            log_merge_wait_timeout_ms=options.numbers["log_merge_wait_timeout_ms"],
            evict_timeout_ms=options.numbers["evict_timeout_ms"],
            local_fencing=options.local_fencing,
            keys=resources.shared_keys,
            may_serve=False,
        )
        slot = options.slot if options.is_member else None
        if slot is not None:
            self._say(f"starting the member of quorum slot {slot}")
        return spawn_member(
            volume,
            volume.super.quorum_config,
            slot,
            resources.rid,
            member_options,
            resources.registration,
            start_supervisor=self._host.start_supervisor,
            waiting=lambda: _naming_wait("the quorum member to start on", self._request, self._readiness),
        )

    def _option_changed(self, name: str, value: int) -> None:
        self._log(logging.INFO, f"{name} is {value} now")
        self._publication.options_changed(self._options.current)

    # -- messages ------------------------------------------------------------------------------------------------------

    def _note_missing_majority(self) -> None:
        """Warn that files cannot be used yet, if too few members are running for an election."""
        with contextlib.suppress(ScoutfsError), _naming_wait("a read of", self._request, self._readiness):
            quorum = read_quorum(self._resources.prepared.volume)
            if find(quorum) is None and (lacking := missing_members_text(quorum)):
                self._readiness.say(f"{lacking}; until then, file operations will block")

    def _log_mounted(self) -> None:
        options = self._request.options
        prepared = self._resources.prepared
        if options.norecovery:
            role = "without a cluster, as it is on the devices"
        elif options.is_member:
            role = f"as member of quorum slot {options.slot}"
        else:
            role = "as client"
        self._log(logging.INFO, f"mounted {prepared.volume.data_path} at {prepared.directory} {role}")

    def _ready(self) -> None:
        if self._publication.table_error:
            self._readiness.ready(ExitCode.TABLE, f"mounted, but {self._publication.table_error}")
        else:
            self._readiness.ready()

    def _say_delay(self, text: str) -> None:
        # In the foreground, the log shows the same line on the same terminal.
        if not self._request.options.foreground:
            self._readiness.say(text)

    def _say(self, text: str) -> None:
        if self._request.verbose:
            self._readiness.say(f"{self._resources.prepared.directory}: {text}")


def _described(error: BaseException) -> str:
    """Return an exception with the place where it was raised; for a group, describe each member."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(_described(inner) for inner in error.exceptions)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{error!r} at {frame.filename}:{frame.lineno}"
