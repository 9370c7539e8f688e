"""Filter for messages whose senders have not recorded their terms."""

import pytest

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.senders import RECORD_TIMEOUT, REFRESH, RETRY_MAX, TRUST, SenderFilter
from tests.quorum.machine import OTHER, block_with

HEARTBEAT, REQUEST, VOTE = MessageType.HEARTBEAT, MessageType.REQUEST_VOTE, MessageType.VOTE
MOUNTED = (Event.BEGIN, OTHER, 4)


def blocks(*events: tuple[Event, int, int]):
    """Return the blocks of a volume on which only slot 1 has records."""
    return {0: block_with(0), 1: block_with(1, *events), 2: block_with(2)}


def read(senders: SenderFilter, now: float, *events: tuple[Event, int, int]):
    senders.begin_read(now)
    return senders.end_read(blocks(*events), now + 0.001)


def test_recorded_terms_of_running_members_are_admitted_without_a_read():
    senders = SenderFilter(blocks(MOUNTED), 0.0)
    assert senders.admits(Message(4, VOTE, 1), 1.0)
    assert senders.admits(Message(3, REQUEST, 1), 1.0)
    assert senders.deadline == float("inf")


@pytest.mark.parametrize("kind", MessageType)
def test_messages_of_a_slot_that_is_not_mounted_are_refused(kind: MessageType):
    left = (MOUNTED, (Event.END, OTHER, 4))
    senders = SenderFilter(blocks(*left), 0.0)
    assert not senders.admits(Message(4, kind, 1), 1.0)
    assert senders.deadline == 1.0
    assert read(senders, 1.0, *left) == ([], [Message(4, kind, 1)])


def test_a_kernel_module_member_records_its_term_after_its_request():
    senders = SenderFilter(blocks(MOUNTED), 0.0)
    assert not senders.admits(Message(5, REQUEST, 1), 1.0)
    assert read(senders, 1.0, MOUNTED) == ([], [])
    assert 1.0 < senders.deadline < 1.05
    checked = read(senders, senders.deadline, MOUNTED, (Event.TERM, OTHER, 5))
    assert checked == ([Message(5, REQUEST, 1)], [])
    assert senders.deadline == float("inf")


def test_a_message_that_arrives_during_a_read_causes_another_read():
    senders = SenderFilter(blocks(MOUNTED), 0.0)
    senders.begin_read(1.0)
    assert not senders.admits(Message(5, REQUEST, 1), 1.1)
    assert senders.awaits_request(5)
    assert senders.end_read(blocks(MOUNTED), 1.2) == ([], [])
    assert senders.deadline <= 1.2


def test_a_flood_of_forged_messages_causes_few_reads():
    senders, now, reads = SenderFilter(blocks(), 0.0), 0.0, 0
    while now < 60.0:
        now += 0.001
        assert not senders.admits(Message(9, HEARTBEAT, 1), now)
        if now >= senders.deadline:
            reads += 1
            assert read(senders, now).admitted == []
    assert reads < 60.0 / RETRY_MAX + 20


def test_a_heartbeat_needs_the_record_of_an_election():
    """A member that was killed after a vote must not appear as a leader."""
    voted = (MOUNTED, (Event.TERM, OTHER, 5))
    senders = SenderFilter(blocks(*voted), 0.0)
    assert senders.admits(Message(5, HEARTBEAT, 1), 1.0)
    read(senders, TRUST, *voted)
    assert not senders.admits(Message(5, HEARTBEAT, 1), TRUST + 1.0)
    assert senders.admits(Message(5, VOTE, 1), TRUST + 0.5)
    led = (*voted, (Event.ELECT, OTHER, 5))
    assert read(senders, TRUST + 1.0, *led).admitted == [Message(5, HEARTBEAT, 1)]


def test_an_old_read_is_repeated_and_expires_but_not_while_a_read_hangs():
    senders = SenderFilter(blocks(MOUNTED, (Event.ELECT, OTHER, 4)), 0.0)
    assert senders.admits(Message(4, HEARTBEAT, 1), REFRESH + 1.0)
    assert senders.deadline == REFRESH + 1.0
    assert not senders.admits(Message(4, HEARTBEAT, 1), TRUST + 1.0)
    senders.begin_read(TRUST + 1.0)
    assert senders.admits(Message(4, HEARTBEAT, 1), TRUST + 100.0)


def test_an_unreadable_block_admits_its_member():
    senders = SenderFilter({1: None}, 0.0)
    assert senders.admits(Message(7, HEARTBEAT, 1), 1.0)


def test_a_member_that_has_left_does_not_vote():
    senders = SenderFilter(blocks(MOUNTED), 0.0)
    assert not senders.admits(Message(4, VOTE, 1), 3.0)
    assert read(senders, 3.0, MOUNTED, (Event.END, OTHER, 4)).refused == [Message(4, VOTE, 1)]


def test_a_timer_waits_for_one_read_only():
    senders = SenderFilter(blocks(), 0.0)
    senders.admits(Message(7, HEARTBEAT, 1), 1.0)
    assert senders.timer(0.5) == 0.5
    senders.begin_read(1.0)
    assert senders.timer(0.5) == float("inf")
    senders.end_read(blocks(), 1.1)
    senders.timer_waited(0.5, 1.1)
    senders.admits(Message(7, HEARTBEAT, 1), 1.2)
    senders.begin_read(1.2)
    assert senders.timer(0.5) == 0.5


def test_a_message_without_a_record_is_refused_eventually():
    senders = SenderFilter(blocks(MOUNTED), 0.0)
    assert not senders.admits(Message(5, REQUEST, 1), 1.0)
    assert read(senders, 1.0, MOUNTED) == ([], [])
    assert read(senders, 1.0 + RECORD_TIMEOUT, MOUNTED) == ([], [Message(5, REQUEST, 1)])
