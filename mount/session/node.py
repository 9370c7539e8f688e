"""Event loop of a running mount: its tasks, the events that end it, and the steps of leaving (spec 02 §1.3, §8.3).

There is one loop for each life, in the mount process.  Its tasks are the link to the quorum member, the client, the
FUSE loop, the signals and the control socket.  The first event that ends the mount decides the way it leaves.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import select
import signal
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol, cast

import pyfuse3
import trio

from scoutfs.client.connection.client import FENCED
from scoutfs.client.connection.renewals import Renewals
from scoutfs.errors import ScoutfsError
from scoutfs.host.paths import mount_name
from scoutfs.host.workers import Tier, offload, run_in_thread
from scoutfs.metadata.free_space import Statfs as StoredStatfs
from scoutfs.metadata.free_space import read_statfs
from scoutfs.mount.cluster.detached_fences import serve_detached_fences
from scoutfs.mount.cluster.device_key import keep_key
from scoutfs.mount.cluster.duplicate_hosts import answer_questions
from scoutfs.mount.cluster.membership import Membership
from scoutfs.mount.control.control_dentry import ControlDentry
from scoutfs.mount.control.listener import ControlListener
from scoutfs.mount.control.metrics import MountMetrics
from scoutfs.mount.control.state import ConnectionState, MemberProcess, NodeView
from scoutfs.mount.control.tree import control_directory
from scoutfs.mount.fuse.backlog import Backlog
from scoutfs.mount.fuse.free_space import FreeSpace, NoChanges
from scoutfs.mount.fuse.handlers import Files
from scoutfs.mount.fuse.notify import BlockingNotifications, Notifications
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.fuse.statfs import ReportedSpace
from scoutfs.mount.host import syscalls
from scoutfs.mount.host.daemonize import ExitCode, not_ignored, notify_service_manager
from scoutfs.mount.ioctl.call import Cluster, MountParts
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.ioctl.recalls import RecallRelay
from scoutfs.mount.ioctl.requests import handlers
from scoutfs.mount.readonly.files import ReadOnlyFiles
from scoutfs.mount.readonly.volume_reader import RootsSource, VolumeReader
from scoutfs.mount.readwrite.loss_reports import LOSS_TEXT, is_untold
from scoutfs.mount.session.carried_state import CarriedState
from scoutfs.mount.session.dispatch import Operations, RequestErrors
from scoutfs.mount.session.endings import Departure, MountOutcome
from scoutfs.mount.session.expiry import invalidate_without_lease
from scoutfs.mount.session.kernel_connection import KernelConnection
from scoutfs.mount.session.rejoining import Rejoining
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.retirement import evict_retired
from scoutfs.mount.session.writable import ReadWriteAccess
from scoutfs.storage.reservations import MountKey
from scoutfs.storage.volume import Volume

IDLE_TASKS, MAX_TASKS = 32, 1 << 20
"""Tasks that are kept for requests, and their limit.  That is out of reach: there not even an interrupt is read."""

READAHEAD_KB = 4096
"""Readahead of the kernel in KiB: four requests of the maximum size."""

ENDING_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""Signals that unmount; SIGHUP only in the foreground."""

USE_TIMEOUT = 3.0
"""Seconds after which a waiting umount command is told that the mount is still in use."""

WAIT_TIMEOUT = 1.5
"""Seconds after which a mount command that waits for the filesystem reports the reason, and interval of its checks."""

UNREACHED_TIMEOUT = 3.0
"""Seconds after which the member reports an elected leader whose server refuses connections."""

UNREACHED_INTERVAL = 0.4
"""Interval in seconds of these reports: leaders read the quorum blocks once a second."""

HOLD_INTERVAL = 0.5
"""Interval in seconds of the attempts to hold the devices, while another mount does that without sharing it."""

CONTROL_TIMEOUT = 1.0
"""Seconds that a lookup of `.scoutfs` may delay the readiness of the mount."""

ADMISSION_TIMEOUT = 5.0
"""Seconds for which a mount command without `wait` waits for a connected server to admit the mount."""

ABORT_TIMEOUT = 5.0
"""Seconds in which a mount may leave cleanly after umount2(2) with MNT_FORCE has removed its last directory."""
ABORT_CHECKS = 10
"""Number of checks in that time for a directory or a command that refers to the mount."""

DRAIN_TIMEOUT = 3.0
"""Seconds for the last requests of a life to be answered, and again for their replies to be written."""
DRAIN_POLL = 0.005

