"""Repairs of a volume with an archive: lost data that has a copy becomes offline, and never zeros."""

import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from scoutfs.archive.files import marks
from scoutfs.archive.files.marks import RECORD, REPAIRED, ArchiveState
from scoutfs.archive.files.policy import XATTR, Policy
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.client.background import worker
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import release, stage
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NotFound, OfflineError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import BLOCK_SIZE, Inode
from scoutfs.files.namespace.create import create
from scoutfs.files.xattr.writing import set_xattr
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.repair.archived import ArchiveEvidence, without_gaps
from scoutfs.repair.extents import FileExtent
from scoutfs.repair.repair import Repaired
from scoutfs.repair.suspect_inodes import Reason
from scoutfs.server.trees import get_log_trees
from scoutfs.storage.volume import Volume
from scoutfs.tools.fsck.output import repair_lines
from tests.fsck.corruption import LARGE, Corruption
from tests.memory import Image, MemoryIO
from tests.repair.random_damage import leaves_of_inodes
from tests.repair.test_damage import repair
from tests.world.storage import DATA, META
from tests.world.world import World, simulate

pytestmark = pytest.mark.long

ARCHIVE = "a" * 16
SIZE = 2 * BLOCK_SIZE + 100
"""Size of each file.  Its second block is a hole."""
LIVES = (
    "| ",
    "copy | ",
    "copy release | ",
    "copy | release",
    "copy release | recall",
    "copy | overwrite",
    "copy overwrite notice | ",
    "copy append | ",
    "| copy release",
    "foreign | ",
)
"""Histories of a file after it was written.  Steps before the bar are in the main tree, the others in a log tree."""
FILES_PER_LIFE = 24
OFFLINE, UNWRITTEN = int(ExtentFlag.OFFLINE), int(ExtentFlag.UNWRITTEN)


class Found(NamedTuple):
    """File on a volume; an offline block is None."""

    inode: Inode
    xattrs: dict[bytes, bytes]
    blocks: list[bytes | None]


@dataclass
class Archived:
    """Volume in the directory `name`, with the life of each file by inode number."""

    name: str
    data: Image
    lives: dict[int, str]

    def copy(self) -> Corruption:
        c = Corruption(self.name)
        c.data = self.data.copy()
        return c

    def file(self, life: str) -> int:
        return next(ino for ino, its in self.lives.items() if its == life)


def contents(ino: int) -> list[bytes]:
    """Return the blocks that a file had when it was copied."""
    return [b"%08d" % ino * 512, bytes(BLOCK_SIZE), b"tail" * 25]


async def live(files: VolumeClient, ino: int, steps: str) -> None:
    fsid = f"{files.volume.fsid:016x}"
    for step in steps.split():
        inode = await files.with_durable_version(await files.run(WriteBatch.open, ino))
        if step in ("copy", "foreign"):
            numbers = 0, BLOCK_SIZE + 100, 0, 2, SIZE, inode.data_version, inode.data_seq, 0
            record = CopyRecord(ARCHIVE, "b" * 32, "c" * 64, *numbers, fsid, ino + (step == "foreign"))
            await files.run(set_xattr, ino, RECORD, record.build(), ROOT)
        elif step == "release":
            await files.run(release, ino, 0, 3 * BLOCK_SIZE, inode.data_version)
        elif step == "recall":
            for block in (0, 2):
                await files.run(stage, ino, block * BLOCK_SIZE, contents(ino)[block], inode.data_version)
        elif step == "notice":
            await files.run(set_xattr, ino, marks.total_name(0, ArchiveState.NEW), b"1", ROOT)
        else:
            await files.run(write, ino, SIZE if step == "append" else 0, b"changed", ROOT)


async def create_files(files: VolumeClient) -> dict[int, str]:
    """Create the files, and run the steps before the bar.  Return their lives by inode number."""
    lives = {}
    policy = Policy(ARCHIVE, "/target", fsid=f"{files.volume.fsid:016x}")
    await files.run(set_xattr, 1, XATTR, policy.build(), ROOT)
    for number, life in enumerate(LIVES * FILES_PER_LIFE):
        ino = await files.new_ino(directory=False)
        lives[ino] = life
        await files.run(create, 1, b"%d" % number, ino, stat.S_IFREG | 0o644, ROOT)
        await files.run(set_xattr, ino, b"user.padding", bytes(500 + number), ROOT)
        for block in (0, 2):
            await files.run(write, ino, block * BLOCK_SIZE, contents(ino)[block], ROOT)
        await live(files, ino, life.partition("|")[0])
    await files.sync()
    return lives


