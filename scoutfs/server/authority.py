"""Authority of a server: its own lease, and those that it grants to mounts (`scoutfs.locks.leases`)."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError
from scoutfs.format.payloads import NetLease
from scoutfs.format.quorum import QuorumBlock
from scoutfs.locks.leases import Grants
from scoutfs.network.session import Request, ServerSession
from scoutfs.quorum.leaders import later_leader
from scoutfs.storage.lease import Clock, Lease, boot_time
from scoutfs.storage.volume import Volume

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

    def revoke(self, rid: int) -> float:
        """Grant nothing to a mount any more; return the seconds until its lease has ended, 0 if it has."""
        return max(0.0, self._grants.revoke(rid) - self.lease.now())

    def forget(self, rid: int) -> None:
        """Drop the record of a mount that was reclaimed."""
        self._grants.forget(rid)


class LeaderCheck:
    """Check of the quorum blocks of `slots` for a leader with a greater term than `term`.

    A damaged block hides no leader, since ELECT is written with a whole block.  But a block that is being written may
    look damaged, so the damage counts only if the previous check has found the same.
    """

    def __init__(self, volume: Volume, slots: Iterable[int], term: int) -> None:
        self._volume, self._slots, self._term = volume, tuple(slots), term
        self._damage: set[str] = set()

    def __call__(self) -> None:
        """Read the blocks; blocks.  Raises ScoutfsError if they show a later leader (ESTALE) or may hide one."""
        found = self._volume.read_quorum_blocks(self._slots)
        known, self._damage = self._damage, {str(block) for block in found.values() if isinstance(block, BlockError)}
        blocks = {slot: block for slot, block in found.items() if isinstance(block, QuorumBlock)}
        if (later := later_leader(blocks, self._term)) is not None:
            text = f"slot {later.slot} has recorded a leader of term {later.term}, this one has {self._term}"
            raise ScoutfsError(text, errno.ESTALE)
        for slot, block in found.items():
            if slot not in blocks and str(block) not in known:
                raise ScoutfsError(f"error reading quorum block of slot {slot}: {block}", errno.EIO)
