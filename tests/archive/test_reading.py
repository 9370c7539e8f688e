"""Reading copies: the requests and bytes that it takes, and what counts as damage."""

import errno
import hashlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.api import Inode
from scoutfs.archive.files.contents import BadCopy, PackReader
from scoutfs.archive.jobs import recall
from scoutfs.archive.targets import packs, read_ahead
from scoutfs.archive.targets.packs import LINE_SIZE, Checksum, CopyRecord, Segment
from scoutfs.archive.targets.read_ahead import ReadAhead
from scoutfs.archive.targets.targets import MARKER, ColdObject, DirectoryTarget, NoSuchObject, TargetError
from scoutfs.archive.targets.windows import SharedWindows

MIB = 1 << 20
PACK = "b" * 32
NOISE = Random(1).randbytes(24 * MIB)
SPARSE = [(8192, 12288), (MIB - 4096, 2 * MIB + 4096), (5 * MIB, 5 * MIB + 4096)]


class Stored(NamedTuple):
    record: CopyRecord
    data: bytes


class Store(DirectoryTarget):
    """Target with one pack, which notes the size of each download; `fault` is called with each range of the pack."""

    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory), "a" * 16)
        self.put(MARKER, [self.archive.encode()])
        self.path = directory / packs.object_name(PACK, 0)
        self.downloads: list[int] = []
        self.fault: Callable[[int, int], object] = lambda start, end: None

    def get(self, name, offset=0, length=None) -> Iterator[bytes]:
        if name == MARKER:
            return super().get(name, offset, length)
        self.fault(offset, offset + length)
        data = b"".join(super().get(name, offset, length))
        self.downloads.append(len(data))
        return iter([data])

    def reader(self, windows: SharedWindows | None = None) -> PackReader:
        return PackReader(SimpleNamespace(target=self), windows)

    def pack(self, sizes: Sequence[int], segments: list[Segment] | None = None) -> list[Stored]:
        """Write the pack as in spec 08 §2; all files have the same `segments`, or no holes."""
        body, lists, files = bytearray(), bytearray(), []
        for number, size in enumerate(sizes):
            parts = segments or [(0, size)]
            inode = Inode._make([0] * len(Inode._fields))._replace(size=size)
            body += packs.file_header(b"%d" % number, inode, parts)
            offset, data, lines = len(body), bytearray(size), b""
            for start, end in packs.pieces(parts):
                data[start:end] = piece = NOISE[number + start : number + end]
                lines += Checksum.of(start, len(body) - offset, piece).build()
                body += piece
            place = offset, len(body) - offset, len(lists), len(lines) // LINE_SIZE
            record = CopyRecord(self.archive, PACK, hashlib.sha256(lines).hexdigest(), *place, size, 1, 1, 1)
            files.append(Stored(record, bytes(data)))
            body += packs.padding(len(body))
            lists += lines
        body += packs.lists_header(PACK, len(lists))
        whole = bytes(body + lists + packs.padding(len(lists)) + packs.END)
        for number, start in enumerate(range(0, len(whole), packs.OBJECT_SIZE)):
            self.put(packs.object_name(PACK, number), [whole[start : start + packs.OBJECT_SIZE]])
        return [Stored(it._replace(list_offset=len(body) + it.list_offset), data) for it, data in files]

    def flip(self, offset: int) -> None:
        data = bytearray(self.path.read_bytes())
        data[offset] ^= 1
        self.path.write_bytes(data)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path)


def read(reader: PackReader, file: Stored) -> None:
    with reader.open(file.record) as copy:
        is_same = copy.read(0, len(file.data)) == file.data
    assert is_same


def verify(reader: PackReader, file: Stored) -> bool:
    with reader.open(file.record) as copy:
        copy.verify()
        return not copy.is_list_damaged


# -- damage ------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("segments", [None, SPARSE], ids=["whole", "sparse"])
@pytest.mark.parametrize("is_cut", [False, True], ids=["flipped", "cut"])
def test_a_damaged_list_is_rebuilt_from_the_data(store: Store, segments, is_cut: bool):
    _, file = store.pack([6 * MIB + 1] * 2, segments)
    assert verify(store.reader(), file) is True
    if is_cut:
        store.path.write_bytes(store.path.read_bytes()[: file.record.offset + file.record.stored])
    else:
        store.flip(file.record.list_offset + LINE_SIZE + 60)
    read(store.reader(), file)
    assert verify(store.reader(), file) is False


