"""Liveness of other members: lease of the leader, members out of reach.  Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from scoutfs.quorum.candidacy import NO_SLOT
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.timeouts import LEASE

_LONG_AGO = -float("inf")


class LeaderLease(NamedTuple):
    """Last heartbeat received, and the lease during which vote requests of greater terms are declined.

    Immutable: methods return the new state.  Times are monotonic seconds.

    slot: sender of the last heartbeat, -1 for none
    heard_at: time of that heartbeat
    deferring_to: leader of an older term that we follow because its server runs and we hear it, -1 for none
    """

    lease_until: float
    slot: int = NO_SLOT
    heard_at: float = _LONG_AGO
    deferring_to: int = NO_SLOT

    def heartbeat_from(self, slot: int, now: float) -> LeaderLease:
        """Note a heartbeat of any term."""
        return self._replace(slot=slot, heard_at=now)

    def resignation_of(self, slot: int) -> LeaderLease:
        """End the lease if the last known leader resigns."""
        return self._replace(slot=NO_SLOT, lease_until=_LONG_AGO) if slot == self.slot else self

    def leased(self, since: float, seconds: float = LEASE) -> LeaderLease:
        """Renew the lease: a leader existed at `since`; other members should not campaign for `seconds` after that."""
        return self._replace(lease_until=since + seconds)

    def deferring(self) -> LeaderLease:
        """Follow the sender of the last heartbeat, although its term is older than ours."""
        return self._replace(deferring_to=self.slot).leased(self.heard_at)

    def not_deferring(self) -> LeaderLease:
        """Stop following a leader of an older term."""
        return self._replace(deferring_to=NO_SLOT)

    def expired(self) -> LeaderLease:
        """End the lease; the last heartbeat is kept."""
        return self._replace(deferring_to=NO_SLOT, lease_until=_LONG_AGO)


POLLS = 5
"""Consecutive polls that must find a new write of a block: elections and mounts write a few as well."""


class UnreachableMembers(NamedTuple):
    """Members that cannot connect to our server, which they signal by writing their block again and again.

    Members without heartbeats do that too, but they can campaign by themselves, so they do not count.

    Immutable: `polled` returns the new state.

    seen: by slot, the `write_nr` of the last poll and the number of consecutive polls that found a greater one
    """

    seen: Mapping[int, tuple[int, int]] = MappingProxyType({})

    def polled(self, blocks: Blocks, slots: Iterable[int]) -> UnreachableMembers:
        """Add the result of a poll of `slots`."""
        seen: dict[int, tuple[int, int]] = {}
        for slot in slots:
            block = blocks.get(slot)
            if block is not None and not (block.mark and block.mark.is_unled):
                before, polls = self.seen.get(slot, (block.write_nr, 0))
                seen[slot] = block.write_nr, polls + 1 if block.write_nr > before else 0
        return UnreachableMembers(seen)

    @property
    def slots(self) -> list[int]:
        """Slots of the members that cannot connect to our server."""
        return [slot for slot, (_, polls) in self.seen.items() if polls >= POLLS]

    @property
    def text(self) -> str:
        """Log line that explains the resignation."""
        return (
            f"the members in slots {', '.join(map(str, self.slots))} are alive but cannot connect to this server: "
            "resigning, another member will lead. Does a firewall block incoming packets on this host?"
        )
