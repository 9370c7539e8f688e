"""Extent maps, compared with single blocks."""

import itertools
import random
import struct
from collections.abc import Iterator

import pytest

from scoutfs.files.data.extent_map import EXTENTS_FEW, EXTENTS_MAX, MAPS_MAX, KnownExtents, Piece, read_map, spans_of
from scoutfs.files.errors import OfflineError
from scoutfs.files.items import fs_key
from scoutfs.format.keys import FsType

INO, TOTAL = 5, 1 << 40
BLOCK = 4096


class Items:
    """Extents as a sorted list of items."""

    def __init__(self, extents: list[tuple[int, int, int, int]]) -> None:
        self.all = [
            (fs_key(INO, FsType.DATA_EXTENT, start + length - 1, length), struct.pack("<QB7x", blkno, flags))
            for start, length, blkno, flags in extents
        ]

    def items(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        return (item for item in self.all if first <= item[0] <= last)


def random_extents(draw: random.Random) -> list[tuple[int, int, int, int]]:
    """Return extents: written, contiguous with the previous one or not, and unwritten, with some holes."""
    extents, at, blkno = [], 0, 100
    for _ in range(draw.randrange(40)):
        at += draw.choice((0, 0, 0, 1, 7))
        length = draw.randint(1, 5)
        blkno += draw.choice((0, 0, 50))
        extents.append((at, length, blkno, draw.choice((0, 0, 0, 2))))
        at, blkno = at + length, blkno + length
    return extents


def blocks_of(extents: list[tuple[int, int, int, int]]) -> dict[int, int]:
    return {start + i: blkno + i for start, length, blkno, flags in extents if not flags for i in range(length)}


@pytest.mark.parametrize("seed", range(30))
def test_pieces_match_single_blocks(seed: int) -> None:
    draw = random.Random(seed)
    extents = random_extents(draw)
    blocks, items = blocks_of(extents), Items(extents)
    ahead = draw.randint(1, 10)
    for _ in range(50):
        first = draw.randrange(200)
        last = first + draw.randrange(60)
        known = read_map(items, INO, TOTAL, draw.randint(0, first), last, ahead)
        assert known.covers(first, last)
        pieces = known.pieces(first, last)
        found = [blkno + i if blkno else 0 for blkno, length in pieces for i in range(length)]
        assert found == [blocks.get(block, 0) for block in range(first, last + 1)]
        joined = [
            (a.blkno + a.length == b.blkno) if a.blkno and b.blkno else a.blkno == b.blkno
            for a, b in itertools.pairwise(pieces)
        ]
        assert not any(joined), "neighbours are one piece"


def test_a_map_of_many_extents_is_read_in_parts() -> None:
    items = Items([(2 * i, 1, 1000 + 5 * i, 0) for i in range(3 * EXTENTS_MAX)])
    known = read_map(items, INO, TOTAL, 100, 200)
    assert known.covers(100, 100 + 2 * EXTENTS_MAX - 2)
    assert not known.covers(99, 100)
    assert not known.covers(100, 100 + 2 * EXTENTS_MAX - 1)
    rest = read_map(items, INO, TOTAL, 5 * EXTENTS_MAX, 5 * EXTENTS_MAX)
    assert rest.covers(1 << 45, (1 << 52) - 1)


def known_after(items: Items, requests: list[tuple[int, int]]) -> tuple[KnownExtents, list[int]]:
    """Read these blocks; return the cached maps, and the number of extents read for each miss."""
    known, read = KnownExtents(), []
    for first, last in requests:
        if known.find(first, last) is None:
            found = read_map(items, INO, TOTAL, first, last, known.ahead(first))
            read.append(len(found.extents))
            known.add(found)
    return known, read


def test_random_reads_load_few_extents_and_cache_them() -> None:
    items = Items([(2 * i, 1, 1000 + 5 * i, 0) for i in range(50 * EXTENTS_FEW)])
    places = [(2000, 2003), (400, 401), (2010, 2020), (5000, 5000), (410, 411)]
    known, read = known_after(items, places)
    assert read == [EXTENTS_FEW] * 3
    found = known.find(410, 411)
    assert found is not None
    assert found.pieces(410, 411) == [Piece(1000 + 5 * 205, 1), Piece(0, 1)]
    assert known.find(2000, 2000 + 2 * EXTENTS_FEW) is None


def test_sequential_reads_load_more_and_more_extents() -> None:
    items = Items([(2 * i, 1, 1000 + 5 * i, 0) for i in range(4 * EXTENTS_MAX)])
    _, read = known_after(items, [(block, block + 9) for block in range(0, 8 * EXTENTS_MAX, 10)])
    assert read[:4] == [EXTENTS_FEW, 4 * EXTENTS_FEW, EXTENTS_MAX, EXTENTS_MAX]
    assert len(read) <= 7


def test_the_number_of_cached_maps_is_limited() -> None:
    items = Items([(2 * i, 1, 1000 + 5 * i, 0) for i in range(200 * EXTENTS_FEW)])
    known, read = known_after(items, [(4 * EXTENTS_FEW * i, 4 * EXTENTS_FEW * i) for i in range(MAPS_MAX + 1)])
    assert len(read) == MAPS_MAX + 1
    assert known.find(0, 0) is None
    assert known.find(4 * EXTENTS_FEW, 4 * EXTENTS_FEW) is not None


def test_offline_errors_name_the_requested_offline_range() -> None:
    items = Items([(0, 4, 100, 0), (4, 4, 0, 1), (8, 4, 200, 3), (12, 4, 300, 0)])
    known = read_map(items, INO, TOTAL, 0, 20)
    assert known.pieces(0, 3) == [Piece(100, 4)]
    assert known.pieces(12, 17) == [Piece(300, 4), Piece(0, 2)]
    for first, last, offset, length in ((0, 5, 4, 2), (6, 6, 6, 1), (7, 20, 7, 1), (9, 20, 9, 3)):
        with pytest.raises(OfflineError) as caught:
            known.pieces(first, last)
        assert (caught.value.offset, caught.value.length) == (offset * BLOCK, length * BLOCK)


class Device:
    def read(self, offset: int, length: int) -> bytes:
        return b"".join(struct.pack("<Q", offset + i) for i in range(0, length, 8))


def contents(*pieces: Piece) -> bytes:
    buffer = memoryview(bytearray(b"x" * BLOCK * sum(piece.length for piece in pieces)))
    for offset, part in spans_of(pieces, buffer):
        part[:] = Device().read(offset, len(part))
    return bytes(buffer)


def test_contents_of_pieces() -> None:
    expected = Device().read(3 * BLOCK, 2 * BLOCK)
    assert contents(Piece(3, 2)) == expected
    assert contents(Piece(0, 1), Piece(3, 2), Piece(0, 3)) == bytes(BLOCK) + expected + bytes(3 * BLOCK)