def test_a_list_in_a_missing_object_is_rebuilt(store: Store, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(packs, "OBJECT_SIZE", 2 * MIB + 512)
    (file,) = store.pack([2 * MIB])
    store.delete(packs.object_name(PACK, 1))
    read(store.reader(), file)
    assert list(store.reader().cold_objects(file.record)) == []
    store.delete(packs.object_name(PACK, 0))
    with pytest.raises(BadCopy, match="missing"):
        list(store.reader().cold_objects(file.record))


@pytest.mark.parametrize("place", [5, -510], ids=["data", "map"])
def test_a_rebuilt_list_must_match_the_digest_in_the_record(store: Store, place: int):
    (file,) = store.pack([6 * MIB], SPARSE)
    store.flip(file.record.list_offset)
    store.flip(file.record.offset + place)
    with pytest.raises(BadCopy, match="damaged"):
        read(store.reader(), file)


@given(st.binary() | st.text("0123456789\n\0-").map(str.encode))
def test_any_sparse_map_is_parsed_or_refused(data: bytes):
    assert all(0 <= start <= end for start, end in packs.parse_sparse_map(data))


@pytest.mark.long
@pytest.mark.parametrize("size", [1000, 3 * MIB, 9 * MIB])
@pytest.mark.parametrize("working", range(3))
@pytest.mark.parametrize("kind", [TargetError, ColdObject])
def test_a_failed_request_is_never_reported_as_a_bad_copy(
    store: Store, size: int, working: int, kind: type[TargetError]
):
    def throttle(start: int, end: int) -> None:
        if len(store.downloads) >= working:
            raise kind("503", errno.EHOSTUNREACH)

    (file,) = store.pack([size])
    store.flip(file.record.offset + size - 1)  # even then, three attempts must have seen it
    store.fault = throttle
    with pytest.raises(TargetError):
        verify(store.reader(), file)


def test_a_single_not_found_response_does_not_prove_an_object_missing(store: Store):
    def fail(start: int, end: int) -> None:
        raise errors.pop()

    (file,) = store.pack([1000])
    errors = [NoSuchObject("gone", errno.ENOENT), TargetError("stale handle", errno.ESTALE)]
    store.fault = fail
    with pytest.raises(TargetError, match="stale handle"):
        read(store.reader(), file)


def test_an_unmounted_share_is_not_reported_as_a_bad_copy(store: Store, tmp_path: Path):
    (file,) = store.pack([1000])
    store.path.unlink()
    (tmp_path / MARKER).unlink()
    with pytest.raises(TargetError, match="mount the archive storage"):
        read(store.reader(), file)


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_bad_sector_affects_only_its_own_file(store: Store, is_shared: bool):
    def bad_sector(start: int, end: int) -> None:
        if start <= bad.record.offset < end:
            raise TargetError("Input/output error", errno.EIO)

    files = store.pack([10_000] * 20)
    bad, store.fault = files.pop(10), bad_sector
    reader = store.reader(SharedWindows() if is_shared else None)
    for file in files:
        read(reader, file)
    with pytest.raises(TargetError):
        read(reader, bad)


def test_corrupt_bytes_do_not_stay_in_the_cache(store: Store):
    files, reader = store.pack([10_000] * 20), store.reader(SharedWindows())
    store.flip(files[9].record.offset)
    for file in files[:9]:
        read(reader, file)
    store.flip(files[9].record.offset)
    read(reader, files[9])


def test_a_check_detects_damage_that_occurred_after_a_recall(store: Store):
    (file,) = store.pack([10_000])
    read(store.reader(SharedWindows()), file)
    assert verify(store.reader(), file)
    store.flip(file.record.offset)
    with pytest.raises(BadCopy):
        verify(store.reader(), file)


# -- traffic -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("threads", [1, 6])
@pytest.mark.parametrize(("count", "size"), [(56, 100_000), (300, 100_000), (1000, 2000)])
def test_small_files_in_any_order_take_a_tenth_of_the_requests(store: Store, count: int, size: int, threads: int):
    files, reader = store.pack([size] * count), store.reader(SharedWindows())
    Random(count).shuffle(files)
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(lambda file: read(reader, file), files))
    assert len(store.downloads) <= count / 10
    assert sum(store.downloads) <= 1.4 * store.path.stat().st_size


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("count", "size"), [(1000, 2000), (200, 20_000)])
def test_the_smaller_windows_add_little_to_the_download_of_a_pack(store: Store, count: int, size: int, seed: int):
    files, reader = store.pack([size] * count), store.reader(SharedWindows())
    Random(seed).shuffle(files)
    for file in files:
        read(reader, file)
    assert sum(store.downloads) <= 1.4 * store.path.stat().st_size


