"""Selection of the current blocks of free lists when nothing refers to any of them."""

from scoutfs.format.alloc import ListBlock
from scoutfs.format.block import NO_REF
from scoutfs.metadata.salvage import current_among


def block(*blknos: int, start: int = 0) -> ListBlock:
    return ListBlock(NO_REF, blknos, start)


def test_a_list_that_a_commit_has_copied_is_outdated():
    """The commit has put the free list into block 10, the freed list into 11, and a leaf into 12."""
    lists = {1: block(10, 11, 12, 13, 14), 2: block(3), 10: block(13, 14, start=3), 11: block(3, 1, 2)}
    assert set(current_among(lists)) == {10, 11}


def test_a_list_in_a_free_block_is_outdated_even_if_it_is_longer():
    assert set(current_among({1: block(2, 3), 2: block(4, 5, 6)})) == {1}


def test_an_old_freed_list_at_the_front_of_a_free_list_is_not_its_copy():
    assert set(current_among({1: block(2, 3, 4, 5), 2: block(3, 4)})) == {1}


def test_an_old_list_may_name_the_block_of_the_current_one():
    assert set(current_among({1: block(3, 2, 4), 2: block(1, 5)})) == {1}


def test_copies_from_an_earlier_use_of_the_same_blocks_are_not_successors():
    """Blocks 10 to 16 were in the list in block 2, and are now in the list in block 1."""
    lists = {1: block(10, 11, 12, 13, 14, 15, 16), 10: block(13, 14, 15, 16, start=3), 11: block(2)}
    assert set(current_among(lists)) == {1}
    del lists[11]
    assert set(current_among(lists)) == {1}


def test_the_only_list_that_names_an_outdated_one_is_current():
    """Block 12 was allocated and freed without being written, and still holds a longer list of an earlier use."""
    lists = {
        1: block(10, 11, 12, 13, 14),
        10: block(13, 14, start=3),
        11: block(1, 12),
        12: block(10, 11, 13, 14),
    }
    assert set(current_among(lists)) == {10, 11}


def test_the_successors_of_a_list_win_over_a_longer_list_that_accounts_for_the_same_blocks():
    lists = {
        1: block(10, 11, 12, 13, 14),
        10: block(13, 14, start=3),
        11: block(1, 12),
        12: block(1, 10, 11, 13, 14),
    }
    assert set(current_among(lists)) == {10, 11}
