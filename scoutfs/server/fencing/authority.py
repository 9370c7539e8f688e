"""The server's own lease, and the leases that it grants to nodes.  The rules are in `scoutfs.fencing.leases`."""

import math
from collections.abc import Awaitable, Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH, Grants
from scoutfs.format.payloads import NetLease
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.storage.lease import Clock, Lease, boot_time

CHECKS_PER_LEASE = 8
"""Number of times that the server reads the quorum blocks per lease period.

A granted lease may fall short of the full length by up to the interval between two reads.
"""


class Authority:
    """The server's own lease and the leases that it grants.

    check_leads: reads the quorum blocks.  Raises ScoutfsError unless they prove that there is no later leader, and
        returns False if a member has recorded a doubt.
    grants: the lease bookkeeping, with times from `clock`
    lease: the lease that covers the server's own I/O
    """

    def __init__(self, check_leads: Callable[[], Awaitable[bool]], grants: Grants, clock: Clock = boot_time) -> None:
        self.lease = Lease(clock)
        self._check_leads = check_leads
        self._grants = grants
        self._checked = -math.inf  # start of the last successful check
        self._lost = trio.Event()
        self._failure: ScoutfsError

    async def confirm(self) -> None:
        """Check the quorum blocks and extend the server's lease.

        Raises ScoutfsError if no check has succeeded for the maximum lease length.  This grace period is meant for
        storage faults, so it stays the same even if the server grants shorter leases.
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
        """Keep renewing the server's lease until the task is cancelled or the lease is lost."""
        try:
            while True:
                await trio.sleep(self._grants.length / CHECKS_PER_LEASE)
                await self.confirm()
        except ScoutfsError as error:
            self._failure = error
            self._lost.set()

    async def fail_if_lost(self) -> None:
        """Wait until the server has permanently lost its lease, then raise the cause as a ScoutfsError."""
        await self._lost.wait()
        raise self._failure

    def renew(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle RENEW: respond with the length of the lease granted to the node, 0 if it gets none."""
        granted = self._grants.grant(rid, self.lease.now())
        session.respond(request, NetLease.build({"milliseconds": int(granted * 1000)}))

    def has_lapsed(self, rid: int) -> bool:
        """Return True if a node has not renewed its lease in time."""
        return self._grants.has_lapsed(rid, self.lease.now())

    def revoke(self, rid: int) -> float:
        """Stop granting leases to a node.  Return the seconds until its last lease expires, or 0 if it has."""
        return max(0.0, self._grants.revoke(rid) - self.lease.now())

    def forget(self, rid: int) -> None:
        """Forget the leases of a node that has been reclaimed."""
        self._grants.forget(rid)
