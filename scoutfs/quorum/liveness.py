"""Liveness tracking: the current leader's lease, and the members that cannot reach our server.  Pure."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from scoutfs.quorum.candidacy import NO_SLOT
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.timeouts import LEASE

_LONG_AGO = -float("inf")


class LeaderLease(NamedTuple):
    """The last heartbeat received, and the lease during which we decline vote requests for higher terms.

    Immutable: methods return the new state.  Times are in monotonic seconds.

    slot: the sender of the last heartbeat, or -1
    heard_at: the time of that heartbeat
    deferring_to: a leader from an older term that we follow because it is still serving and reachable, or -1
    """

    lease_until: float
    slot: int = NO_SLOT
    heard_at: float = _LONG_AGO
    deferring_to: int = NO_SLOT

    def heartbeat_from(self, slot: int, now: float) -> LeaderLease:
        """Record a heartbeat from `slot`, in any term."""
        return self._replace(slot=slot, heard_at=now)

    def resignation_of(self, slot: int) -> LeaderLease:
        """End the lease if the resigning `slot` is the last known leader."""
        return self._replace(slot=NO_SLOT, lease_until=_LONG_AGO) if slot == self.slot else self

    def leased(self, since: float, seconds: float = LEASE) -> LeaderLease:
        """Renew the lease: a leader was alive at `since`, so no member should campaign for `seconds` after that."""
        return self._replace(lease_until=since + seconds)

    def deferring(self) -> LeaderLease:
        """Follow the sender of the last heartbeat, even though its term is older than ours."""
        return self._replace(deferring_to=self.slot).leased(self.heard_at)

    def not_deferring(self) -> LeaderLease:
        """Stop following a leader from an older term."""
        return self._replace(deferring_to=NO_SLOT)

    def expired(self) -> LeaderLease:
        """End the lease, but remember the last heartbeat."""
        return self._replace(deferring_to=NO_SLOT, lease_until=_LONG_AGO)


POLLS = 5
"""Consecutive polls that must see a block change to mark its member unreachable.  Elections cause a few writes too."""


class UnreachableMembers(NamedTuple):
    """Detector for members that cannot connect to our server, which they signal by rewriting their blocks.

    Members that receive no heartbeats also keep rewriting their blocks.  They are not counted, because they can
    campaign on their own.  Immutable: `polled` returns the new state.

    seen: by slot, the `write_nr` at the last poll and the number of consecutive polls that saw it increase
    """

    seen: Mapping[int, tuple[int, int]] = frozendict()

    def polled(self, blocks: Blocks, slots: Iterable[int]) -> UnreachableMembers:
        """Return the state after a poll that read `blocks`, considering only `slots`."""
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
        """The log message that explains why we are resigning."""
        return (
            f"the members in slots {', '.join(map(str, self.slots))} are alive but cannot connect to this server: "
            "resigning, another member will lead. Does a firewall block incoming packets on this host?"
        )
