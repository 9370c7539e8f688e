"""Random damage of metadata blocks, and what a repair must not lose."""

import random

from scoutfs.format.block import seal
from scoutfs.format.keys import Zone
from tests.fsck.corruption import LARGE, Corruption, blocks_below

TREES = ("fs_root", "logs_root", "srch_root", "log_merge", "mounted_clients")


def used_blocks(c: Corruption) -> list[int]:
    """Return blocks of trees, log trees, free space and search files."""
    parsed = c.super
    roots = [parsed[name] for name in TREES] + [parsed.data_alloc.root, *(root.root for root in parsed.meta_alloc)]
    roots += [log.item_root for log in c.logs()]
    blocks = {blkno for root in roots for blkno in blocks_below(c, root)}
    heads = [*parsed.server_meta_avail, *parsed.server_meta_freed]
    heads += [log[name] for log in c.logs() for name in ("meta_avail", "meta_freed", "bloom_ref")]
    blocks |= {head.blkno if "blkno" in head else head.ref.blkno for head in heads}
    return sorted(blocks - {0})


def damage_block(c: Corruption, rng: random.Random, blkno: int, others: list[int]) -> None:
    """Damage a block in one of the ways in which devices do."""
    match rng.randrange(4):
        case 0:
            c.meta.write(blkno * LARGE, bytes(LARGE))
        case 1:
            c.change_block(blkno, lambda data: _flip(data, rng), sealed=False)
        case 2:
            c.meta.write(blkno * LARGE, c.block(rng.choice(others)))
        case 3:
            # An older version of the block has another seq.
            data = bytearray(c.block(blkno))
            data[16:24] = rng.randbytes(8)
            c.meta.write(blkno * LARGE, seal(data, LARGE))


def _flip(data: bytearray, rng: random.Random) -> None:
    for _ in range(rng.randint(1, 8)):
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)


def leaves_of_inodes(c: Corruption) -> dict[int, set[int]]:
    """Return the leaves with items of each inode, in all trees."""
    leaves: dict[int, set[int]] = {}
    for root in [c.super.fs_root, *(log.item_root for log in c.logs())]:
        for key, stored in c.items(root).items():
            if key.zone == Zone.FS:
                leaves.setdefault(key.first, set()).add(stored.blkno)
    return leaves
