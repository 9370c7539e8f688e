"""Recalls for nodes without an archiver (spec 07 §3.8)."""

import pytest

from scoutfs.format.block import FormatError
from scoutfs.format.recalls import WantedBlock, build_recalls, parse_recalls, program_field
from scoutfs.server.locks.recall_board import RecallBoard

WANTED = [WantedBlock(10), WantedBlock(11)]


def test_each_file_stays_with_one_archiver_until_it_goes_silent():
    board = RecallBoard()
    assert board.post(1, WANTED, 0) == []
    assert board.take(2, [], 0) == WANTED
    assert sorted(board.take(3, [], 0) + board.take(2, [], 0)) == WANTED
    assert board.post(1, WANTED, 2) == board.take(3, [], 4) == WANTED
    assert board.take(3, [], 6) == []


def test_an_error_is_delivered_once():
    board, failed = RecallBoard(), WantedBlock(10, error=5)
    board.post(1, WANTED, 0)
    assert board.take(2, [failed], 0) == WANTED[1:]
    assert [board.post(1, WANTED, 1), board.post(1, WANTED, 1)] == [[failed, WANTED[1]], WANTED]


def test_an_exact_error_is_only_for_those_who_need_the_same_recall():
    board = RecallBoard()
    writer, near, far = WantedBlock(10), *(WantedBlock(10, block, is_read_only=True) for block in (255, 256))
    for rid, entry in enumerate([writer, near, far], 1):
        board.post(rid, [entry], 0)
    assert board.take(4, [near._replace(block=0, error=5, is_exact=True)], 0) == [writer, far]
    assert board.take(4, [writer._replace(block=256, error=28, is_exact=True)], 0) == [far]
    answers = [board.post(rid, [entry], 0) for rid, entry in enumerate([writer, near, far], 1)]
    assert [(it.error, it.is_exact) for (it,) in answers] == [(28, True), (5, True), (0, False)]


def test_the_payload():
    entry = bytes.fromhex("0100000000000000 0200000000000000 03000000 04 01 0000") + b"cat" + bytes(13)
    wanted = WantedBlock(1, 2, 3, 4, True, program_field("cat"))
    assert build_recalls([wanted] * 99) == entry * 27
    assert parse_recalls(entry) == [wanted]
    with pytest.raises(FormatError):
        parse_recalls(entry[:24])
