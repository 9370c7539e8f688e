"""I/O shell for cluster locks: blocks waiting tasks and exchanges lock messages with the server (spec 05 §2, §4.1)."""

import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume import lock_client
from scoutfs.client.volume.held_locks import KernelSide, NoKernel
from scoutfs.client.volume.lock_client import Downgrade, Holder, LockClient
from scoutfs.client.volume.tenures import Tenures
from scoutfs.client.volume.walks import Walks
from scoutfs.errors import ScoutfsError
from scoutfs.files.items import key_fields
from scoutfs.files.store import RENAME_LOCK, LockRequest, inode_request
from scoutfs.format.keys import Key, Zone
from scoutfs.format.net import Command
from scoutfs.format.parcels import ALLOWS_PARCEL
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LOCK_SIZE, LockMessage, may_read
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.log import Log
from scoutfs.network.session import PeerRequest

SLOW_GRANT = 0.04
"""Seconds after which a grant counts as slow, which suggests that another node had to commit its changes first."""

CONTENTION_PERIOD, CONTENTION_LEAST = 60.0, 10
"""Seconds for which revocations are counted, and the count from which a lock is reported as contended."""

REVOCATIONS_MAX, REPORTED_MAX = 8192, 10
"""Maximum numbers of revocations that are remembered, and of contended locks that are reported."""

PrepareDowngrade = Callable[[Downgrade, Callable[[], bool]], Awaitable[bytes]]
"""Function that invalidates caches before a downgrade, and commits or returns a parcel.

Its second argument returns True while a parcel is allowed.  It raises ScoutfsError if the node is abandoned.
"""


