"""Commits whose blocks were used before, and still hold their old contents."""

import pytest

from scoutfs.format.block import BlockError, Magic, Ref
from scoutfs.format.btree_columns import Leaf, Parent
from scoutfs.metadata.torn_commits import is_torn


def leaf(**seqs: int) -> Leaf:
    return Leaf([key.encode() for key in seqs], list(seqs.values()), [0] * len(seqs), [b""] * len(seqs))


OLD = leaf(a=5, b=7)
NEW = leaf(a=5, b=9)
UNRELATED = leaf(a=3, c=4)


def torn(*blocks: Leaf | Parent | Magic | None) -> bool:
    """Judge a commit that has replaced block 0 with the others.  All have the seq 1, and None is unreadable."""

    def read(blkno: int) -> tuple[Ref, Magic, Leaf | Parent | None]:
        block = blocks[blkno]
        if block is None:
            raise BlockError("block", "crc", 0)
        return (Ref(blkno, 1), block, None) if isinstance(block, Magic) else (Ref(blkno, 1), Magic.BTREE, block)

    return is_torn(read, range(1, len(blocks)), [0])


@pytest.mark.parametrize(
    "blocks",
    [
        [UNRELATED],
        [Magic.BLOOM],
        [NEW, Magic.ALLOC_LIST],
        [NEW, UNRELATED, Parent(1, [b"b", b"z"], [Ref(1, 1), Ref(2, 8)])],
    ],
    ids=["old leaf", "no leaf", "old list", "old child"],
)
def test_old_contents_show_that_a_commit_is_torn(blocks):
    assert torn(OLD, *blocks)


@pytest.mark.parametrize(
    "blocks",
    [[NEW, Magic.BLOOM], [leaf(a=5)], [NEW, UNRELATED], [NEW, Parent(1, [b"b", b"z"], [Ref(1, 1), Ref(70, 8)])]],
    ids=["changed", "only erased", "reused by another node", "unchanged child"],
)
def test_a_complete_commit_is_kept(blocks):
    assert not torn(OLD, *blocks)


def test_a_commit_is_kept_if_the_state_before_it_is_damaged():
    assert not torn(None, UNRELATED)
