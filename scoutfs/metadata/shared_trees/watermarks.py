"""Watermarks for the free space that the server gives to nodes and to itself (spec 03 §7.5, spec 04 §6.6).

The kernel module gives every node 8185 metadata blocks and 4 GiB of data space, regardless of volume size.  This server
does the same when there are few nodes and at least 64 GiB of metadata.  On smaller volumes, or with more nodes, it
gives less; clients accept any amount.  All watermarks must shrink together, and the low-space flag must be set only
when the server has nothing left to give but its reserves.
"""

from dataclasses import dataclass, replace

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.intent_log import BLOCKS_LEFT, BLOCKS_MAX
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
from scoutfs.metadata.capacity import available_blocks
from scoutfs.metadata.free_extents import MOVE_RESERVE, blocks_of_change
from scoutfs.storage.creation import single_device_split_max

FULL_META_BLOCKS = 1 << 20
"""Volume size, in 64 KiB metadata blocks, at and above which we use the kernel module's watermarks.

This is 64 GiB, the minimum that the kernel module's mkfs accepts.
"""

PARTS_MAX = 8
"""Maximum number of requests plus completions that a merge can have at one time."""

MOVED_EXTENTS = 256
"""Maximum number of free data extents in one move between two trees.  All other changes wait during a move."""

POOL_EXTENTS = MOVED_EXTENTS
"""Number of extents up to which a node's free data blocks are refilled.  One move can return them all."""

LISTED_EXTENTS = 1024
"""Maximum number of free metadata extents in one refill of a block list.

Even with one block in each extent, a refill is enough for two changes (`AllocatorWatermarks.of_change`).
"""

_FULL_CLIENTS = 5
"""Number of nodes per 64 GiB of metadata that get the full watermarks.  More nodes share the same total."""
_DATA_SHARE = 8
"""Divisor for small volumes: a node gets at most 1/_DATA_SHARE of the data device."""
_GATHERED_SHARE = 8
"""Divisor for batching frees: the server drains a freed list once it holds 1/_GATHERED_SHARE of the target size."""
_SERVER_LEAST = 512
_CLIENT_LEAST = BLOCKS_LEFT + BLOCKS_MAX
"""Number of blocks in the shortest list that has a complete intent log (spec 07 §13.1)."""
_REFILL_SHARE = 4
"""Divisor for a client's list: a refill adds this share of a large commit on top, so that most commits need none."""
_MERGE_LEAST = 96
_LOG_LEAST = 64
_CHANGE_LEAST = 20 + MOVE_RESERVE + 2 * blocks_of_change(2)
"""Minimum number of blocks that one atomic update may allocate: enough to move a free extent, plus a margin.

With a smaller budget, an update might never succeed.
"""
_MERGED_SHARE = 4
"""Divisor for merging: all log trees together may use 1/_MERGED_SHARE of the free space before they are merged."""
_TINY_SHARE = 8
"""Divisor for volumes too small for the minimum targets: a list gets at most 1/_TINY_SHARE of the blocks."""


