"""Check of the quorum blocks on which each lease rests: the server is still the latest leader."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError
from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.leaders import Blocks, later_leader
from scoutfs.storage.volume import Volume


class LeaderCheck:
    """Repeated check of the quorum blocks of the present `slots` for a later leader.

    A damaged block hides no leader, since ELECT is written with a whole block.  But a block that is being written may
    look damaged, so a block counts as damaged only if the previous check has found the same damage.
    """

    def __init__(self, volume: Volume, slots: Callable[[], Iterable[int]]) -> None:
        self._volume, self._slots = volume, slots
        self._damage: set[str] = set()

    def __call__(self, term: int) -> Blocks:
        """Return the blocks.  Raises ScoutfsError for a leader after `term` (ESTALE), or if they may hide one (EIO)."""
        found = self._volume.read_quorum_blocks(self._slots())
        known, self._damage = self._damage, {str(block) for block in found.values() if isinstance(block, BlockError)}
        blocks = {slot: block for slot, block in found.items() if isinstance(block, QuorumBlock)}
        if (later := later_leader(blocks, term)) is not None:
            text = f"slot {later.slot} has recorded a leader of term {later.term}, this one has {term}"
            raise ScoutfsError(text, errno.ESTALE)
        for slot, block in found.items():
            if slot not in blocks and str(block) not in known:
                raise ScoutfsError(f"error reading quorum block of slot {slot}: {block}", errno.EIO)
        return blocks