def test_an_isolated_read_downloads_only_its_file(store: Store):
    read(store.reader(SharedWindows()), store.pack([10_000] * 500)[250])
    assert store.downloads == [10_000]


@pytest.mark.long
def test_scattered_reads_do_not_keep_refetching_the_same_windows(store: Store, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(SharedWindows, "CAPACITY", 8 * MIB)
    files, reader = store.pack([102_400] * 300), store.reader(SharedWindows())
    Random(1).shuffle(files)
    for file in files:
        read(reader, file)
    assert sum(store.downloads) <= 3 * 300 * 102_400 + 8 * MIB


@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "requests"),
    [([100] * 2000, 12), ([100_000] * 300, 15), ([3 * MIB] * 8, 12), ([20 * MIB], 12), ([50_000] * 99 + [9 * MIB], 15)],
    ids=["tiny", "small", "medium", "large", "mixed"],
)
def test_a_check_in_pack_order_downloads_each_byte_once(store: Store, sizes: list[int], requests: int):
    reader = store.reader()
    assert all(verify(reader, file) for file in store.pack(sizes))
    assert len(store.downloads) <= requests
    assert sum(sizes) <= sum(store.downloads) <= 1.01 * store.path.stat().st_size


@pytest.mark.long
def test_a_check_of_few_files_skips_the_others(store: Store):
    files, reader = store.pack([100_000] * 300), store.reader()
    assert all(verify(reader, file) for file in files[:3] + files[10::10])
    assert sum(store.downloads) <= 1.2 * 32 * 100_000


@pytest.mark.long
@pytest.mark.parametrize("action", [read, verify])
def test_a_large_file_is_downloaded_with_parallel_requests(store: Store, action):
    def meet(start: int, end: int) -> None:
        if 10 * MIB < start < 18 * MIB:
            together.wait(30)

    (file,) = store.pack([24 * MIB])
    together, store.fault = threading.Barrier(4), meet
    action(store.reader(), file)


@pytest.mark.long
def test_a_recall_seeks_only_to_blocks_that_are_not_already_in_flight(store: Store):
    def extents(ino: int, offset: int) -> Iterator[SimpleNamespace]:
        for start, end in packs.joined((at, at + MIB) for at in range(offset, 24 * MIB, MIB) if at not in staged):
            yield SimpleNamespace(offline=True, start=start // 4096, end=end // 4096)

    (file,) = store.pack([24 * MIB])
    staged, waited_for = list[int](), iter([2 * MIB, 10 * MIB, 0])
    volume = SimpleNamespace(extents=extents)
    inode = Inode._make([0] * len(Inode._fields))._replace(size=24 * MIB)
    with store.reader().open(file.record) as copy:
        for runs, _ in recall._all_pieces(volume, inode, copy, lambda: next(waited_for, None)):
            staged += [start for start, _ in runs]
    assert [offset // MIB for offset in staged] == [*range(2, 16), 0, 1, *range(16, 24)]


places = st.none() | st.integers(0, 100)


@given(st.integers(0, 3), st.integers(1, 100), st.lists(st.tuples(places, st.integers(1, 9), places)))
def test_read_ahead_returns_the_right_bytes_and_releases_its_slots(
    free: int, size: int, reads: list[tuple[int | None, int, int | None]]
):
    def fetch(start: int, end: int) -> bytes:
        assert start < end <= size
        return NOISE[start:end]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_ahead, "REQUEST_SIZE", 4)
        patch.setattr(read_ahead, "WHOLE_MAX", 8)
        slots, end = threading.Semaphore(free), 0
        data = ReadAhead(fetch, size, slots)
        for jump, length, limit in reads:
            if limit is not None:
                data.limit_to(limit)
            start = end if jump is None else jump
            end = start + length
            assert data.read(start, end) == NOISE[:size][start:end]
        data.close()
    assert [slots.acquire(blocking=False) for _ in range(free + 1)] == [True] * free + [False]
