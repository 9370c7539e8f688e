"""Pages and records of an intent log (spec 07 §13.2)."""

import struct
from dataclasses import replace

import pytest

from scoutfs.format.block import seal
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.checksum import checksum
from scoutfs.format.extent import Extent
from scoutfs.format.intent_log import EarlierLocks, LogArea, Record, build_pages, log_blocks, parse_log
from scoutfs.format.srch import SearchEntry

PAGE = 4096
AREA = LogArea(fsid=0xF5, rid=0xAB, trans_seq=77, tag=0x7A6, blknos=(900, 40))
KEY = bytes(range(27))
SMALL = Record(Leaf([KEY], [78], [0], [b"value"]), [Extent(64, 2)], [Extent(99, 1)], [SearchEntry(1, 2, 3)], -1)
LARGE = Record(Leaf([bytes([n]) * 27 for n in range(10)], [5] * 10, [0] * 10, [b"x" * 896] * 10), [], [], [], 0)
"""Record of three pages."""


def pages_of(*records: Record, area: LogArea = AREA) -> list[bytes]:
    """Return all pages of a log with these records."""
    pages: list[bytes] = []
    for number, record in enumerate(records):
        pages += build_pages(area, len(pages), number, record)
    return pages + [bytes(PAGE)] * (area.pages - len(pages))


def parsed(pages: list[bytes]) -> tuple[list[Record], str]:
    return parse_log(AREA, pages)[:2]


def test_a_page_has_the_layout_of_the_specification() -> None:
    [page] = build_pages(AREA, 17, 4, SMALL)
    expected = struct.pack("<IQQQQQIHH", 0x6C1D7E52, 0xF5, 0x7A6, 40 * 16 + 1, 0xAB, 77, 4, 0, 1)
    expected += struct.pack("<IIIIq", 1, 1, 1, 1, -1)
    expected += KEY + struct.pack("<BH2xQ", 0, 5, 78) + b"value"
    expected += struct.pack("<7Q", 64, 2, 99, 1, 1, 2, 3)
    expected = expected.ljust(PAGE - 4, b"\0")
    assert page == checksum(expected).to_bytes(4, "little") + expected


@pytest.mark.parametrize(("first_nr", "blocks"), [(0, 0), (96, 0), (97, 1), (128, 32), (8185, 32)])
def test_a_log_leaves_blocks_for_the_commit(first_nr: int, blocks: int) -> None:
    assert log_blocks(first_nr) == blocks


def test_records_fill_the_log_to_its_last_page() -> None:
    records = [LARGE] * 10 + [SMALL] * 2
    assert parsed(pages_of(*records)) == (records, "")
    assert build_pages(AREA, 32, 12, SMALL) is None
    assert build_pages(AREA, 30, 10, LARGE) is None


@pytest.mark.parametrize("missing", [(1,), (2,), (3,), (1, 2), (1, 3), (2, 3)])
def test_a_torn_last_record_ends_the_log(missing: tuple[int, ...]) -> None:
    pages = pages_of(SMALL, LARGE)
    for position in missing:
        pages[position] = pages[position][:512] + bytes(PAGE - 512)
    assert parsed(pages) == ([SMALL], "")


@pytest.mark.parametrize(("position", "intact"), [(0, 0), (1, 1), (2, 1), (3, 1)])
def test_a_damaged_record_before_a_good_one_is_damage(position: int, intact: int) -> None:
    pages = pages_of(SMALL, LARGE, SMALL)
    pages[position] = pages[position][:-1] + b"\1"
    records, damage = parsed(pages)
    assert records == [SMALL] * intact
    assert damage.startswith(f"record {intact}, at byte {(900 * 16 + intact) * PAGE}, is damaged")


def test_one_page_of_a_later_record_proves_damage() -> None:
    pages = pages_of(SMALL, LARGE)
    pages[0] = pages[1] = pages[3] = bytes(PAGE)
    assert parsed(pages)[1]


@pytest.mark.parametrize(
    "other", [{"fsid": 1}, {"rid": 1}, {"trans_seq": 76}, {"tag": 1}, {"blknos": (901, 41)}], ids=str
)
def test_pages_of_another_log_are_ignored(other: dict) -> None:
    old = pages_of(SMALL, SMALL, SMALL, area=replace(AREA, **other))
    assert parsed(old) == ([], "")
    assert parsed(pages_of(SMALL)[:1] + old[1:]) == ([SMALL], "")


@pytest.mark.parametrize(
    ("offset", "value"),
    [(56, b"\xff\xff"), (68, b"\xff\xff"), (107, b"\2"), (107, b"\1"), (108, b"\x81\3"), (133, b"\0")],
    ids=["items", "entries", "flags", "deletion with a value", "size of the value", "empty extent"],
)
def test_an_invalid_record_with_a_valid_checksum_is_damage(offset: int, value: bytes) -> None:
    pages = pages_of(SMALL)
    pages[0] = seal(pages[0][:offset] + value + pages[0][offset + len(value) :], PAGE)
    records, damage = parsed(pages)
    assert not records
    assert damage.startswith("record 0 is invalid")


def test_the_earlier_locks_follow_the_entries() -> None:
    record = SMALL._replace(earlier=EarlierLocks(3, (KEY[:9] + bytes(18),)))
    pages = pages_of(record)
    assert pages[0][181:].rstrip(b"\0") == struct.pack("<HH", 3, 1) + KEY[:9]
    assert parsed(pages) == ([record], "")


@pytest.mark.parametrize("padding", range(4))
def test_a_record_of_version_0_3_may_have_no_room_for_a_trailer(padding: int) -> None:
    record = Record(Leaf([KEY] * 5, [5] * 5, [0] * 5, [b"x" * 896] * 4 + [b"y" * (232 - padding)]), [], [], [], 0)
    first, _ = build_pages(AREA, 0, 0, record)
    assert parsed([seal(first[:54] + b"\1" + first[55:], PAGE), *pages_of()[1:]]) == ([record], "")


@pytest.mark.parametrize(("position", "is_damage"), [(0, True), (2, True), (4, True), (19, True), (20, False)])
def test_an_unreadable_page_is_damage_unless_it_is_far_beyond_the_end(position: int, is_damage: bool) -> None:
    pages = pages_of(SMALL, LARGE)
    pages[position] = None
    assert bool(parsed(pages)[1]) == is_damage
