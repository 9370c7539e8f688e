"""Waiting for free data blocks: those that other nodes have freed, or with an archive those of the cluster's queue."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from scoutfs.client.volume.space_requests import Ticket
from scoutfs.client.volume.volume_client import DELETION_TIMEOUT, VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import NoDataSpace
from scoutfs.files.store import GrantNeeded
from scoutfs.format.notices import Notice, NoticeKind
from scoutfs.format.space import SpaceState
from scoutfs.mount.handlers.staging_waiters import DataWaiters, Waiter

GRACE = 30.0
"""Seconds for which writers on a full volume wait without any sign of an archiver, which may be starting up."""
CHECK_INTERVAL = 0.25
"""Seconds between two checks that a wait still makes sense.  Under a leader without the queue, each is an attempt."""


class SpaceWaits:
    """The waits of a node's requests for free blocks.

    has_archiver: returns True if the volume has an archive
    """

    def __init__(self, client: VolumeClient, waiters: DataWaiters, has_archiver: Callable[[], Awaitable[bool]]) -> None:
        self._client = client
        self._waiters = waiters
        self._has_archiver = has_archiver
        self._tickets: dict[Waiter, Ticket] = {}
        self._unserved_since: float | None = None
        self._served_at = float("-inf")
        client.notices.receivers[NoticeKind.FULL] = self._return_freed

    async def wait(
        self, waiter: Waiter, shortage: NoDataSpace | GrantNeeded, *, has_waited: bool, is_recall: bool
    ) -> None:
        """Wait until the request should try again.  The caller must call `end` after that attempt.

        has_waited: True if the request has been here before

        Raises NoDataSpace if no space will come, and OSError with the error that was set for the waiter.
        """
        has_run_out = isinstance(shortage, NoDataSpace)
        had_grant = waiter in self._tickets and self._tickets[waiter].granted > 0
        self.end(waiter)
        if has_run_out and not await self._has_archiver():
            if has_waited:
                raise shortage
            await self._client.notices.send(Notice(NoticeKind.FULL, 0))
            return
        space = self._client.space
        ticket = space.ask(waiter.ino, shortage.blocks, is_recall=is_recall, ran_out=has_run_out and had_grant)
        self._tickets[waiter] = ticket
        while not ticket.answered.is_set():
            self._check_archiver()
            with trio.move_on_after(CHECK_INTERVAL):
                await ticket.answered.wait()
            waiter.check()
            if space.lacks_queue:
                return
        if not ticket.granted:
            raise NoDataSpace("no free data block is left, and no file can be released")

    def end(self, waiter: Waiter) -> None:
        """Give up the place or the grant of a request, if it has one."""
        if ticket := self._tickets.pop(waiter, None):
            self._client.space.end(ticket)

    async def _return_freed(self, notice: Notice) -> None:
        """Commit the blocks that programs here have freed so far, because the server can recall only committed ones."""
        transactions = self._client.transactions
        with suppress(ScoutfsError):  # this node has ended
            await self._client.finish_deletions(DELETION_TIMEOUT)
            if not transactions.is_open or (await transactions.wait_open()).space.pending_frees:
                await transactions.commit()

    def _check_archiver(self) -> None:
        """Raise NoDataSpace once requests have waited for `GRACE` without an archiver, and from then on at once."""
        now = trio.current_time()
        client = self._client
        if SpaceState.HAS_RELEASER in client.space.state or not client.has_leader:
            self._served_at = now
        if self._unserved_since is None or self._unserved_since <= max(self._served_at, self._waiters.listened_at):
            self._unserved_since = now
        if now - self._unserved_since > GRACE:
            raise NoDataSpace("no free data block is left, and scoutfs-archive is not running")