DETACH_TIMEOUT = 5.0
"""Timeout in seconds for detaching the directory of an abandoned mount."""


class SessionClient(ConnectionState, RootsSource, Protocol):
    """The client of this mount, see `scoutfs.client`."""

    on_end: Callable[[str], str]
    refusal: str

    @property
    def renewals(self) -> Renewals | None: ...
    @property
    def ended(self) -> trio.Event: ...
    @property
    def tried(self) -> trio.Event: ...
    @property
    def refused(self) -> trio.Event: ...
    @property
    def unreached_since(self) -> float | None: ...
    @property
    def stays_recorded(self) -> bool: ...
    async def run(self, *, task_status: trio.TaskStatus[None] = ...) -> None: ...
    async def statfs(self) -> ReportedSpace: ...
    async def wait_usable(self) -> None: ...
    async def farewell(self, report_delay: Callable[[str], None], /) -> None: ...
    async def confirm_end(self) -> None: ...
    def leased(self, volume: Volume, /) -> Volume: ...
    def end(self, reason: str, /) -> None: ...
    def abandon(self) -> None: ...


class SessionMember(MemberProcess, Protocol):
    """The member of this mount, see `scoutfs.member.handle`."""

    found_fenced: trio.Event

    async def run(self, log: Callable[[int, str], None], task_status: trio.TaskStatus[None] = ...) -> None: ...
    async def leave(self) -> None: ...
    def report_unreachable_server(self) -> None: ...
    def let_serve(self) -> None: ...
    def kill(self) -> None: ...


