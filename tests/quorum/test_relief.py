"""Requests for relief and their answers, in the quorum blocks (spec 07 §2.3, §10.4)."""

import pytest

from scoutfs.format.mark import Mark
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.relief import Relief

RID = 0xA
OFFER = Mark(RID, offers_relief=True)


@pytest.mark.parametrize(("mark", "bit"), [(Mark(RID, wants_relief=True), 3), (OFFER, 4)])
def test_bits_of_the_mark(mark: Mark, bit: int) -> None:
    data = QuorumBlock(7, 0).updated(Event.BEGIN, RID, 1, 0, mark).build()
    assert int.from_bytes(data[300:304], "little") == 1 << bit
    assert QuorumBlock.parse(data, fsid=7, slot=0).mark == mark


def test_an_offer_counts_only_in_a_block_that_has_changed() -> None:
    old = QuorumBlock(7, 1).updated(Event.BEGIN, RID, 1, 0, OFFER)
    new = old.updated(Event.TERM, RID, 1, 0, OFFER)
    relief = Relief(is_wanted=True)
    assert relief.polled({1: old}, {1: old}).offered_by is None
    assert relief.polled({1: None}, {1: old}).offered_by is None
    assert relief.polled({1: old}, {1: new}).offered_by == 1