class Locking:
    """Shell around `LockClient` that performs its actions and makes tasks wait for their locks.

    client: connection to the server
    """

    def __init__(self, client: Client, prepare_downgrade: PrepareDowngrade, log: Log) -> None:
        self.locks = LockClient()
        self.kernel: KernelSide = NoKernel()
        self.background: trio.Nursery | None = None
        """Nursery in which downgrades run; None until the node starts serving."""
        self.grants = 0
        """Number of grants received from servers."""
        self.revocations = 0
        """Number of invalidations received from servers."""
        self._client = client
        self._prepare_downgrade = prepare_downgrade
        self._log = log
        self._count = client.counters.add
        self._waits: dict[Holder, trio.Event] = {}
        """Wake-up event for each task that is waiting for a lock, longest-waiting task first."""
        self._tenures = Tenures()
        self.walks = Walks(lambda group: self.locks.is_free(inode_request(group, LockMode.READ)))
        self._asked: dict[bytes, float] = {}
        """Monotonic time at which each pending lock request was sent, by lock name."""
        self._revoked: deque[tuple[float, bytes]] = deque(maxlen=REVOCATIONS_MAX)
        """Time and name of the inode locks and rename locks that other nodes have taken last."""
        self._server_changes = 0
        """Number of failovers so far, used to recognize invalidations from a previous server."""

    @property
    def waiting_for(self) -> str:
        """Status text that names the lock with the longest-waiting task; empty if no task is waiting."""
        holder = next(iter(self._waits), None)
        if holder is None or holder.waiting is None:
            return ""
        return f"waiting for lock {Key.from_sort_bytes(holder.waiting.start)}"

    @property
    def waited_for(self) -> float:
        """Age in seconds of the oldest lock request that the server has not granted yet."""
        now = trio.current_time()
        return now - min(self._asked.values(), default=now)

    def most_contended(self) -> list[dict[str, int | None]]:
        """Return the locks that other nodes have recently taken most often.  The rename lock has no `first_ino`."""
        since = trio.current_time() - CONTENTION_PERIOD
        counts = Counter(start for at, start in self._revoked if at > since)
        return [
            {"first_ino": Key.from_sort_bytes(start).first if start[0] == Zone.FS else None, "revocations": count}
            for start, count in counts.most_common(REPORTED_MAX)
            if count >= CONTENTION_LEAST
        ]

    # -- tasks -----------------------------------------------------------------------------------------------------

    async def take(self, holder: Holder, request: LockRequest) -> None:
        """Wait for a valid lease, and then take one more lock for a task.  Raises Deadlock or NodeEnded."""
        await self._client.renewals.wait_valid()
        self._act(self.locks.take(holder, request))
        if holder.waiting is None:
            return
        self._count("lock_wait")
        if request.start[0] == Zone.FS:
            self.lock_ahead(*self.walks.waits_for(key_fields(request.start)[1] // LOCK_GROUP, request.mode))
        granted = trio.Event()
        self._waits[holder] = granted
        try:
            await granted.wait()
            self.check_alive()
        finally:
            del self._waits[holder]

    def lock_ahead(self, groups: Iterable[int], mode: LockMode = LockMode.WRITE) -> None:
        """Request the locks of inode groups that will be needed soon, without waiting for them.

        Together they cost one round trip.
        """
        for group in groups:
            self._act(self.locks.ask_ahead(inode_request(group, mode)))

    def give_back(self, start: bytes) -> None:
        """Return a lock to the server, unless it is in use."""
        self._act(self.locks.give_back(start))

    def check_alive(self) -> None:
        """Raise NodeEnded if the node was fenced or forcibly unmounted."""
        if self._client.abandoned:
            raise NodeEnded(self._client.lease.ended)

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
        """Wake all tasks that are waiting for locks, so that they fail with NodeEnded."""
        for granted in self._waits.values():
            granted.set()

    # -- messages from the server ----------------------------------------------------------------------------------

    def granted(self, message: LockMessage) -> None:
        """Process a lock grant."""
        self.grants += 1
        self._count("lock_grant_response")
        now = trio.current_time()
        waited = now - self._asked.pop(message.key, now)
        if waited > SLOW_GRANT and may_read(message.new_mode):
            self.kernel.contended(message.key)
        actions = self.locks.granted(message)
        self._tenures.granted(message.key, now, is_awaited=self.locks.in_use(message.key))
        self._act(actions)

    def invalidate(self, request: PeerRequest, message: LockMessage) -> None:
        """Process an invalidation.  It is deferred while the lock's tenure lasts."""
        self.revocations += 1
        self._count("lock_invalidate_request")
        start = message.key
        now = trio.current_time()
        if (start[0] == Zone.FS or start == RENAME_LOCK.start) and not self.locks.is_returning(start):
            self._revoked.append((now, start))
        is_kept = now < self._tenures.end(start)
        if is_kept and not self.locks.in_use(start) and self._tenures.has_stopped(start):
            self._tenures.paused(start, now)
            is_kept = False
        if self.background is not None and is_kept:
            self.background.start_soon(self._invalidate_later, request, message, self._server_changes)
        else:
            self._act(self.locks.invalidate(request, message))

    def server_changed(self) -> None:
        """Handle a failover, after a new server has accepted this node."""
        self._server_changes += 1
        self._act(self.locks.server_changed())

    # -- actions ---------------------------------------------------------------------------------------------------

    def _act(self, actions: Sequence[lock_client.Action], parcel: bytes = b"") -> None:
        """Perform actions.  `parcel` goes with the first answer."""
        for action in actions:
            if isinstance(action, lock_client.Ask):
                now = trio.current_time()
                self._asked[action.lock.key] = now
                self._tenures.requested(action.lock.key, now)
                self._count("lock_shrink_attempted" if action.lock.new_mode == LockMode.NULL else "lock_grant_request")
                self._client.send(Command.LOCK, action.lock.build())
            elif isinstance(action, lock_client.Answer):
                self._count("lock_invalidate_response")
                self._client.answer(action.request, action.lock.build() + parcel)
                parcel = b""
            elif isinstance(action, Downgrade):
                assert self.background is not None
                # The nursery is closed if the node has shut down without a farewell.  No downgrade is needed then.
                with suppress(RuntimeError):
                    self.background.start_soon(self._downgrade, action, self._server_changes)
            elif action.holder in self._waits:
                self._waits[action.holder].set()

    async def _invalidate_later(self, request: PeerRequest, message: LockMessage, server: int) -> None:
        """Process the invalidation of a lock once it goes idle or its tenure ends.

        server: value of `_server_changes` when the request arrived; a failover since then voids the request
        """
        await self._keep(message.key)
        if server == self._server_changes:
            self._act(self.locks.invalidate(request, message))

    async def _keep(self, start: bytes) -> None:
        """Delay the release of a contended lock until it has been idle for `Tenures.pause` or its tenure ends."""
        was_in_use = True
        previous_uses = 0
        while (left := self._tenures.end(start) - trio.current_time()) > 0:
            is_in_use = self.locks.in_use(start)
            uses = self.locks.uses(start)
            if not was_in_use and not is_in_use and uses == previous_uses:
                self._tenures.paused(start, trio.current_time())
                break
            was_in_use = is_in_use
            previous_uses = uses
            await trio.sleep(min(self._tenures.pause(start), left))

    async def _downgrade(self, downgrade: Downgrade, server: int) -> None:
        begin = trio.current_time()
        allows_parcel = self.locks.invalidation(downgrade.start).payload[LOCK_SIZE:] == ALLOWS_PARCEL
        try:
            parcel = await self._prepare_downgrade(downgrade, lambda: allows_parcel and server == self._server_changes)
        except ScoutfsError as error:
            # Do not respond.  The node will be fenced, and the server will then release the lock itself.
            if not self._client.abandoned:
                self._log(logging.ERROR, f"lock {Key.from_sort_bytes(downgrade.start)} cannot be released: {error}")
            return
        self._tenures.released(downgrade.start, trio.current_time() - begin)
        self._act(self.locks.downgraded(downgrade.start), parcel)
