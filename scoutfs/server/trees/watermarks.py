"""Watermarks of the free space that a server allocates to mounts and to itself (spec 03 §7.5, spec 04 §6.6).

The original gives every mount 8185 metadata blocks and 4 GiB for data, whatever the size of the volume.  This server
does the same for a few mounts on volumes of at least 64 GiB of metadata.  It gives less on smaller volumes, and to
more mounts.  Clients accept any amount.  All watermarks have to shrink together, and the flag for low space must be
set only if the server has nothing left to give.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from scoutfs.metadata.allocator import (
    DATA_COMMIT_LOW,
    DATA_FILL_LOW,
    DATA_FILL_TARGET,
    MERGE_BUDGET_BLOCKS,
    MERGE_FILL_TARGET,
    META_FILL_LOW,
    META_FILL_TARGET,
    reserved_blocks,
)
from scoutfs.metadata.free_extents import MOVE_RESERVE, blocks_of_change

FULL_META_BLOCKS = 1 << 20
"""Metadata blocks of 64 KiB from which on the watermarks are those of the original: 64 GiB, the minimum of its mkfs."""

PARTS_MAX = 8
"""Maximum number of requests and completions of a merge at one time."""

_FULL_CLIENTS = 5
"""Number of mounts that get the full watermarks, for each 64 GiB of metadata; more mounts share the same amount."""
_DATA_SHARE = 8
"""A mount gets at most this fraction of a small data device."""
_GATHERED_SHARE = 8
"""A server empties a freed list when it has this fraction of the target: to do so in each commit is expensive."""
_SERVER_LEAST = 512
_CLIENT_LEAST = 128
_MERGE_LEAST = 96
_LOG_LEAST = 64
_CHANGE_LEAST = 20 + MOVE_RESERVE + 2 * blocks_of_change(2)
"""Blocks that moving one free extent may need, and a few more: a change with fewer might never succeed."""
_MERGED_SHARE = 4
"""The log trees of all clients together may use this fraction of the free space before they are merged."""
_TINY_SHARE = 8
"""On volumes too small for the minimum targets, a list gets at most this fraction of the blocks."""


@dataclass(frozen=True, slots=True)
class AllocatorWatermarks:
    """Targets and limits, in blocks of 64 KiB for metadata and of 4 KiB for data.

    server: target of a block list of the server
    client: target of the block list of a client
    merge: target of the block list for a part of a merge
    data: target of the data extents of a client
    data_low: data blocks below which a client gets more
    of_change: metadata blocks that one change of the server may allocate, and as many that it may free
    move_budget: metadata blocks that a change may use to move free extents
    meta_blocks: size of the volume from which the reserve is calculated
    gathered: freed blocks that the server collects before it moves them to the tree of free extents
    log: leaves that a log tree may have in any case
    full_clients: number of mounts for which `client` and `log` hold, see `shared_by`
    """

    server: int = META_FILL_TARGET
    client: int = META_FILL_TARGET
    merge: int = MERGE_FILL_TARGET
    data: int = DATA_FILL_TARGET
    data_low: int = DATA_FILL_LOW
    of_change: int = 500
    move_budget: int = 250
    meta_blocks: int = FULL_META_BLOCKS
    gathered: int = 1
    log: int = MERGE_BUDGET_BLOCKS
    full_clients: int = _FULL_CLIENTS

    @classmethod
    def of_volume(cls, meta_blocks: int, data_blocks: int) -> AllocatorWatermarks:
        """Return the watermarks for a volume of this size."""

        def scaled(full: int, least: int) -> int:
            return max(min(full * meta_blocks // FULL_META_BLOCKS, full), min(least, meta_blocks // _TINY_SHARE))

        server = scaled(META_FILL_TARGET, _SERVER_LEAST)
        data = min(DATA_FILL_TARGET, max(data_blocks // _DATA_SHARE, 2 * DATA_COMMIT_LOW))
        of_change = min(500, max(server // 2, min(_CHANGE_LEAST, server * 3 // 4)))
        return cls(
            server,
            scaled(META_FILL_TARGET, _CLIENT_LEAST),
            scaled(MERGE_FILL_TARGET, _MERGE_LEAST),
            data,
            max(data // 4, DATA_COMMIT_LOW),
            of_change,
            of_change // 2,
            min(meta_blocks, FULL_META_BLOCKS),
            server // _GATHERED_SHARE,
            scaled(MERGE_BUDGET_BLOCKS, _LOG_LEAST),
            max(_FULL_CLIENTS, _FULL_CLIENTS * meta_blocks // FULL_META_BLOCKS),
        )

    def shared_by(self, clients: int) -> AllocatorWatermarks:
        """Return the watermarks for each of `clients` mounts."""
        if clients <= self.full_clients:
            return self

        def shared(full: int, least: int) -> int:
            return max(full * self.full_clients // clients, min(full, least))

        return replace(self, client=shared(self.client, _CLIENT_LEAST), log=shared(self.log, _LOG_LEAST))

    @property
    def server_low(self) -> int:
        """Number of blocks below which a list of the server is refilled."""
        return _low(self.server)

    @property
    def client_low(self) -> int:
        """Number of blocks below which the list of a client is refilled."""
        return _low(self.client)

    def reserved(self, clients: int) -> int:
        """Return the number of metadata blocks that are reserved for deletions when space runs out."""
        return reserved_blocks(min(clients, self.full_clients)) * self.meta_blocks // FULL_META_BLOCKS

    def merging(self, clients: int) -> int:
        """Return the number of free metadata blocks that merging the log trees of `clients` mounts needs.

        Merged items exist twice until the merge is complete.  If there is no space for that, deletions fail too.
        """
        each, clients = self.shared_by(clients), max(1, clients)
        return self.server + clients * (each.client + each.log) + min(clients, PARTS_MAX) * self.merge

    def needed_to_join(self, clients: int) -> int:
        """Return the number of free metadata blocks that another mount needs, with which there are `clients` mounts.

        With fewer, space would be low for all of them before each has filled a log tree.
        """
        each = self.shared_by(clients)
        return each.client + clients * each.log + self.merging(clients)

    def log_limit(self, clients: int, free: int) -> int | None:
        """Return the maximum number of leaves of a log tree, None if only its height is limited.

        clients: number of mounts with a log tree
        free: number of free metadata blocks
        """
        limit = max(self.shared_by(clients).log, free // (_MERGED_SHARE * max(1, clients)))
        return limit if limit < MERGE_BUDGET_BLOCKS else None

    def data_wanted(self, had: int, free: int, others: int = 1) -> int:
        """Return the number of data blocks to give to a client that has `had`, when the volume has `free` free ones.

        As many stay for each of `others` mounts, as long as the free blocks are worth a transaction.
        """
        if had >= self.data_low:
            return 0
        return min(self.data - had, free if free <= DATA_COMMIT_LOW // _DATA_SHARE else free // (1 + others))


ORIGINAL_TARGETS = AllocatorWatermarks()
"""Watermarks of the original for volumes of any size."""


def _low(target: int) -> int:
    return META_FILL_LOW * target // META_FILL_TARGET
