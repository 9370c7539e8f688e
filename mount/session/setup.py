"""Mount process from the checks to the exit (spec 02 §1.3).

The order of steps: check everything; register the mount; fork the quorum member, before this process has an event loop
or a FUSE descriptor that the member could inherit; attach the directory; run the event loop until the mount has left.
A step that fails undoes the previous ones.  After a fence, the next life has a member and an event loop of its own.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import logging
import os
import signal
import socket
import sys
import traceback
from dataclasses import replace
from pathlib import Path
from typing import TextIO, cast

import pyfuse3
import trio

from scoutfs.client.connection.client import Client as ClusterClient
from scoutfs.client.connection.discovery import find, lacking_members_text, read_quorum
from scoutfs.client.connection.proofs import Proofs
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.block import FormatError
from scoutfs.format.quorum import SlotAddress
from scoutfs.host import sockets
from scoutfs.host.background_log import LogStream
from scoutfs.host.linux import SHORTAGES
from scoutfs.host.mount_table import mounted_at
from scoutfs.host.paths import mount_name
from scoutfs.host.workers import Tier, reserve_threads
from scoutfs.keys.current import CurrentKeys
from scoutfs.member.handle import MemberHandle, MemberOptions, spawn_member
from scoutfs.member.process import MonotonicClock
from scoutfs.mount.cluster.membership import Membership, WantedRole
from scoutfs.mount.cluster.shared_keys import MountKeys
from scoutfs.mount.control.health import ClusterHealth
from scoutfs.mount.control.state import NodeView
from scoutfs.mount.control.tree import RunningOptions
from scoutfs.mount.control.volume_options import LiveVolumeOptions
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.host import fuseblk, loop_devices, programs, syscalls, utab
from scoutfs.mount.host.daemonize import ExitCode, LogFile, MountLog, Readiness, not_ignored
from scoutfs.mount.host.malloc import reuse_freed_memory
from scoutfs.mount.host.privileges import ask_for_protection
from scoutfs.mount.options import NOT_A_MEMBER, NUMBERS, MountOptions, option_string
from scoutfs.mount.readonly.offline_client import OfflineClient
from scoutfs.mount.session import rundir
from scoutfs.mount.session.carried_state import CarriedState
from scoutfs.mount.session.endings import MountOutcome
from scoutfs.mount.session.guardian import Guardian
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.node import ENDING_SIGNALS, Node, SessionClient
from scoutfs.mount.session.preflight import MountRequest, Prepared, lacks_fence_daemon, prepare
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.writable import COMMIT_INTERVAL, ReadWriteAccess
from scoutfs.network.connection import Connected, connect
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.volume import Volume

_RESOURCE_ERRORS = SHORTAGES | {errno.EAGAIN}

RESERVE_THREADS = {Tier.STORAGE: 8, Tier.INVALIDATION: 8, Tier.REQUEST: 8, Tier.BACKGROUND: 2}
"""Numbers of worker threads that always exist."""

_GC_THRESHOLDS = 50_000, 10, 10
"""Thresholds of the garbage collector.  With the defaults, a tenth of the time of a create passes in it: new items are
objects that stay."""
_SWITCH_INTERVAL = 0.0001
"""Seconds after which a thread yields the interpreter: with the default, each request waits 5 ms for a merge."""


def run_mount(request: MountRequest, readiness: Readiness) -> int:
    """Mount, serve, and leave; return the exit code of the process, after it was reported to `readiness`."""
    try:
        if request.namespace is not None:
            syscalls.enter_mount_namespace(request.namespace)
        prepared = prepare(request, readiness.say)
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
        return _MountProcess(prepared.request, prepared, readiness, log_file).run()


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


class _MountProcess:
    """One mount.  All completed steps are undone at the end, also after an error."""

    def __init__(
        self, request: MountRequest, prepared: Prepared, readiness: Readiness, log_file: LogFile | None
    ) -> None:
        self._request, self._readiness = request, readiness
        self._options: MountOptions = request.options
        self._life, self._carried = NodeResources(prepared, rundir.draw_rid(prepared.volume.fsid)), CarriedState()
        name = mount_name(self._volume.fsid, self._rid)
        self._log = MountLog(name, foreground=self._options.foreground, file=log_file)
        self._keys = CurrentKeys(prepared.shared_keys)
        self._link: Path | None = None
        self._socket_path: Path | None = None
        self._recorded = False
        self._table_error = ""
        self._member_ran = False
        self._take_slot(self._options.slot)
        slot = self._options.slot
        self._role = WantedRole(self._options.finds_slot, slot, self._volume.quorum_config.slots.get(slot))
        self._running = RunningOptions(self._options, self._log, self._option_changed)
        self._member: MemberHandle | None = None
        self._writing: ReadWriteAccess | None = None

    @property
    def _prepared(self) -> Prepared:
        return self._life.prepared

    @property
    def _volume(self) -> Volume:
        return self._life.prepared.volume

    @property
    def _rid(self) -> int:
        return self._life.rid

    def run(self) -> int:
        clean = False
        outcome: MountOutcome | ScoutfsError | FormatError
        try:
            self._life.register(self._log)
            outcome = self._serve()
            clean = outcome.clean
        except (ScoutfsError, FormatError) as error:
            # nothing was attached; but a member that has run may have been elected, and then it needs fencing
            clean = not self._member_ran
            outcome = error
            if clean and self._volume.key is not None:
                self._volume.key.leave()
        finally:
            self._unpublish()
            self._remove_socket()
            self._life.end(clean=clean)
            self._log.close()
        # reported last: the parent returns only when nothing is left
        if not isinstance(outcome, MountOutcome):
            return _refuse(self._request, self._readiness, outcome)
        if outcome.code:
            self._readiness.failed(outcome.code, outcome.text)
        return outcome.code

    def _take_slot(self, slot: int) -> None:
        """Note the quorum slot, and its address: fence commands know this host by that, also after a replacement."""
        self._options = self._options.with_slot(slot)
        address = self._volume.quorum_config.slots.get(slot)
        self._slot_address = "" if address is None else address.address

    def _serve(self) -> MountOutcome:
        if not self._options.read_only:
            reuse_freed_memory()
        sys.setswitchinterval(_SWITCH_INTERVAL)
        gc.freeze()
        gc.set_threshold(*_GC_THRESHOLDS)
        # from here on there are steps to undo: signals stay blocked until the event loop handles them
        signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
        ask_for_protection()
        guardian = Guardian()
        try:
            return self._serve_guarded(guardian)
        finally:
            guardian.dismiss()
            loop_devices.remove_unused()

    def _serve_guarded(self, guardian: Guardian) -> MountOutcome:
        member = self._member = None if self._options.norecovery else self._spawn_member()
        self._member_ran = self._options.is_member
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self._log.running())
                reserve_threads(RESERVE_THREADS, self._log)
                self._cover_aio()
                attached = self._attach()
            except ScoutfsError:
                if member is not None:
                    member.reap()
                raise
            guardian.guard(attached.device, attached.fuse)
            self._say("attached")
            if self._options.is_member and self._options.wait is None:
                self._note_missing_majority()
            stack.callback(os.close, attached.fuse)
            for number in not_ignored(*ENDING_SIGNALS):
                old = signal.signal(number, lambda number, frame: self._carried.signals.append(number))
                stack.callback(signal.signal, number, old)
            notifications = Notifications(
                attached.fuse,
                attached.drop_unused,
                attached.probe_size,
                attached.revalidate,
                attached.walk,
                attached.start_write_back,
            )
            while isinstance(outcome := self._run_loop(attached, notifications), NodeResources):
                self._begin(outcome)
            return outcome

    def _cover_aio(self) -> None:
        if self._life.registration is not None:
            self._life.registration.cover_aio()

    def _successor(self) -> NodeResources:
        """Return the next life, which begins as a client; called in a thread."""
        options = replace(self._running.given.with_slot(NOT_A_MEMBER), finds_slot=False)
        return self._life.successor(replace(self._request, options=options), self._log)

    def _begin(self, life: NodeResources) -> None:
        """Continue as another life.  Raises ScoutfsError.

        The other threads of this process are idle, or blocked in the kernel, so it can fork.
        """
        self._unlink()
        self._remove_socket()
        programs.end_all()
        self._life, self._member, self._writing = life, None, None
        self._log(logging.INFO, f"rejoining the cluster with rid {life.rid:016x}")
        self._log.name = mount_name(self._volume.fsid, life.rid)
        self._keys, self._member_ran = CurrentKeys(life.prepared.shared_keys), True
        self._running.set("quorum_slot_nr", NOT_A_MEMBER)
        try:
            self._member = self._spawn_member()
            self._cover_aio()
        except ScoutfsError as error:
            self._log(logging.CRITICAL, f"cannot rejoin: {error}; mount the volume again")
            raise

    def _note_missing_majority(self) -> None:
        """Tell the user of a member that files cannot be used yet, if too few members run for an election."""
        with contextlib.suppress(ScoutfsError):
            quorum = read_quorum(self._volume)
            if find(quorum) is None and (lacking := lacking_members_text(quorum)):
                self._readiness.say(f"{lacking}; until then, file operations will block")

    def _run_loop(self, attached: KernelConnection, notifications: Notifications) -> MountOutcome | NodeResources:
        try:
            with contextlib.redirect_stderr(cast("TextIO", LogStream(self._log))):
                return trio.run(self._serve_until_left, attached, notifications, clock=MonotonicClock())
        except Exception as error:  # noqa: BLE001 (outermost frame: any error has to be reported)
            # the directory stays attached: programs must get errors, not the files below the mount point
            self._log(logging.CRITICAL, f"internal error, nothing more is written: {_described(error)}")
            return MountOutcome(False, ExitCode.INTERNAL, f"internal error: {_described(error)}")
        finally:
            pyfuse3.close(unmount=False)

    def _spawn_member(self) -> MemberHandle:
        numbers, registration = self._running, self._life.registration
        member_options = MemberOptions(
            heartbeat_timeout_ms=numbers["quorum_heartbeat_timeout_ms"],
            tcp_keepalive_timeout_ms=numbers["tcp_keepalive_timeout_ms"],
            log_merge_wait_timeout_ms=numbers["log_merge_wait_timeout_ms"],
            evict_timeout_ms=numbers["evict_timeout_ms"],
            local_fencing=self._options.local_fencing,
            keys=self._keys,
            may_serve=False,
        )
        slot = self._options.slot if self._options.is_member else None
        if slot is not None:
            self._say(f"starting the member of quorum slot {slot}")
        return spawn_member(
            self._volume, self._volume.super.quorum_config, slot, self._rid, member_options, registration
        )

    def _attach(self) -> KernelConnection:
        directory, root_mode = self._prepared.directory, self._prepared.root.inode.mode
        source, is_fuseblk = self._volume.data_path, True
        try:
            fuse = fuseblk.attach(source, directory, self._options, root_mode=root_mode, fsid=self._volume.fsid)
        except ScoutfsError as error:
            fuse, is_fuseblk = syscalls.attach(source, directory, self._options, root_mode=root_mode), False
            if not self._options.read_only:
                text = f"sync(1) does not reach this mount, which commits changes every {COMMIT_INTERVAL:.0f} s instead"
                self._log(logging.INFO, f"{text}: {error}")
        mounted = mounted_at(directory)
        return KernelConnection(directory, fuse, "" if mounted is None else mounted.device, is_fuseblk)

    def _option_changed(self, name: str, value: int) -> None:
        self._log(logging.INFO, f"{name} is {value} now")
        if name == "quorum_slot_nr":
            self._take_slot(value)
            if self._life.registration is not None:
                with contextlib.suppress(OSError):
                    self._life.registration.set_slot(value, self._slot_address)
        elif self._member is not None:
            self._member.set_option(name, value)
        if self._writing is not None:
            self._writing.option_changed(name)
        if self._recorded:
            # mount(8) passes the recorded options again for a remount
            self._record_options()

    async def _serve_until_left(
        self, attached: KernelConnection, notifications: Notifications
    ) -> MountOutcome | NodeResources:
        counters, member, options = Counters(), self._member, self._running

        async def change_keys(path: str) -> None:
            await keys.change(path, member.set_keys if member and member.alive else None, lambda: client.connected)
            self._options = options.given = replace(self._options, key_file=path)
            if self._recorded:
                self._record_options()

        keys = MountKeys(self._keys, self._volume, self._rid, self._connect, self._log)
        client: SessionClient
        health: ClusterHealth | None = None
        volume_options = LiveVolumeOptions(self._volume, None)
        membership: Membership | None = None
        if member is None:
            client = OfflineClient(self._volume)
        else:
            client = connected = self._client(counters, keys)
            volume = self._volume
            connected.writes = not self._options.read_only
            connected.is_confirmed_dead = lambda: is_confirmed(
                volume.meta, volume.fsid, volume.quorum_config, self._rid
            )
            membership = Membership(volume, connected, member, options, keys.check, change_keys, self._log, self._role)
            volume_options = LiveVolumeOptions(self._volume, connected.ask)
            health = ClusterHealth(
                connected, lambda: None if member.slot is None else member.alive, self._lacks_fencing
            )
            if not self._options.read_only:
                self._writing = ReadWriteAccess(
                    self._volume, connected, notifications, options, self._log, is_synced=attached.is_fuseblk
                )

        listening = self._publish()
        view = NodeView(
            volume=self._volume,
            rid=self._rid,
            options=options,
            connection=client,
            handle=member,
            own_counters=counters,
            log=self._log,
            volume_options=volume_options,
            control_path=str(self._socket_path or ""),
            health=health,
            keys=self._keys,
        )
        running = Node(
            attached,
            self._prepared.root,
            view,
            client,
            member,
            writing=self._writing,
            listening=listening,
            membership=membership,
            on_detached=self._unpublish,
            carried=self._carried,
            successor=self._successor,
        )
        # the binding closes its descriptor at the end of the life
        pyfuse3.init(running.operations, f"/dev/fd/{os.dup(attached.fuse)}", set())
        if self._carried.fences:
            gc.collect()  # the caches of the previous life
            return await running.run(None, None)
        role = f"as member of quorum slot {self._options.slot}" if self._options.is_member else "as client"
        if self._options.norecovery:
            role = "without a cluster, as it is on the devices"
        self._log(logging.INFO, f"mounted {self._volume.data_path} at {attached.directory} {role}")
        # in the foreground, the log goes to the same terminal
        say = None if self._options.foreground else self._readiness.say
        return await running.run(self._ready, self._options.wait, say)

    def _lacks_fencing(self) -> bool:
        has_key = self._prepared.needs_key and self._options.local_fencing
        return not has_key and lacks_fence_daemon(self._volume, self._options)

    def _ready(self) -> None:
        if self._table_error:
            self._readiness.ready(ExitCode.TABLE, f"mounted, but {self._table_error}")
        else:
            self._readiness.ready()

    async def _connect(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        return await connect(address, keepalive_ms, source=self._slot_address)

    def _client(self, counters: Counters, keys: MountKeys) -> ClusterClient:
        fencer = LocalFencer(fsid=self._volume.fsid, own_rid=self._rid)
        return ClusterClient(
            self._volume,
            self._rid,
            member=self._options.is_member,
            keepalive_ms=self._options.numbers["tcp_keepalive_timeout_ms"],
            log=self._log,
            counters=counters,
            dial=keys.dial,
            proofs=Proofs(fencer, self._volume) if self._options.local_fencing else None,
        )

    # -- links, sockets and records of the mount -----------------------------------------------------------------------

    def _publish(self) -> socket.socket | None:
        """Create the link, the socket and the entry in the table of options; none of them is vital."""
        directory = self._prepared.directory
        listening = None
        try:
            self._link = rundir.publish_link(self._volume.fsid, self._rid, directory)
            self._socket_path = rundir.socket_path(self._link)
        except OSError as error:
            level = logging.WARNING if os.geteuid() == 0 else logging.INFO
            self._log(level, f"no link for the fence daemon: {error}")
            private = rundir.private_directory()
            if private is not None:
                self._socket_path = private / f"{mount_name(self._volume.fsid, self._rid)}.socket"
        if self._socket_path is not None:
            try:
                listening = sockets.listening_socket(self._socket_path)
            except OSError as error:
                self._log(logging.WARNING, f"umount, remounts and membership changes cannot reach this mount: {error}")
                self._socket_path = None
        self._record_options()
        return listening

    def _record_options(self) -> None:
        """Record the options for mount(8), with their present values."""
        if os.geteuid() != 0 or not self._request.record:
            return
        numbers = {name: self._running[name] for name in NUMBERS}
        items = [option_string(self._options, numbers), *self._options.recorded]
        try:
            utab.record(self._volume.data_path, self._prepared.directory, ",".join(items))
            self._recorded = True
        except OSError as error:
            text = f"mount(8) will not show the options: {error}"
            self._log(logging.WARNING, text)
            # a missing or read-only directory means that there is no table; mount(8) has an exit code for other errors
            if error.errno not in (errno.ENOENT, errno.EROFS, errno.EACCES):
                self._table_error = text

    def _unpublish(self) -> None:
        """Undo `_publish` as soon as the directory is free for other mounts."""
        self._unlink()
        if self._recorded:
            self._recorded = False
            with contextlib.suppress(OSError):
                utab.remove(self._prepared.directory)

    def _unlink(self) -> None:
        if self._link is not None:
            rundir.remove(self._link)
            self._link = None

    def _remove_socket(self) -> None:
        if self._socket_path is not None:
            rundir.remove(self._socket_path)
            self._socket_path = None

    def _say(self, text: str) -> None:
        if self._request.verbose:
            self._readiness.say(f"{self._prepared.directory}: {text}")


def _described(error: BaseException) -> str:
    """Return an exception with the place where it was raised; for a group, those of its members."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(_described(inner) for inner in error.exceptions)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{error!r} at {frame.filename}:{frame.lineno}"