class Node:
    """One life of a mount whose directory is attached.

    root: snapshot of the root directory
    writing: None for a read-only mount
    listening: control socket
    membership: None for a mount without a cluster
    on_detached: called as soon as the directory is free for other mounts
    successor: see `Rejoining`
    """

    def __init__(
        self,
        attached: KernelConnection,
        root: RootDirectory,
        view: NodeView,
        client: SessionClient,
        member: SessionMember | None,
        *,
        writing: ReadWriteAccess | None = None,
        listening: socket.socket | None,
        membership: Membership | None,
        on_detached: Callable[[], None],
        carried: CarriedState,
        successor: Callable[[], NodeResources],
    ) -> None:
        self._attached, self._view, self._client, self._member = attached, view, client, member
        self._writing, self._listening, self._on_detached = writing, listening, on_detached
        self._membership, self._log = membership, view.log
        self._departure: Departure | None = None
        self._ending, self._forced, self._session_over = trio.Event(), trio.Event(), trio.Event()
        obey = None if membership is None else membership.obey
        self._commands = ControlListener(obey, self._ending, partial(self._end_as, Departure.FORCED), self._report_use)
        self._control = ControlDentry(attached.open_control, attached.is_mounted, client)
        self._keeping_key, self._key_kept = trio.CancelScope(), trio.Event()
        self._carried, self._next_life = carried, cast(NodeResources | None, None)
        self._holders_told = trio.Event()
        self._aborted = False
        self._fuse_poll = select.poll()
        self._fuse_poll.register(attached.fuse, 0)
        acl = view.options.given.acl
        errors = RequestErrors(self._log, client.ended.is_set)
        self._free_space = FreeSpace(
            client.statfs,
            partial(run_in_thread, _stored_statfs, view.volume),
            lambda: client.connected,
            NoChanges() if writing is None else writing.space,
        )
        # a mount of a live volume must not hide damage
        reader = VolumeReader(client.leased(view.volume), client, self._log, tolerant=view.options.given.norecovery)
        callers, locks = Callers(attached.fuse, attached.device, self._log), None
        if writing is not None:
            files: Files = writing.files(root, errors.damaged, attached.device, carried.lost_changes, acl=acl)
            locks = writing.lock_handlers(callers, lambda: self.operations.unanswered())
            waiters, buffers = writing.runner.staging.waiters, writing.runner.buffers
        else:
            files = ReadOnlyFiles(reader, root, self._log, errors.damaged, Notifications(attached.fuse), acl=acl)
            waiters, buffers = files.waiters, files.buffers
        carried.tree.root = control_directory(view)
        self.operations: Operations = Operations(
            attached.fuse,
            files,
            carried.tree,
            self._free_space.statfs,
            errors,
            self._log,
            root_ctime=root.inode.ctime,
            acl=acl,
            keeps_pages=writing is not None,
            owner=(os.geteuid(), os.getegid()),
            connection_lost=self._connection_lost,
            waiting_for=lambda: view.waiting_text().strip() if writing is None else writing.waiting_for,
            before_unmount=self._before_unmount,
            file_locks=locks,
            notifications=None if writing is None else writing.notifications,
            project_of=None if writing is None else writing.project_space.account,
            backlog=Backlog(buffers),
        )
        self.operations.raw_handler.mapped = writing and writing.cache.pages.mapped
        carried.give_to(self.operations, None if writing is None else writing.cache)
        self._rejoining = Rejoining(view, self.operations, writing, carried, attached, successor)
        client.on_end = self._rejoining.ended
        # a mount without a cluster asks its client only for the free space
        runner, cluster = None if writing is None else writing.runner, cast(Cluster, client)
        self._relay = RecallRelay(waiters, cluster, self.operations.unanswered, self._log)
        parts = MountParts(runner, cluster, reader, view.rid, attached.is_fuseblk, view.options.given, self._relay)
        self.operations.ioctls.update(handlers(parts, callers))
        if writing is not None and writing.file_locks is not None:
            view.list_locks = writing.file_locks.listing
        view.metrics = MountMetrics(
            self._free_space.statfs, self.operations, view.counters, writing, view.health, carried.fields
        )
        view.errors_text, view.request_count = errors.text, self.operations.raw_handler.count
        if writing is not None:
            view.failing_text = lambda: writing.failing
        view.requests_text = lambda: self.operations.inflight.text(trio.current_time())

    async def run(
        self, ready: Callable[[], None] | None, wait: float | None, say: Callable[[str], None] | None = None
    ) -> MountOutcome | NodeResources:
        """Serve until the mount ends and has left, or until it has a next life after a fence.

        `ready` is called once it serves, or if `wait` seconds are given, once it is usable.  `say` gets the reasons why
        it is not usable yet.  No command waits for a later life: its `ready` is None.
        """
        failure: MountOutcome | None = None
        clean = False
        async with trio.open_nursery() as nursery:
            await nursery.start(self._take_signals)
            if self._member is not None:
                await nursery.start(self._member.run, self._log)
                nursery.start_soon(self._report_unreached, self._member)
                nursery.start_soon(self._end_with_member, self._member)
                nursery.start_soon(self._withdraw_if_refused, self._member)
            nursery.start_soon(self._end_with_client)
            if self._writing is not None:
                await nursery.start(self._writing.run)
            await nursery.start(self._client.run)
            nursery.start_soon(self.operations.inflight.watch)
            nursery.start_soon(self._free_space.run)
            nursery.start_soon(self._serve_kernel)
            nursery.start_soon(self._hold_devices)
            nursery.start_soon(evict_retired, self.operations, self._attached.drop_unused)
            if (renewals := self._client.renewals) is not None:
                notifications = BlockingNotifications(Notifications(self._attached.fuse))
                cache = None if self._writing is None else self._writing.cache
                nursery.start_soon(invalidate_without_lease, renewals, self.operations, notifications, cache)
                nursery.start_soon(self._relay.run, None if self._writing is None else self._writing.runner.staging)
            if self._view.volume.key is not None:
                nursery.start_soon(self._keep_key, self._view.volume.key)
            nursery.start_soon(self._keep_control_cached)
            if self._membership is not None:
                nursery.start_soon(self._change_membership, self._membership)
            if self._listening is not None:
                nursery.start_soon(self._commands.serve, self._listening)
            with trio.move_on_after(CONTROL_TIMEOUT):
                await self._control.cached.wait()
            failure = None if ready is None else await self._become_ready(ready, wait, say)
            await self._wait_for_end()
            if self._next_life is None:
                clean = await self._leave()
                self._commands.warn(LOSS_TEXT, partial(is_untold, self._carried.lost_changes))
            else:
                await self._stop_serving()
            nursery.cancel_scope.cancel()
        if self._next_life is not None:
            return self._next_life
        return MountOutcome(clean) if failure is None else MountOutcome(clean, failure.code, failure.text)

    async def _report_unreached(self, member: SessionMember) -> None:
        """Make the member write its quorum block while the leader's server is unreachable: then that leader resigns."""
        while True:
            await trio.sleep(UNREACHED_INTERVAL)
            since = self._client.unreached_since
            if since is not None and trio.current_time() - since >= UNREACHED_TIMEOUT:
                member.report_unreachable_server()

    async def _change_membership(self, membership: Membership) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(membership.take_wanted_slot)
            nursery.start_soon(answer_questions, self._view.volume, self._view.rid, self._client.ended)
            await _cancel_on(self._ending, nursery.cancel_scope)

    async def _end_with_client(self) -> None:
        """Stop those who act in the name of a life that has ended: the member, and the holders of file locks."""
        await self._client.ended.wait()
        if self._member is not None:
            self._member.kill()
        await self._rejoining.signal_lock_holders()
        self._holders_told.set()

    async def _end_with_member(self, member: SessionMember) -> None:
        """End this life when its member learns of a fence: a server of the kernel module would never tell."""
        await member.found_fenced.wait()
        self._client.end(FENCED)

    async def _withdraw_if_refused(self, member: SessionMember) -> None:
        """Leave the cluster and end this life, if a device turns out to be a copy.  The node has done no I/O."""
        # On a copy, a member of two elects itself at once.  Its server would fence the hosts of the real cluster.
        await self._client.tried.wait()
        if not self._client.refusal:
            member.let_serve()
        await self._client.refused.wait()
        self._log(logging.ERROR, f"leaving the cluster: {self._client.refusal}")
        await self._client.farewell(self._held_back)
        await member.leave()
        self._client.end(self._client.refusal)

    async def _keep_key(self, key: MountKey) -> None:
        with self._keeping_key:
            await keep_key(key, self._log, self._client.ended, self._client.end)
        self._key_kept.set()

    async def _hold_devices(self) -> None:
        """Keep tools of other filesystems from the devices after the mount that did so has left."""
        volume = self._view.volume
        while not (volume.is_held or self._client.ended.is_set()):
            await trio.sleep(HOLD_INTERVAL)
            # in a thread, because an open may wait until another process has flushed the device
            await offload(volume.hold)

    # -- how it begins -------------------------------------------------------------------------------------------------

    async def _become_ready(
        self, ready: Callable[[], None], wait: float | None, say: Callable[[str], None] | None
    ) -> MountOutcome | None:
        """Report readiness; return an outcome if the mount does not become usable in time, or is refused."""
        if wait is None or await self._usable_within(wait, say):
            if refusal := await self._refusal_within(wait or ADMISSION_TIMEOUT):
                self._end_as(Departure.ASKED)
                return MountOutcome(False, ExitCode.FAILURE, refusal)
            with trio.move_on_after(CONTROL_TIMEOUT):
                await self._control.close_unneeded()
            ready()
            return None
        if self._ending.is_set():
            return MountOutcome(False, ExitCode.INTERRUPTED, "interrupted while waiting for a server; unmounted again")
        reason = self._view.waiting_text().strip() or "no server is responding"
        text = f"not usable within {wait:.0f} s: {reason}"
        self._log(logging.ERROR, text)
        self._end_as(Departure.ASKED)
        return MountOutcome(False, ExitCode.FAILURE, f"{text}; unmounted again")

    async def _refusal_within(self, seconds: float) -> str:
        """Return the reason if a device is a copy, or the server has no room for this mount; it admits all members."""
        refusal = ""
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + seconds
            nursery.start_soon(_cancel_on, self._ending, nursery.cancel_scope)
            await self._client.tried.wait()
            if self._client.refusal:
                nursery.cancel_scope.deadline = math.inf
                await self._client.ended.wait()
            elif self._writing is not None and self._view.member is None:
                refusal = await self._writing.refusal()
            nursery.cancel_scope.cancel()
        return self._client.refusal or refusal

    async def _usable_within(self, seconds: float, say: Callable[[str], None] | None) -> bool:
        """Return True if the filesystem becomes usable within `seconds` and before the mount ends."""
        usable = False
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_on, self._ending, nursery.cancel_scope)
                nursery.start_soon(self._explain_wait, say)
                await self._client.wait_usable()
                usable = True
                nursery.cancel_scope.cancel()
        return usable

    async def _explain_wait(self, say: Callable[[str], None] | None) -> None:
        """Report what the mount waits for, and again when more than the numbers in that text have changed."""
        reported = ""
        while True:
            await trio.sleep(WAIT_TIMEOUT)
            text = self._view.waiting_text().strip()
            if text and (reason := re.sub("[0-9]+", "", text)) != reported:
                reported = reason
                self._log(logging.INFO, text)
                if say is not None:
                    say(text)

    def _enlarge_readahead(self) -> None:
        """Set the kernel's readahead; without permission the default stays."""
        name = f"{self._attached.device}{'-fuseblk' if self._attached.is_fuseblk else ''}"
        with contextlib.suppress(OSError), open(f"/sys/class/bdi/{name}/read_ahead_kb", "w") as file:
            file.write(f"{READAHEAD_KB}\n")

    async def _serve_kernel(self) -> None:
        """Answer the kernel until the session is over."""
        await pyfuse3.main(min_tasks=IDLE_TASKS, max_tasks=MAX_TASKS)
        if self._next_life is not None:
            self._session_over.set()
            return
        # An aborted connection had pending requests, or is still mounted.  Without pending requests, only the missing
        # request for the end of a fuseblk mount tells an abort from a normal unmount.
        aborted = self._aborted or self._attached.is_mounted()
        aborted |= (
            self.operations.initialized.is_set() and self._attached.is_fuseblk and not self.operations.is_unmounted
        )
        self._session_over.set()
        if not self._view.leaving:
            self._end_as(Departure.UNMOUNTED)
            if aborted:
                await self._limit_leaving()

    async def _limit_leaving(self) -> None:
        """Abandon a mount whose connection was aborted if it cannot leave, once no directory or command refers to it.

        MNT_FORCE on any bind mount aborts the connection of all directories (docs/design.md#mounting-and-unmounting).
        """
        text = "the kernel has aborted the connection, as for a forced unmount of this directory or of a bind mount"
        self._log(logging.WARNING, f"{text}: writing all changes and leaving; mount the volume again to use it")
        # Several checks in a row: a command connects before it detaches, but the accept takes some turns of the loop.
        unused = 0
        while unused < ABORT_CHECKS:
            await trio.sleep(ABORT_TIMEOUT / ABORT_CHECKS)
            unused = 0 if self._attached.may_be_shown() or self._commands.has_followers.is_set() else unused + 1
        self._end_as(Departure.FORCED)

    async def _keep_control_cached(self) -> None:
        await self.operations.initialized.wait()
        self._enlarge_readahead()
        await self._control.run()

    def _connection_lost(self) -> bool:
        """Return True if the kernel has ended the connection.

        Blocked requests poll this, because they keep the session open.
        """
        lost = bool(self._fuse_poll.poll(0))
        self._aborted |= lost
        return lost

    async def _before_unmount(self, commit: Callable[[], Awaitable[None]]) -> None:
        """Block umount(2) until everything is committed, or until its caller waits for this mount in another way."""
        async with trio.open_nursery() as nursery:
            for event in (self._ending, self._commands.has_followers):
                nursery.start_soon(_cancel_on, event, nursery.cancel_scope)
            # umount(2) has no error for this, and the mount commits again when it leaves
            with contextlib.suppress(OSError, ScoutfsError):
                await commit()
            nursery.cancel_scope.cancel()

    # -- how it ends ---------------------------------------------------------------------------------------------------

    async def _wait_for_end(self) -> None:
        """Wait until the mount is to leave, or has a next life."""
        life = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on, self._ending, nursery.cancel_scope)
            await self._holders_told.wait()
            if self._view.options.given.rejoins and self._membership is not None:
                life = await self._rejoining.next_life(self._stop_writers, is_member=self._membership.wants_slot)
                await self._control.release()
                # a command that waits for the end of this process would take the end of its socket for that
                while self._commands.has_followers.is_set() or self.operations.is_unmounted:
                    await trio.sleep(HOLD_INTERVAL)
                if not self._ending.is_set():
                    self._next_life = life
                    nursery.cancel_scope.cancel()
        if life is not None and self._next_life is None:
            with trio.move_on_after(DETACH_TIMEOUT):
                await offload(life.withdraw)

    async def _stop_writers(self) -> None:
        if self._member is not None:
            await self._member.leave()
        if self._view.volume.key is not None:
            await self._key_kept.wait()

    async def _stop_serving(self) -> None:
        """Answer the requests that were read, and leave all others to the next life."""
        pyfuse3.terminate()
        with trio.move_on_after(DRAIN_TIMEOUT):
            await self._session_over.wait()
        for request in self.operations.inflight.pending():
            request.scope.cancel()
        await self._session_over.wait()
        with trio.move_on_after(DRAIN_TIMEOUT):
            while not self.operations.direct.is_idle:
                await trio.sleep(DRAIN_POLL)
        self._carried.take_from(self.operations, None if self._writing is None else self._writing.cache)

    def _end_as(self, departure: Departure) -> None:
        if self._next_life is not None:
            self._carried.signals.append(signal.SIGTERM)
        elif departure is Departure.FORCED:
            self._departure = departure
            self._forced.set()
        elif self._departure is None:
            self._departure = departure
        self._ending.set()

    async def _take_signals(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        in_background = os.getsid(0) == os.getpid()
        taken = not_ignored(*ENDING_SIGNALS)
        with trio.open_signal_receiver(*taken) as signals:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING_SIGNALS)
            task_status.started()
            while self._carried.signals:
                signal.raise_signal(self._carried.signals.pop())
            async for number in signals:
                if number == signal.SIGHUP and in_background:
                    continue
                # A second interrupt means: do not wait.  But systemd repeats SIGTERM at once when it stops a service.
                again = self._departure is Departure.ASKED and number == signal.SIGINT
                self._end_as(Departure.FORCED if again else Departure.ASKED)

    async def _leave(self) -> bool:
        """Leave the cluster; return True if that was clean."""
        self._view.leaving = True
        notify_service_manager("STOPPING=1")
        with trio.move_on_after(DETACH_TIMEOUT):
            await self._control.release()
        clean = False
        if not self._forced.is_set():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_on, self._forced, nursery.cancel_scope)
                if self._member is not None:
                    name = mount_name(self._view.volume.fsid, self._view.rid)
                    nursery.start_soon(serve_detached_fences, self._member, name, self._log)
                clean = await self._leave_cleanly()
                if (key := self._view.volume.key) is not None:
                    self._keeping_key.cancel()  # a check would take the missing key for a fence
                    await offload(key.leave)
                nursery.cancel_scope.cancel()
        if self._forced.is_set() and not clean:
            await self._abandon()
        return clean

    async def _leave_cleanly(self) -> bool:
        if not self._session_over.is_set():
            await self._detach()
        self._on_detached()
        leave = self._client.farewell if self._writing is None else self._writing.leave
        try:
            await leave(self._held_back)
        except* ScoutfsError:
            if not self._client.ended.is_set():
                raise
        left = not self._client.ended.is_set()
        if left and self._member is not None:
            await self._member.leave()
            if not (left := self._view.member is None or self._member.left is None):
                self._log(logging.WARNING, f"the member did not leave cleanly: {self._member.left}")
        await self._client.confirm_end()
        self._log(logging.INFO, "unmounted")
        return left and not self._client.stays_recorded

    async def _detach(self) -> None:
        directory = self._attached.directory
        try:
            await offload(syscalls.detach, directory, tier=Tier.REQUEST)
        except syscalls.AttachError as error:
            self._log(logging.WARNING, f"{error}: detaching it lazily, open files return errors from now on")
            await self._detach_lazily()

    async def _detach_lazily(self) -> None:
        def detach() -> None:
            syscalls.detach(self._attached.directory, lazy=True)

        try:
            await offload(detach, tier=Tier.REQUEST)
        except syscalls.AttachError as error:
            self._log(logging.WARNING, f"cannot detach {error}")

    async def _report_use(self) -> None:
        """Tell a waiting umount command that the kernel keeps the detached mount, if it does."""
        while not self._ending.is_set():
            await trio.sleep(USE_TIMEOUT)
            if not (self._ending.is_set() or self._attached.is_mounted()):
                self._held_back("an open file, a bind mount or another mount namespace still uses the volume")
                return

    def _held_back(self, text: str) -> None:
        self._log(logging.INFO, f"cannot leave yet: {text}")
        self._commands.say(text)

    async def _abandon(self) -> None:
        """Leave after a forced unmount: no farewell, no datagram, no write."""
        if self._member is not None:
            self._member.kill()
        self._client.abandon()
        self._log(logging.WARNING, "forcing unmount, data may be lost")
        if self._attached.is_mounted():
            with trio.move_on_after(DETACH_TIMEOUT):
                await self._detach_lazily()
        self._on_detached()


def _stored_statfs(volume: Volume) -> ReportedSpace:
    """Return the free space as it is on the devices; a damaged volume counts as full until a server answers."""
    try:
        return read_statfs(volume)
    except ScoutfsError:
        found = volume.super
        return StoredStatfs(found.uuid, 0, found.total_meta_blocks, 0, found.total_data_blocks, found.raw.inode_count)


async def _cancel_on(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()
