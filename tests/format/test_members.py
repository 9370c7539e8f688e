"""Payloads of MEMBERS, and the bits of marks and datagrams for changes of the members (spec 07 §4, §5)."""

from dataclasses import replace

import pytest

from scoutfs.format.block import FormatError
from scoutfs.format.mark import Mark, MarkStruct, MemberFeature
from scoutfs.format.members import MembersAction, MembersOutcome, MembersReply, MembersRequest
from scoutfs.format.message import Message, MessageType
from scoutfs.format.net import MAX_DATA_LEN
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress


@pytest.mark.parametrize("address", ["10.0.0.1", "fd00::1"])
def test_a_request_has_the_expected_layout_and_round_trips(address: str) -> None:
    request = MembersRequest(MembersAction.RESIGN, QuorumConfig(9, {14: SlotAddress(address, 5000)}), True, 3)
    data = request.build()
    assert (len(data), data[:16].hex()) == (496, "0201030000000000" + "0900000000000000")
    assert MembersRequest.parse(data) == request


@pytest.mark.parametrize("data", [b"", bytes(495), bytes(497), b"\3" + bytes(495)])
def test_a_request_of_another_size_or_subject_is_refused(data: bytes) -> None:
    with pytest.raises(FormatError):
        MembersRequest.parse(data)


def test_a_slot_out_of_range_is_not_encoded() -> None:
    with pytest.raises(FormatError):
        MembersRequest(MembersAction.LEAD, slot=256).build()


def test_a_reply_consists_of_an_outcome_and_printable_text() -> None:
    assert [MembersReply(outcome, "a").build() for outcome in MembersOutcome] == [b"\0a", b"\1a", b"\2a", b"\3a"]
    assert MembersReply(MembersOutcome.AGAIN, "é" * 2000).build() == b"\1" + b"?" * (MAX_DATA_LEN - 1)
    assert MembersReply.parse(b"\2no\x1b\n\xff") == MembersReply(MembersOutcome.REFUSED, "no???")


@pytest.mark.parametrize("data", [b"", b"\4text"])
def test_a_reply_without_a_known_outcome_is_refused(data: bytes) -> None:
    with pytest.raises(FormatError):
        MembersReply.parse(data)


@pytest.mark.parametrize(
    ("mark", "features", "state"),
    [
        (Mark(1, MemberFeature.CHANGES), 2, 0),
        (Mark(1, is_unled=True), 0, 1),
        (Mark(1, leads=True), 0, 2),
        (Mark(1, successor=0), 0, 0x100),
        (Mark(1, leads=True, successor=14), 0, 0xF02),
    ],
)
def test_a_mark_has_the_expected_bits_and_round_trips(mark: Mark, features: int, state: int) -> None:
    raw = MarkStruct.parse(mark.build())
    assert (raw.features, raw.state) == (features, state)
    assert Mark.parse(mark.build()) == mark


def test_the_mark_of_an_earlier_node_is_ignored() -> None:
    mark = Mark(1, MemberFeature.CHANGES, leads=True, successor=2)
    block = QuorumBlock(7, 0).updated(Event.BEGIN, 1, 0, 0, mark)
    assert block.own_mark == mark
    assert block.updated(Event.BEGIN, 2, 0, 0).own_mark == Mark(2)


def test_the_version_field_of_a_datagram_carries_the_change_count() -> None:
    message = Message(5, MessageType.HEARTBEAT, 1, changes=3)
    assert (message.build(7)[8], replace(message, changes=0).build(7)[8]) == (3, 0)
    assert Message.parse(message.build(7), 7) == message
