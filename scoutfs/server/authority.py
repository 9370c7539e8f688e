"""Authority of a server: its own lease, and those that it grants to mounts (`scoutfs.locks.leases`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.payloads import NetLease
from scoutfs.locks.leases import Grants
from scoutfs.network.session import Request, ServerSession
from scoutfs.storage.lease import Clock, Lease, boot_time

CONFIRM_INTERVAL = 0.5
"""Seconds between two reads of the quorum blocks; a grant is shorter than the longest lease by up to this time."""


class Authority:
    """Leases of one server.

    check_leads: raises ScoutfsError unless the quorum blocks show that no later leader exists
    elected: a time of `clock` at which the ELECT record of the server was on the device
    lease: for the I/O of the server
    """

    def __init__(self, check_leads: Callable[[], Awaitable[None]], elected: float, clock: Clock = boot_time) -> None:
        self.lease = Lease(clock)
        self._check_leads = check_leads
        self._grants = Grants(elected)
        self._lost = trio.Event()
        self._failure: ScoutfsError

    async def confirm(self) -> None:
        """Extend the lease of the server.  Raises ScoutfsError if that fails and the lease has run out."""
        began = self.lease.now()
        try:
            await self._check_leads()
        except ScoutfsError as error:
            if not self.lease.is_valid():
                self.lease.end(str(error))
                raise
        else:
            self._grants.confirmed(began)
            self.lease.extend(self._grants.authority)

    async def run(self) -> None:
        """Keep the lease of the server until cancelled or lost."""
        try:
            while True:
                await trio.sleep(CONFIRM_INTERVAL)
                await self.confirm()
        except ScoutfsError as error:
            self._failure = error
            self._lost.set()

    async def fail_if_lost(self) -> None:
        """Wait until the lease of the server has ended for good, then raise the reason as ScoutfsError."""
        await self._lost.wait()
        raise self._failure

    def renew(self, rid: int, session: ServerSession, request: Request) -> None:
        """Handle RENEW."""
        granted = self._grants.grant(rid, self.lease.now())
        session.respond(request, NetLease.build({"milliseconds": int(granted * 1000)}))

    def has_lapsed(self, rid: int) -> bool:
        """Return True if a mount has not renewed its lease in time."""
        return self._grants.has_lapsed(rid, self.lease.now())

    def revoke(self, rid: int) -> float:
        """Grant nothing to a mount any more; return the seconds until its lease has ended, 0 if it has."""
        return max(0.0, self._grants.revoke(rid) - self.lease.now())

    def forget(self, rid: int) -> None:
        """Drop the record of a mount that was reclaimed."""
        self._grants.forget(rid)
