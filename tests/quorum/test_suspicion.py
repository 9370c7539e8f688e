"""Cases of doubts that the simulation of a cluster hardly reaches, and their bytes in a quorum block."""

import struct

import pytest

from scoutfs.format.mark import Doubt, LeaseTerms, Mark
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.suspicion import DoubtCheck, DurableDoubt, due_doubt, earlier_leases_end, lease_length

TERMS = LeaseTerms(5, 2000, 2000)


def leader(terms: LeaseTerms | None = TERMS, *, slot: int = 0, term: int = 5, served: bool = True) -> QuorumBlock:
    block = QuorumBlock(1, slot).updated(Event.BEGIN, 0xA, 0, 0, Mark(0xA, leases=terms))
    block = block.updated(Event.ELECT, 0xA, term, 0)
    return block.updated(Event.FENCE, 0xA, term, 0) if served else block


def doubter(doubt: Doubt) -> QuorumBlock:
    return QuorumBlock(1, 1).updated(Event.BEGIN, 0xB, 5, 0, Mark(0xB, doubt=doubt))


def test_an_answer_takes_effect_one_read_after_it_is_first_seen() -> None:
    check = DoubtCheck(0, 5)
    assert check.passes({0: leader(), 1: doubter(Doubt(4, 0))})
    assert not check.passes({0: leader(), 1: doubter(Doubt(5, 0))})
    answered = {0: leader(TERMS._replace(answers=1)), 1: doubter(Doubt(5, 0))}
    assert [check.passes(answered) for _ in range(2)] == [False, True]


@pytest.mark.parametrize(
    ("blocks", "end"),
    [
        pytest.param({0: leader()}, 99 + 2.22, id="unanswered"),
        pytest.param({0: leader(TERMS._replace(answers=1))}, 100 + 2.22, id="answered"),
        pytest.param({0: leader(TERMS._replace(longest_ms=4000))}, 99 + 4.24, id="a new leader"),
        pytest.param({0: leader(TERMS._replace(longest_ms=0))}, 99 + 4.24, id="an invalid length"),
        pytest.param({0: leader(None)}, 100 + 4.24, id="another version"),
        pytest.param({0: leader(TERMS._replace(term=7))}, 100 + 4.24, id="terms of a coming ELECT"),
        pytest.param({0: leader().updated(Event.BEGIN, 0xC, 5, 0)}, 100 + 4.24, id="another mount"),
        pytest.param({0: leader(), 2: leader(slot=2, term=6, served=False)}, 100 + 4.24, id="a later leader"),
        pytest.param({0: leader(), 2: leader(None, slot=2)}, 100 + 4.24, id="a rival"),
    ],
)
def test_the_end_of_earlier_leases(blocks: dict[int, QuorumBlock], end: float) -> None:
    blocks = {**blocks, 1: leader(slot=1, term=9, served=False)}
    assert earlier_leases_end(blocks, 1, 100.0, DurableDoubt(Doubt(5, 0), 1.0), 100.0) == pytest.approx(end)


def test_a_leader_is_doubted_only_if_it_has_served_and_all_blocks_are_readable() -> None:
    assert due_doubt({0: leader()}, 1.0) == Doubt(5, 0)
    assert due_doubt({0: leader(served=False)}, 1.0) is None
    assert due_doubt({0: leader(), 2: None}, 1.0) is None


def test_a_server_uses_the_recorded_lease_length_only_for_its_own_term() -> None:
    assert [lease_length(leader(), term) for term in (5, 6)] == [2.0, 4.0]


@pytest.mark.parametrize("key_ids", [(), (3,)])
def test_encoding_of_terms_and_doubts(key_ids: tuple[int, ...]) -> None:
    mark = Mark(0xA, key_ids=key_ids, leases=LeaseTerms(5, 2000, 4000, 6), doubt=Doubt(7, 8))
    data = QuorumBlock(1, 0, mark=mark).build()
    assert (data[300], data[440:480]) == (4, struct.pack("<QIIQQQ", 5, 2000, 4000, 6, 7, 8))
    assert QuorumBlock.parse(data, fsid=1, slot=0).mark == mark
