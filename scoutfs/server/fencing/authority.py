"""Authority of a server: its own lease, and those that it grants to mounts (`scoutfs.fencing.leases`)."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH, Grants
from scoutfs.format.payloads import NetLease
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.storage.lease import Clock, Lease, boot_time

CHECKS_PER_LEASE = 8
"""Reads of the quorum blocks in the time of a lease; a grant is shorter than that by up to one interval."""


class Authority:
    """Leases of one server.

    check_leads: raises ScoutfsError unless the quorum blocks show that no later leader exists; returns False if
        they show a doubt
    grants: its rule, with times of `clock`
    lease: for the I/O of the server
    """

    def __init__(self, check_leads: Callable[[], Awaitable[bool]], grants: Grants, clock: Clock = boot_time) -> None:
        self.lease = Lease(clock)
        self._check_leads = check_leads
        self._grants = grants
        self._checked = -math.inf
        self._lost = trio.Event()
        self._failure: ScoutfsError

    async def confirm(self) -> None:
        """Extend the lease of the server.  Raises ScoutfsError if no check has worked for the longest lease.

        A shorter lease does not shorten that time: it is for faults of the storage.
        """
        began = self.lease.now()
        try:
            is_undoubted = await self._check_leads()
        except ScoutfsError as error:
            if self.lease.now() >= self._checked + LENGTH:
                self.lease.end(str(error))
                raise
        else:
            self._checked = began
            if is_undoubted:
                self._grants.confirmed(began)
                self.lease.extend(self._grants.authority)

    async def run(self) -> None:
        """Keep the lease of the server until cancelled or lost."""
        try:
            while True:
                await trio.sleep(self._grants.length / CHECKS_PER_LEASE)
                await self.confirm()
        except ScoutfsError as error:
            self._failure = error
            self._lost.set()

    async def fail_if_lost(self) -> None:
        """Wait until the lease of the server has ended for good, then raise the reason as ScoutfsError."""
        await self._lost.wait()
        raise self._failure

    def renew(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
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