def build(world: World) -> tuple[dict[int, str], dict[str, Image]]:
    """Return the lives by inode number, and the devices of a volume whose node has not left."""

    def is_merged() -> bool:
        raw = world.volume().read_super().raw
        return raw.fs_root.height >= 2 and not raw.log_merge.height

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(get_log_trees, "LEVELS_OF_LARGE_TREE", 0)
        patch.setattr(worker, "MERGE_INTERVAL", 0.01)
        [host] = world.start(1, meta_blocks=1 << 14, can_fence=False)
        files = host.inside.files
        lives = host.inside.call(create_files, files)
        world.wait_until(is_merged, "the log merge")
    for ino, life in lives.items():
        host.inside.call(live, files, ino, life.partition("|")[2])
    host.inside.call(files.sync)
    return lives, world.storage.images


@pytest.fixture(scope="module")
def archived(tmp_path_factory: pytest.TempPathFactory) -> Archived:
    built = simulate(build)
    assert not built.failure, built.report()
    lives, images = built.value
    directory: Path = tmp_path_factory.mktemp("archived")
    with (directory / "meta").open("wb") as file:
        file.truncate(images[META].size)
        for number, page in images[META].pages.items():
            file.seek(number * len(page))
            file.write(page)
    return Archived(str(directory), images[DATA], lives)


def files_of(c: Corruption, inos: list[int]) -> dict[int, Found]:
    def blocks(inode: Inode) -> Iterator[bytes | None]:
        for offset in range(0, inode.size if inode.is_regular else 0, BLOCK_SIZE):
            try:
                yield files.read(inode.ino, offset, BLOCK_SIZE)
            except OfflineError:
                yield None

    found = {}
    with Volume.open("d", "m", writable=False, io=MemoryIO({"m": c.meta, "d": c.data})) as volume:
        files = Filesystem(volume)
        for ino in inos:
            try:
                inode = files.inode(ino)
            except NotFound:
                continue
            found[ino] = Found(inode, dict(files.xattrs(ino)), list(blocks(inode)))
    return found


def repaired(c: Corruption) -> tuple[Repaired, dict[int, Reason]]:
    result = repair(c)
    assert (result.after.report.errors, result.reason) == (0, "")
    return result, {file.ino: file.reasons for file in result.files()}


def lose(archived: Archived, life: str, *types: FsType) -> tuple[Found, Reason]:
    """Remove items of a file from the main tree; return the repaired file, and what the report says about it."""
    c, ino = archived.copy(), archived.file(life)
    for key in [key for type in types for key in c.of(ino, type)]:
        c.remove(key)
    _, reasons = repaired(c)
    return files_of(c, [ino])[ino], reasons[ino]


def test_each_leaf_is_lost_in_turn(archived: Archived) -> None:
    inos = [1, *archived.lives]
    before, leaves = files_of(archived.copy(), inos), leaves_of_inodes(archived.copy())
    healed = set()
    for blkno in sorted(set().union(*leaves.values())):
        c = archived.copy()
        c.meta.write(blkno * LARGE, bytes(LARGE))
        _, reasons = repaired(c)
        after = files_of(c, inos)
        assert after.pop(1).xattrs[REPAIRED] == b"1"
        for ino, file in after.items():
            life, where = archived.lives[ino], (blkno, ino, archived.lives[ino], reasons.get(ino))
            if blkno not in leaves[ino]:
                assert file.blocks == before[ino].blocks, where
            record = CopyRecord.parse(file.xattrs.get(RECORD, b""))
            has_copy = record is not None and (record.ino, record.version) == (ino, file.inode.data_version)
            if has_copy or file.inode.offline_blocks:
                assert bytes(BLOCK_SIZE) != file.blocks[0], where
                assert len(file.blocks) == 3, where
                assert file.blocks[2] is None or file.blocks[2].startswith(b"tail"), where
            if "copy" not in life:
                assert not file.inode.offline_blocks, where
            if Reason.OFFLINE in reasons.get(ino, Reason(0)):
                healed.add(life)
    assert "copy | release" in healed


@pytest.mark.parametrize("life", ["copy | ", "copy release | "])
@pytest.mark.parametrize("types", [[FsType.DATA_EXTENT], [FsType.INODE, FsType.DATA_EXTENT]])
def test_lost_extents_of_a_file_with_a_record_become_offline(
    archived: Archived, life: str, types: list[FsType]
) -> None:
    file, reasons = lose(archived, life, *types)
    before = files_of(archived.copy(), [file.inode.ino])[file.inode.ino].inode
    assert (file.inode.size, file.inode.data_version, file.blocks) == (SIZE, before.data_version, [None] * 3)
    assert reasons & ~Reason.LOST_ATTRIBUTES == Reason.OFFLINE


