"""Blocks on loan for the holes in the page cache, and pages whose write-back fails, on a volume in memory."""

import copy
import errno
import os
from collections.abc import AsyncIterator
from functools import partial
from unittest import mock

import pytest
import trio
import trio.testing

from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import release
from scoutfs.files.data.truncate import set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.payloads import LockMode
from scoutfs.mount.handlers import backed_pages
from scoutfs.mount.handlers.space_waits import SpaceWaits
from tests.deadlines import until
from tests.files.world import BLOCK, Space
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import caller, refused

KEEP_SIZE, ZERO_RANGE = 0x01, 0x10


class File:
    """Sparse file of 100 blocks that is open for reading and writing, on a volume with 20 free blocks."""

    def __init__(self) -> None:
        self.kernel = Kernel()
        self.mounted = Mounted(self.kernel)
        self.mounted.world.space = Space(64 + 20)
        self.operations, self.ino, self.handle = self.mounted.operations, 0, 0

    async def read(self, first: int, count: int = 1, uid: int = 0) -> None:
        data = await self.operations.read_pages(self.handle, first * BLOCK, count * BLOCK, caller(uid))
        assert data == bytes(count * BLOCK)

    async def another(self, name: bytes) -> File:
        other = copy.copy(self)
        other.ino, other.handle = await self.mounted.new(name)
        self.mounted.other_mount(set_size, other.ino, 100 * BLOCK, ROOT)
        return other

    async def exhaust_quota(self) -> None:
        self.mounted.world.rule_list = [parse_rule("1 7,L,- 8,L,- 9,L,- D 100 -")]
        await self.operations.setxattr(self.ino, b"scoutfs.totl.7.8.9", b"100", CALLER)

    async def close(self) -> None:
        await self.operations.release(self.handle)
        await trio.testing.wait_all_tasks_blocked()

    def blocks(self) -> list[int]:
        return [block for it in self.mounted.world.extents(self.ino) for block in range(it.start, it.end)]

    def was_dropped(self, block: int) -> bool:
        pages = [told[2:] for told in self.kernel.told if told[:2] == ("pages", self.ino)]
        return any(start <= block * BLOCK < start + length for start, length in pages)


@pytest.fixture
async def file(nursery: trio.Nursery) -> AsyncIterator[File]:
    made = File()
    nursery.start_soon(made.mounted.cache.run)
    made.ino, made.handle = await made.mounted.new()
    made.mounted.other_mount(set_size, made.ino, 100 * BLOCK, ROOT)
    yield made
    made.mounted.world.check()
    assert made.operations.errors.text() == ""


@pytest.fixture
def faulting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backed_pages, "maps_writably", lambda *arguments: True)


