"""Recalls of the ranges that readers need, and the partly online files that they leave."""

from collections.abc import Iterator
from random import Random
from types import SimpleNamespace

import pytest

from scoutfs.api import BlockedCall
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import BadCopy, PackReader
from scoutfs.archive.files.ranges import RecallRange
from scoutfs.archive.jobs import pipeline, recall, releaser
from scoutfs.archive.jobs.waiters import WaiterService
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import LINE_SIZE, Checksum, CopyRecord
from scoutfs.archive.targets.windows import ListWindows, SharedWindows
from tests.archive.memory_host import block_ranges
from tests.archive.memory_volume import BLOCK
from tests.archive.model import RECORD, ArchiveModel

MIB = 1 << 20
NOISE = Random(2).randbytes(64 * MIB + 1_000_000)


def waiting_at(offset: int, ino: int = 0) -> BlockedCall:
    return BlockedCall(ino, offset, 0, needs_space=False, is_read_only=True)


class Reader:
    """Program that has a released file open."""

    def __init__(self, model: ArchiveModel, data: bytes = NOISE) -> None:
        self.volume, self.data, self.ino = model.volume, data, model.write("large")
        self.volume.write(self.ino, data)
        assert pipeline.copy_and_release(self.volume, [self.ino]) == [(self.ino, None)]
        self.volume.use(self.ino, stays_open=True)
        self.record = CopyRecord.parse(self.volume.nodes[self.ino].xattrs[RECORD])
        self.downloads = model.store.downloads
        self.downloads.clear()
        self.waits = 0
        self._runs: dict[int, int] = {}
        self._packs = PackReader(self.volume, SharedWindows())

    @property
    def online(self) -> int:
        return self.volume.inode(self.ino).online_blocks * BLOCK

    def read(self, start: int, length: int, *, is_fast: bool = True, then_leaves: bool = False) -> None:
        """Read a range.  A fast reader catches up with the recall after each piece."""

        def calls() -> list[BlockedCall]:
            blocks = self.volume.nodes[self.ino].blocks
            for number in range(start // BLOCK, -(-(start + length) // BLOCK)):
                if blocks.get(number, b"") is None:
                    return [waiting_at(number * BLOCK, self.ino)]
            self.volume.use(self.ino, stays_open=not then_leaves)
            return []

        while found := calls():
            self.waits += 1
            run = self._runs.pop(found[0].offset, 0)
            if following := recall.recall_range(self.volume, self._packs, found[0], run, calls if is_fast else tuple):
                self._runs.update([following])
        is_same = self.volume.read(self.ino, start, length) == self.data[start : start + length]
        assert is_same


@pytest.fixture
def partial_ino(model: ArchiveModel) -> Iterator[int]:
    """Yield a file of two pieces, of which the first is online."""
    with block_ranges():
        model.read_block(ino := model.add_released("a", "sparse"), 0)
        assert (model.volume.inode(ino).online_blocks, model.volume.inode(ino).offline_blocks) == (1, 1)
        yield ino


# -- traffic -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("is_fast", [False, True])
def test_the_reads_of_file_1_fetch_under_16_mib_and_so_does_the_release(model: ArchiveModel, is_fast: bool):
    reader = Reader(model)
    reader.read(0, 7 * MIB, is_fast=is_fast)
    reader.read(len(NOISE) - 7 * MIB, 7 * MIB, is_fast=is_fast)
    assert reader.online <= sum(reader.downloads) < 15.1 * MIB
    reader.downloads.clear()
    before = model.store.names("packs")
    assert pipeline.copy_and_release(model.volume, [reader.ino]) == [(reader.ino, None)]
    assert (reader.online, model.store.names("packs")) == (0, before)
    assert 14 * MIB < sum(reader.downloads) < 15.1 * MIB


@pytest.mark.long
@pytest.mark.parametrize("is_fast", [False, True])
def test_a_sequential_reader_rarely_waits_and_fetches_each_byte_once(model: ArchiveModel, is_fast: bool):
    reader = Reader(model)
    reader.read(0, len(NOISE), is_fast=is_fast)
    assert reader.waits <= 4
    assert sum(reader.downloads) < 1.002 * len(NOISE)
    assert model.state(reader.ino) == "copied"


@pytest.mark.long
def test_read_ahead_stops_when_the_reader_has_left(model: ArchiveModel):
    reader = Reader(model)
    reader.read(0, 16 * MIB, then_leaves=True)
    assert reader.online <= 26 * MIB  # the burst that was read, the one that was verified meanwhile, and one check
    assert sum(reader.downloads) <= 44 * MIB
    reader.read(online := reader.online, 1)
    assert reader.online == online + MIB, "the next reader has inherited the run"


@pytest.mark.long
def test_scattered_reads_fetch_one_aligned_piece_each(model: ArchiveModel):
    reader = Reader(model)
    for number in range(0, 64, 2):
        reader.read(number * MIB + 12345 * number, 100)
    online = [(it.start * BLOCK, it.end * BLOCK) for it in model.volume.extents(reader.ino) if it.written]
    assert packs.joined(online) == [(number * MIB, number * MIB + MIB) for number in range(0, 64, 2)]
    assert sum(reader.downloads) < 32.1 * MIB
    reader.downloads.clear()
    assert list(recall.recall_all(model.volume, [reader.ino])) == [(reader.ino, None)]
    assert sum(reader.downloads) < len(NOISE)
    reader.read(0, len(NOISE))


@pytest.mark.parametrize("other", [waiting_at(900 * MIB), BlockedCall(0, 501 * MIB, 0, needs_space=False)])
def test_a_stream_gives_way_to_another_call_for_its_file(other: BlockedCall):
    wanted = RecallRange(500 * MIB, 500 * MIB, 1 << 40)
    assert wanted.end == 756 * MIB
    wanted.follow([other, waiting_at(501 * MIB)], 501 * MIB)
    assert wanted.end == 517 * MIB


def test_a_hop_into_the_next_piece_is_not_sequential():
    wanted = RecallRange(0, 0, 1 << 40)
    wanted.follow([waiting_at(MIB + 300 * 1024)], MIB)
    assert wanted.end == MIB


# -- outlines ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def outlined(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    """Yield the reader of a file whose checksum list has 19 sections of 11 lines."""
    with block_ranges():
        monkeypatch.setattr(packs, "SECTIONS_MAX", 20)
        monkeypatch.setattr(ListWindows, "ALIGNMENT", 1)
        monkeypatch.setattr("scoutfs.archive.targets.read_ahead.WHOLE_MAX", 0)
        yield Reader(model, b"".join(NOISE[at : at + 2 * BLOCK] + bytes(BLOCK) for at in range(200)))


@pytest.mark.parametrize("outline", [None, b"", b"x" * 792], ids=["kept", "lost", "foreign"])
def test_a_read_fetches_one_section_of_a_long_list(outlined: Reader, outline: bytes | None):
    if outline is not None:
        outlined.volume.set_hidden(outlined.ino, {marks.OUTLINE: outline or None})
        outlined.read(0, 1)
        outlined.downloads.clear()
    recall.recall_range(outlined.volume, PackReader(outlined.volume), waiting_at(315 * BLOCK, outlined.ino))
    assert outlined.downloads == [11 * LINE_SIZE, 2 * BLOCK]
    for number in Random(1).sample(range(600), 60):
        outlined.read(number * BLOCK, BLOCK)


def test_a_section_of_a_list_is_checked_against_the_outline(model: ArchiveModel, outlined: Reader):
    record, forged = outlined.record, b"x" * 2 * BLOCK
    pack = bytearray(model.store.data[name := record.objects()[0]])
    pack[record.offset : record.offset + len(forged)] = forged
    pack[record.list_offset : record.list_offset + LINE_SIZE] = Checksum.of(0, 0, forged).build()
    model.store.data[name] = bytes(pack)
    with pytest.raises(BadCopy):
        outlined.read(0, 1)
    assert not outlined.online


def test_a_damaged_list_is_rebuilt_only_once(model: ArchiveModel, outlined: Reader):
    model.store.flip(outlined.record.objects()[0], outlined.record.list_offset + 50)
    outlined.read(0, 1)
    assert model.state(outlined.ino) == "copied"
    outlined.read(0, len(outlined.data))


# -- partly online files -----------------------------------------------------------------------------------------------


def test_an_online_part_stays_if_its_copy_has_gone_bad(model: ArchiveModel, partial_ino: int):
    model.damage_pack(partial_ino, "data")
    pipeline.copy_and_release(model.volume, [partial_ino])
    assert (model.state(partial_ino), model.volume.inode(partial_ino).online_blocks) == ("lost", 1)


def test_an_online_part_stays_if_it_differs_from_its_copy(model: ArchiveModel, partial_ino: int):
    model.rot(partial_ino)
    model.release([partial_ino])
    assert (model.state(partial_ino), model.volume.inode(partial_ino).online_blocks) == ("conflict", 1)


def test_a_good_part_does_not_clear_the_damage_of_another(model: ArchiveModel):
    with block_ranges():
        model.damage_pack(ino := model.add_released("a", "sparse"), "data")
        model.read_block(ino, 0)
        model.read_block(ino, 2)
        pipeline.copy_and_release(model.volume, [ino])
    assert (model.state(ino), model.volume.inode(ino).online_blocks) == ("lost", 1)


def test_an_audit_checks_the_offline_part_too(model: ArchiveModel, partial_ino: int):
    record = CopyRecord.parse(model.volume.nodes[partial_ino].xattrs[RECORD])
    model.store.flip(record.objects()[0], record.offset + record.stored - 1)
    model.verify([partial_ino])
    assert model.state(partial_ino) == "lost"


def test_only_a_recalled_part_is_released_while_its_copy_is_cold(model: ArchiveModel, partial_ino: int):
    volume, other = model.volume, model.add_copied("b", "sparse")
    volume.release(other, 0, BLOCK, volume.inode(other).data_version)
    model.store.are_packs_cold = True
    list(releaser.release(volume, [partial_ino, other]))
    assert (volume.inode(partial_ino).online_blocks, volume.inode(other).online_blocks) == (0, 1)


@pytest.mark.parametrize("loss", ["data", "record"])
def test_a_partly_online_file_survives_a_repair(model: ArchiveModel, partial_ino: int, loss: str):
    model.repair(partial_ino, loss)
    model.serve()
    model.check()
    assert model.state(partial_ino) == "offline"


def test_a_range_is_charged_to_its_current_reader(model: ArchiveModel):
    def switch_readers() -> None:
        model.volume.waiters = lambda: [bystander, first._replace(uid=7, program="dd"), bystander._replace(uid=9)]
        service.listen()

    charges, first = [], waiting_at(0, model.add_released("a"))
    bystander = first._replace(uid=8, offset=50 * MIB)
    service = WaiterService(model.volume, SimpleNamespace(count=lambda *charge: charges.append(charge)))
    with model.host.once("stage", switch_readers):
        service._recall(first)
    assert charges == [(BLOCK, 7, "dd")]