@pytest.mark.parametrize("life", ["| ", "copy overwrite notice | ", "copy append | ", "foreign | "])
def test_lost_extents_of_a_file_without_a_current_copy_become_holes(archived: Archived, life: str) -> None:
    file, reasons = lose(archived, life, FsType.DATA_EXTENT)
    assert (file.inode.offline_blocks, reasons) == (0, Reason.LOST_DATA)


def test_an_offline_file_without_record_and_extents_stays_offline(archived: Archived) -> None:
    file, reasons = lose(archived, "copy release | ", FsType.XATTR, FsType.DATA_EXTENT)
    assert (file.blocks, reasons) == ([None] * 3, Reason.OFFLINE)


def test_an_offline_file_without_inode_and_record_does_not_become_empty(archived: Archived) -> None:
    file, _ = lose(archived, "copy release | ", FsType.INODE, FsType.XATTR)
    assert file.blocks == [None, bytes(BLOCK_SIZE), None]


def test_a_lost_inode_keeps_its_online_data(archived: Archived) -> None:
    file, _ = lose(archived, "copy | ", FsType.INODE)
    first, _, last = contents(file.inode.ino)
    assert file.blocks == [first, None, last]


@pytest.mark.parametrize("life", ["copy append | ", "copy overwrite notice | "])
def test_a_lost_inode_does_not_take_an_outdated_record(archived: Archived, life: str) -> None:
    file, _ = lose(archived, life, FsType.INODE)
    assert (file.inode.data_version, file.inode.offline_blocks) == (0, 0)
    assert b"changed" in b"".join(filter(None, file.blocks))


def test_records_are_honoured_without_the_policy(archived: Archived) -> None:
    c, ino = archived.copy(), archived.file("copy | ")
    for key in (*c.of(1, FsType.XATTR), *c.of(ino, FsType.DATA_EXTENT)):
        c.remove(key)
    result, _ = repaired(c)
    found = files_of(c, [1, ino])
    assert (found[1].xattrs, found[ino].blocks) == ({REPAIRED: b"1"}, [None] * 3)
    *_, compare, reattach = repair_lines("meta", result)
    assert "run 'scoutfs archive verify DIR'" in compare
    assert "run 'scoutfs archive restore --merge DIR TARGET'" in reattach


def test_a_second_repair_keeps_the_mark(archived: Archived) -> None:
    c = archived.copy()
    for _ in range(2):
        c.change_super(lambda parsed: parsed.data_alloc.update({"total_len": 1}))
        assert repaired(c)[1] == {}
        assert files_of(c, [1])[1].xattrs[REPAIRED] == b"1"


def test_an_older_offline_extent_does_not_hide_a_loss(archived: Archived) -> None:
    """It has as many blocks as the lost extents had."""
    c, ino = archived.copy(), archived.file("copy | ")
    for key in c.of(ino, FsType.DATA_EXTENT):
        c.remove(key)
    c.put(Key(Zone.FS, ino, FsType.DATA_EXTENT, 1, 2), bytes(8) + bytes([OFFLINE]) + bytes(7))
    repaired(c)
    assert files_of(c, [ino])[ino].blocks == [None] * 3


def test_preallocated_blocks_within_the_size_become_offline() -> None:
    extents = [FileExtent(1, 1, 70, 0, 5), FileExtent(3, 4, 80, UNWRITTEN, 5), FileExtent(9, 1, 90, UNWRITTEN, 5)]
    assert [extent[:4] for extent in without_gaps(extents, 4 * BLOCK_SIZE + 1)] == [
        (0, 1, 0, OFFLINE),
        (1, 1, 70, 0),
        (2, 1, 0, OFFLINE),
        (3, 2, 80, UNWRITTEN | OFFLINE),
        (5, 2, 82, UNWRITTEN),
        (9, 1, 90, UNWRITTEN),
    ]


@pytest.mark.parametrize(("note", "is_lost"), [(ARCHIVE, False), ("b" * 16, True)])
def test_a_repair_says_if_the_key_of_the_archive_is_lost(note: str, is_lost: bool):
    evidence = ArchiveEvidence(1, 1, bytes)
    evidence.take(1, {XATTR: Policy(ARCHIVE, "/archive", is_encrypted=True).build()})
    evidence.take(2, {b"scoutfs.hide.archive.key." + note.encode(): b"{}"})
    assert ("scoutfs archive key DIR FILE" in evidence.advice()[0]) == is_lost
