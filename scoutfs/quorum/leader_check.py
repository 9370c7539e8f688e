"""The check on which every lease depends: that the quorum blocks show no leader later than this server."""

import errno
from collections.abc import Callable, Iterable

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError
from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.leaders import Blocks, later_leader
from scoutfs.storage.volume import Volume


class LeaderCheck:
    """A repeatable check of the configured slots' quorum blocks for a later leader.

    A damaged block cannot hide a leader, because recording ELECT rewrites the whole block.  But a block may merely look
    damaged while it is being written, so it counts as damaged only if the previous check saw the same damage.
    """

    def __init__(self, volume: Volume, slots: Callable[[], Iterable[int]]) -> None:
        self._volume = volume
        self._slots = slots
        self._damage: set[str] = set()

    def __call__(self, term: int) -> Blocks:
        """Read and return the quorum blocks.

        Raises ScoutfsError: ESTALE if they show a leader after `term`, EIO if an unreadable block might hide one.
        """
        found = self._volume.read_quorum_blocks(self._slots())
        known = self._damage
        self._damage = {str(block) for block in found.values() if isinstance(block, BlockError)}
        blocks = {slot: block for slot, block in found.items() if isinstance(block, QuorumBlock)}
        if (later := later_leader(blocks, term)) is not None:
            text = f"slot {later.slot} has recorded a leader of term {later.term}, this one has {term}"
            raise ScoutfsError(text, errno.ESTALE)
        for slot, block in found.items():
            if slot not in blocks and str(block) not in known:
                raise ScoutfsError(f"error reading quorum block of slot {slot}: {block}", errno.EIO)
        return blocks