@pytest.fixture
def unmapped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backed_pages, "maps_writably", lambda *arguments: False)


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limits of 8 blocks for mapped files and of 4 for others, and loans that do not expire."""
    for name, value in ("LENT_MAX", 8), ("UNMAPPED_MAX", 4), ("JOINED_MAX", 1), ("UNMAPPED_TERM", 3600):
        monkeypatch.setattr(backed_pages, name, value)


@pytest.mark.parametrize("obstacle", ["none", "hole", "unwritten", "offline", "read-lock", "leaving", "direct"])
async def test_pages_survive_an_open_only_if_a_mapping_may_store_to_them(file: File, obstacle: str):
    mounted, ino = file.mounted, file.ino
    await file.close()
    for block in (10, 12, 50) if obstacle in ("hole", "unwritten") else (10, 11, 12, 50):
        mounted.other_mount(write, ino, block * BLOCK, bytes(BLOCK), ROOT)
    if obstacle == "unwritten":
        mounted.other_mount(preallocate, ino, 11 * BLOCK, BLOCK, ROOT)
    if obstacle == "offline":
        mounted.other_mount(release, ino, 50 * BLOCK, BLOCK, mounted.world.inode(ino).data_version)
    file.handle = (await file.operations.open(ino, os.O_RDONLY, CALLER)).fh
    await file.read(10, 3)
    if obstacle == "read-lock":
        await mounted.client.lose(ino, LockMode.READ)
    if obstacle == "leaving":
        await mounted.cache.pages.drop_mappable()
    assert not file.was_dropped(11)
    await file.operations.open(ino, os.O_RDWR | (os.O_DIRECT if obstacle == "direct" else 0), CALLER)
    assert file.was_dropped(11) == (obstacle != "none")
    assert (ino in mounted.cache.pages.mapped) == (obstacle == "none")
    await mounted.client.lose(ino, LockMode.READ)
    assert file.was_dropped(11)


async def test_only_blocks_that_were_written_stay_allocated(file: File):
    await file.read(10, 8)
    assert file.blocks() == list(range(10, 18))
    await file.operations.write_pages(file.handle, 12 * BLOCK, b"x" * BLOCK)
    await file.close()
    assert file.blocks() == [12]


@pytest.mark.parametrize("mode", [0, KEEP_SIZE, ZERO_RANGE])
async def test_a_fallocate_of_part_of_a_loan_keeps_that_part(file: File, mode: int):
    await file.read(10, 8)
    await file.operations.fallocate(file.ino, mode | KEEP_SIZE * bool(mode), 12 * BLOCK, 2 * BLOCK, CALLER)
    await file.close()
    assert file.blocks() == [12, 13]


@pytest.mark.parametrize("mode", [LockMode.NULL, LockMode.READ])
async def test_a_fallocate_by_another_node_is_not_undone(file: File, mode: LockMode):
    await file.read(10, 8)
    await file.mounted.client.lose(file.ino, mode)
    assert file.blocks() == []
    file.mounted.other_mount(preallocate, file.ino, 12 * BLOCK, 2 * BLOCK, ROOT)
    file.mounted.client.grant(file.ino)
    await file.close()
    assert file.blocks() == [12, 13]


async def test_the_oldest_loans_end_after_their_pages(file: File, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(backed_pages, "LOANS_MAX", 2)
    monkeypatch.setattr(backed_pages, "ENDED_AT_ONCE", 1)
    for block in 10, 20, 30, 40:
        await file.read(block)
    assert file.blocks() == [20, 30, 40]
    assert (file.was_dropped(10), file.was_dropped(20)) == (True, False)


async def test_the_loans_of_a_reader_expire(file: File, unmapped: None, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(backed_pages, "UNMAPPED_TERM", 0.001)
    for block in 10, 20:
        await file.read(block, 4)
        await until(lambda: not file.blocks())
        assert file.was_dropped(block)


@pytest.mark.parametrize("seen", [True, None])
async def test_the_loans_of_a_mapping_or_a_hidden_thread_do_not_expire(
    file: File, monkeypatch: pytest.MonkeyPatch, seen: bool | None
):
    monkeypatch.setattr(backed_pages, "UNMAPPED_TERM", 0.001)
    monkeypatch.setattr(backed_pages, "maps_writably", lambda tid, device, ino: ino == file.ino and seen)
    other = await file.another(b"other")
    await file.read(10)
    for _ in range(3):
        await other.read(10)
        await until(lambda: not other.blocks())
    assert (file.blocks(), file.was_dropped(10)) == ([10], False)


@pytest.mark.parametrize(("kind", "left"), [("unmapped", [0, 0, 0, 3, 3]), ("faulting", [0, 3, 3, 3, 3])])
async def test_all_files_share_a_limit(
    file: File, small_limits: None, request: pytest.FixtureRequest, kind: str, left: list[int]
):
    request.getfixturevalue(kind)
    files = [await file.another(b"%d" % number) for number in range(5)]
    for each in files:
        await each.read(0, 3)
    assert [len(each.blocks()) for each in files] == left


async def test_one_user_does_not_end_the_loans_of_another(file: File, faulting: None, small_limits: None):
    other = await file.another(b"other")
    await file.read(0, 5, uid=1)
    await file.read(10, uid=1)
    for block in range(0, 16, 4):
        await other.read(block, 3, uid=2)
    assert (len(file.blocks()), len(other.blocks())) == (6, 6)


async def test_loans_give_way_to_writes_and_to_other_loans(file: File, faulting: None):
    await file.read(0, 20)
    await file.read(50)
    assert (file.blocks(), file.was_dropped(0)) == ([50], True)
    await file.read(60, 19)
    _, other = await file.mounted.new(b"other", os.O_WRONLY)
    assert await file.operations.write(other, 0, bytes(20 * BLOCK)) == 20 * BLOCK
    await refused(errno.ENOSPC, file.read(0))


async def test_over_quota_a_page_fault_fails_but_stores_to_lent_blocks_succeed(file: File, faulting: None):
    await file.read(10)
    await file.exhaust_quota()
    assert await file.operations.write_pages(file.handle, 10 * BLOCK, b"x" * BLOCK) == BLOCK
    await refused(errno.EDQUOT, file.read(20))


async def test_write_back_over_quota_is_refused_in_holes_only(file: File):
    await file.read(10)
    await file.read(12, 2)
    await file.exhaust_quota()
    await refused(errno.EDQUOT, file.operations.write_pages(file.handle, 9 * BLOCK, b"x" * 6 * BLOCK))
    assert (file.was_dropped(9), file.was_dropped(14)) == (True, True)
    await file.close()
    assert file.blocks() == [10, 12, 13]


@pytest.mark.parametrize("count", [1, 8])
async def test_a_reader_gets_its_readahead_without_space(file: File, unmapped: None, count: int):
    await file.operations.write(file.handle, 0, bytes(20 * BLOCK))
    for first in 30, 40:
        await file.read(first, count)
        await until(partial(file.was_dropped, first + count - 1))
    assert file.blocks() == list(range(20))


@pytest.mark.parametrize("count", [1, 8])
async def test_every_page_gets_a_block_even_if_loans_hold_the_space(
    file: File, unmapped: None, small_limits: None, count: int
):
    """The reader may store to it next, and the volume is not full."""
    other = await file.another(b"other")
    await other.read(0, 20, uid=1)
    await file.read(10, count)
    assert (file.blocks(), other.blocks()) == (list(range(10, 10 + count)), [])


async def test_a_reader_tries_again_if_loans_could_not_be_ended(
    file: File, unmapped: None, small_limits: None, monkeypatch: pytest.MonkeyPatch
):
    other = await file.another(b"other")
    await other.read(0, 20, uid=1)
    # the first attempt meets pages that another request keeps locked
    write_back = mock.AsyncMock(side_effect=[False, True])
    monkeypatch.setattr(file.mounted.cache.pages, "write_back", write_back)
    await file.read(10)
    assert (file.blocks(), other.blocks()) == ([10], [])


async def test_readahead_fails_if_only_a_part_of_it_gets_blocks(file: File, unmapped: None, small_limits: None):
    await refused(errno.ENOSPC, file.read(0, 30))


async def test_a_hidden_thread_gets_no_page_without_a_block(file: File, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(backed_pages, "maps_writably", lambda *arguments: None)
    await file.operations.write(file.handle, 0, bytes(20 * BLOCK))
    await refused(errno.ENOSPC, file.read(50))


async def test_a_mapped_file_gets_no_readahead_without_space(file: File, faulting: None):
    await file.operations.write(file.handle, 0, bytes(20 * BLOCK))
    for first in 50, 60:  # a second READ of the same pages would be no readahead
        await refused(errno.ENOSPC, file.read(first, 8))


@pytest.mark.parametrize("refuser", ["node", "archiver"])
async def test_a_process_is_killed_only_if_it_spins_on_one_page(
    file: File, faulting: None, monkeypatch: pytest.MonkeyPatch, refuser: str
):
    monkeypatch.setattr(backed_pages, "is_populating", lambda call: True)
    monkeypatch.setattr(backed_pages, "kill", kill := mock.Mock())
    await file.operations.write(file.handle, 0, bytes(20 * BLOCK))
    if refuser == "archiver":
        reported = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        monkeypatch.setattr(SpaceWaits, "wait", mock.AsyncMock(side_effect=reported))
    # single pages of readahead, which may fail while the thread populates another mapping
    for page in range(50, 60):
        await refused(errno.ENOSPC, file.read(page))
    kill.assert_not_called()
    for _ in range(backed_pages.SPINS):
        await refused(errno.ENOSPC, file.read(50))
    kill.assert_called_once()


async def test_holes_of_a_full_volume_are_read_but_do_not_stay_cached(file: File, unmapped: None):
    await file.operations.write(file.handle, 0, bytes(20 * BLOCK))
    await file.read(50)
    await until(lambda: file.was_dropped(50))


async def test_pages_are_invalidated_before_their_write_back_fails(file: File):
    await refused(errno.ENOSPC, file.operations.write_pages(file.handle, 0, b"x" * 30 * BLOCK))
    assert file.was_dropped(29)


async def test_a_reader_gets_no_page_without_a_block_beside_a_mapping(file: File, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(backed_pages, "maps_writably", lambda tid, *arguments: tid == 7)
    await file.operations.write(file.handle, 0, bytes(20 * BLOCK))
    await file.operations.open(file.ino, os.O_RDWR, caller(pid=7))
    await refused(errno.ENOSPC, file.read(50))
