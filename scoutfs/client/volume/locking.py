"""Locking of a mount: tasks that take cluster locks, and the messages that this takes (spec 05 §2, §4.1)."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.connection.renewals import MountEnded
from scoutfs.client.volume import lock_client
from scoutfs.client.volume.held_locks import KernelSide, NoKernel
from scoutfs.client.volume.lock_client import Downgrade, Holder, LockClient
from scoutfs.client.volume.tenures import Tenures
from scoutfs.errors import ScoutfsError
from scoutfs.files.store import LockRequest
from scoutfs.format.keys import Key
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LockMessage, may_read, may_write
from scoutfs.log import Log
from scoutfs.network.session import PeerRequest

SLOW_GRANT = 0.04
"""Seconds for a lock grant above which another mount had probably to commit changes first."""


class Locking:
    """Shell around `LockClient`: performs its actions, and lets tasks wait for their locks.

    client: connection to the server
    prepare_downgrade: makes the mount ready to lose a lock or a mode of it; raises ScoutfsError once abandoned
    """

    def __init__(self, client: Client, prepare_downgrade: Callable[[Downgrade], Awaitable[None]], log: Log) -> None:
        self.locks = LockClient()
        self.kernel: KernelSide = NoKernel()
        self.background: trio.Nursery | None = None
        """Nursery for downgrades; None until the mount serves."""
        self.grants = self.revocations = 0
        """Numbers of grants and invalidations that the server has sent."""
        self._client, self._prepare_downgrade, self._log = client, prepare_downgrade, log
        self._count = client.counters.add
        self._waits: dict[Holder, trio.Event] = {}
        self._tenures = Tenures()
        self._asked: dict[bytes, float] = {}
        """Monotonic times of the pending lock requests, by the names of the locks."""
        self._server_changes = 0

    @property
    def waiting_for(self) -> str:
        """The lock that a task has waited for longest; empty if none does."""
        holder = next(iter(self._waits), None)
        if holder is None or holder.waiting is None:
            return ""
        return f"waiting for lock {Key.from_sort_bytes(holder.waiting.start)}"

    @property
    def waited_for(self) -> float:
        """Seconds since the oldest request for a lock that the server has not granted yet."""
        now = trio.current_time()
        return now - min(self._asked.values(), default=now)

    # -- tasks -----------------------------------------------------------------------------------------------------

    async def take(self, holder: Holder, request: LockRequest) -> None:
        """Take a further lock for a task, as soon as the lease is valid.  Raises Deadlock or MountEnded."""
        await self._client.renewals.wait_valid()
        self._act(self.locks.take(holder, request))
        if holder.waiting is None:
            return
        self._count("lock_wait")
        granted = self._waits[holder] = trio.Event()
        try:
            await granted.wait()
            self.check_alive()
        finally:
            del self._waits[holder]

    def check_alive(self) -> None:
        """Raise MountEnded if the mount is abandoned."""
        if self._client.abandoned:
            raise MountEnded(self._client.lease.ended)

    def release(self, holder: Holder) -> None:
        """Release all locks of a task."""
        self._used(holder.held)
        self._act(self.locks.release(holder))

    def release_to(self, holder: Holder, kept: int) -> None:
        """Release all locks of a task except the first `kept`."""
        self._used(holder.held[kept:])
        if holder.waiting is not None or not kept:
            rest = holder.held[:kept]
            del holder.held[:kept]
            self._act(self.locks.release(holder))
            holder.held[:] = rest
        while len(holder.held) > kept:
            self._act(self.locks.release_last(holder))

    def _used(self, requests: Sequence[LockRequest]) -> None:
        now = trio.current_time()
        for request in requests:
            self._tenures.used(request.start, now)

    def abandon(self) -> None:
        """Wake all tasks that wait for locks: they get an error."""
        for granted in self._waits.values():
            granted.set()

    # -- messages of the server ------------------------------------------------------------------------------------

    def granted(self, message: LockMessage) -> None:
        """Process a lock grant."""
        self.grants += 1
        self._count("lock_grant_response")
        now = trio.current_time()
        self._tenures.granted(message.key, now)
        if now - self._asked.pop(message.key, now) > SLOW_GRANT and may_read(message.new_mode):
            self.kernel.contended(message.key)
        self._act(self.locks.granted(message))

    def invalidate(self, request: PeerRequest, message: LockMessage) -> None:
        """Process an invalidation: now, or in the background if the lock is in use or the kernel has dentries."""
        self.revocations += 1
        self._count("lock_invalidate_request")
        start, now = message.key, trio.current_time()
        is_kept = now < self._tenures.end(start)
        if is_kept and not self.locks.in_use(start) and self._tenures.has_stopped(start):
            self._tenures.paused(start, now)
            is_kept = False
        has_names = not may_read(message.new_mode) and self.kernel.has_names(start)
        if self.background is not None and (has_names or is_kept):
            self.background.start_soon(self._invalidate_later, request, message, self._server_changes, is_kept)
        else:
            self._act(self.locks.invalidate(request, message))

    def server_changed(self) -> None:
        """Process a failover: another server has accepted this mount."""
        self._server_changes += 1
        self._act(self.locks.server_changed())

    # -- actions ---------------------------------------------------------------------------------------------------

    def _act(self, actions: Sequence[lock_client.Action]) -> None:
        for action in actions:
            if isinstance(action, lock_client.Ask):
                now = self._asked[action.lock.key] = trio.current_time()
                self._tenures.requested(action.lock.key, now)
                self._count("lock_shrink_attempted" if action.lock.new_mode == LockMode.NULL else "lock_grant_request")
                self._client.send(Command.LOCK, action.lock.build())
            elif isinstance(action, lock_client.Answer):
                self._count("lock_invalidate_response")
                self._client.answer(action.request, action.lock.build())
            elif isinstance(action, Downgrade):
                assert self.background is not None
                # the nursery is closed when the mount ends without a farewell: the lock needs no downgrade then
                with suppress(RuntimeError):
                    self.background.start_soon(self._downgrade, action)
            elif action.holder in self._waits:
                self._waits[action.holder].set()

    async def _invalidate_later(self, request: PeerRequest, message: LockMessage, server: int, is_kept: bool) -> None:
        """Process an invalidation when the dentries have expired.

        server: value of `_server_changes` at the request; after a failover the request is void
        is_kept: also wait until the lock is unused or its tenure ends
        """
        if not may_read(message.new_mode):
            # first, because it may take longer than the tenure; the kernel caches no further ones
            await self.kernel.forget_names(message.key)
        if is_kept:
            await self._keep(message.key)
        if server == self._server_changes:
            self._act(self.locks.invalidate(request, message))

    async def _keep(self, start: bytes) -> None:
        """Wait until a lock was not used for a pause, or its tenure ends."""
        used = (True, 0)
        while (left := self._tenures.end(start) - trio.current_time()) > 0:
            before, used = used, (self.locks.in_use(start), self.locks.uses(start))
            if used == before and not used[0]:
                self._tenures.paused(start, trio.current_time())
                break
            await trio.sleep(min(self._tenures.pause(start), left))

    async def _downgrade(self, downgrade: Downgrade) -> None:
        begin = trio.current_time()
        try:
            await self._prepare_downgrade(downgrade)
        except ScoutfsError as error:
            # the mount will be fenced; then the server releases the lock
            if not self._client.abandoned:
                self._log(logging.ERROR, f"lock {Key.from_sort_bytes(downgrade.start)} cannot be released: {error}")
            return
        if may_write(downgrade.old_mode):
            self._tenures.released(trio.current_time() - begin)
        self._act(self.locks.downgraded(downgrade.start))