@dataclass(frozen=True, slots=True)
class AllocatorWatermarks:
    """Allocation targets and limits, in 64 KiB blocks for metadata and 4 KiB blocks for data.

    server: target size of the server's block lists
    client: target size of a client's block list
    merge: target size of the block list for one part of a merge
    data: target for a client's free data blocks
    data_low: a client's data blocks are refilled when they fall below this
    of_change: metadata blocks that one server change may allocate; it may free as many
    move_budget: metadata blocks that one change may use to move free extents
    meta_blocks: the volume size used to calculate the reserve
    gathered: freed blocks that the server accumulates before moving them to the tree of free extents
    log: number of leaves that a log tree is always allowed
    full_clients: number of nodes up to which `client` and `log` apply in full; see `shared_by`
    keeps_repair_room: True if the volume is full once files have their share of it; see `scoutfs.metadata.capacity`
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
    keeps_repair_room: bool = False

    @classmethod
    def of_volume(cls, meta_blocks: int, data_blocks: int, *, single_device: bool = False) -> AllocatorWatermarks:
        """Return the watermarks for a volume of this size."""

        def scaled(full: int, least: int) -> int:
            return max(min(full * meta_blocks // FULL_META_BLOCKS, full), min(least, meta_blocks // _TINY_SHARE))

        server = scaled(META_FILL_TARGET, _SERVER_LEAST)
        data = min(DATA_FILL_TARGET, max(data_blocks // _DATA_SHARE, 2 * DATA_COMMIT_LOW))
        of_change = min(500, max(server // 2, min(_CHANGE_LEAST, server * 3 // 4)))
        # On one device, the metadata cannot grow to make room for a repair.  But volumes with the split of 0.3.0 may
        # already have used that room, and have to stay writable.
        meta_size = meta_blocks * LARGE_BLOCK_SIZE
        old_split = single_device_split_max(meta_size + data_blocks * SMALL_BLOCK_SIZE)
        return cls(
            server=server,
            client=scaled(META_FILL_TARGET, _CLIENT_LEAST),
            merge=scaled(MERGE_FILL_TARGET, _MERGE_LEAST),
            data=data,
            data_low=max(data // 4, DATA_COMMIT_LOW),
            of_change=of_change,
            move_budget=of_change // 2,
            meta_blocks=min(meta_blocks, FULL_META_BLOCKS),
            gathered=server // _GATHERED_SHARE,
            log=scaled(MERGE_BUDGET_BLOCKS, _LOG_LEAST),
            full_clients=max(_FULL_CLIENTS, _FULL_CLIENTS * meta_blocks // FULL_META_BLOCKS),
            keeps_repair_room=single_device and meta_blocks < FULL_META_BLOCKS and meta_size < old_split,
        )

    def shared_by(self, clients: int) -> AllocatorWatermarks:
        """Return the per-node watermarks when `clients` nodes share the volume."""
        if clients <= self.full_clients:
            return self

        def shared(full: int, least: int) -> int:
            return max(full * self.full_clients // clients, min(full, least))

        return replace(self, client=shared(self.client, _CLIENT_LEAST), log=shared(self.log, _LOG_LEAST))

    @property
    def server_low(self) -> int:
        """Number of blocks below which the server's list is refilled."""
        return _low(self.server)

    @property
    def client_low(self) -> int:
        """Number of blocks below which a client's list is refilled."""
        return _low(self.client)

    def client_refill(self, leaves: int) -> tuple[int, int]:
        """Return (low, target) for the list of a client whose log tree has `leaves` leaves.

        A node commits as soon as its list might not suffice to copy and split the leaves that it has changed.  Unless
        the list covers that for the whole log tree, this happens after every few files.
        """
        low = max(self.client_low, _CLIENT_LEAST, BLOCKS_LEFT + 2 * leaves)
        return low, max(self.client, low + max(_CLIENT_LEAST, BLOCKS_LEFT + leaves) // _REFILL_SHARE)

    def reserved(self, clients: int) -> int:
        """Return the number of metadata blocks that are reserved for deletions when space runs out."""
        return reserved_blocks(min(clients, self.full_clients)) * self.meta_blocks // FULL_META_BLOCKS

    def merging(self, clients: int, leaves: int = 0) -> int:
        """Return the free metadata blocks needed to merge the log trees of `clients` nodes.

        Items exist twice until their merge completes.  Without room for that, even deletions fail.

        leaves: number of leaves that all log trees have; it matters once they exceed the nodes' usual share
        """
        each = self.shared_by(clients)
        clients = max(1, clients)
        return self.server + max(leaves, clients * (each.client + each.log)) + min(clients, PARTS_MAX) * self.merge

    def needed_to_join(self, clients: int) -> int:
        """Return the number of free metadata blocks needed to admit another node.

        With fewer, the nodes would run low on space before each had filled one log tree.

        clients: number of nodes, including the new node
        """
        each = self.shared_by(clients)
        return each.client + clients * each.log + self.merging(clients)

    def log_limit(self, clients: int, free: int) -> int | None:
        """Return the maximum number of leaves in a log tree, or None if only its height is limited.

        clients: number of nodes with a log tree
        free: number of free metadata blocks
        """
        if self.keeps_repair_room:
            free = available_blocks(self.meta_blocks, free)
        limit = max(self.shared_by(clients).log, free // (_MERGED_SHARE * max(1, clients)))
        return limit if limit < MERGE_BUDGET_BLOCKS else None

    def data_wanted(self, had: int, free: int, others: int = 1) -> int:
        """Return the number of free data blocks to give to a client.

        had: free data blocks that the client already holds
        free: free data blocks in the volume
        others: number of other nodes; an equal share is left for each, unless `free` is too small to divide
        """
        if had >= self.data_low:
            return 0
        return min(self.data - had, free if free <= DATA_COMMIT_LOW // _DATA_SHARE else free // (1 + others))


KERNEL_MODULE_TARGETS = AllocatorWatermarks()
"""The kernel module's watermarks, which do not depend on the volume size."""


def _low(target: int) -> int:
    return META_FILL_LOW * target // META_FILL_TARGET
