"""Compaction of search files, from the logs of mounts to one sorted file (spec 03 §8.13, spec 06 §8.3)."""

import functools
import random

import pytest
from trio.testing import MockClock

from scoutfs.client.background import compaction
from scoutfs.errors import ScoutfsError
from scoutfs.files.xattr.search import SearchFile
from scoutfs.format.keys import SrchType
from scoutfs.format.net import Command
from scoutfs.format.srch import SearchEntry, SrchCompact, SrchCompactFlag, SrchFile
from scoutfs.metadata.allocator import ListAllocator
from scoutfs.metadata.block_lists import ListHead
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.free_space import count_free
from scoutfs.metadata.shared_trees import log_trees
from scoutfs.metadata.writer import BlockWriter
from tests.memory import Image
from tests.server.mounts import GIB, Mount, Server, copied, new_images


@functools.cache
def _new(meta: int) -> dict[str, Image]:
    return new_images(meta)


def images(meta: int = 2 * GIB) -> dict[str, Image]:
    return copied(_new(meta))


@pytest.fixture(autouse=True)
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compact logs of any length."""
    monkeypatch.setattr(log_trees, "LOG_BLOCK_LIMIT", 1)


def entries(seed: int, count: int = 300) -> list[SearchEntry]:
    source = random.Random(seed)
    return [SearchEntry(source.getrandbits(64), source.randrange(1 << 20), source.randrange(100)) for _ in range(count)]


async def logs(mount: Mount, *batches: list[SearchEntry]) -> None:
    for batch in batches:
        await mount.transaction(1, entries=batch)


async def test_four_logs_become_one_sorted_file(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        batches = [entries(seed) for seed in range(4)]
        await logs(mount, *batches[:3])
        assert await mount.compact() == 0, "three are too few"
        # an entry that is logged twice was removed
        await logs(mount, batches[3] + batches[0][:100])
        assert server.damage() == []
        assert await mount.compact() == 2
        assert server.damage() == []
        assert server.search_files(SrchType.LOG) == []
        expected = sorted(set().union(*batches) - set(batches[0][:100]))
        assert server.search_files(SrchType.BLOCKS) == [expected]


async def test_sorted_files_of_similar_size_are_merged(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        batches = [entries(seed, 200) for seed in range(16)]
        await logs(mount, *batches)
        assert server.damage() == []
        monkeypatch.setattr(compaction, "DIRTY_MAX", 1)
        monkeypatch.setattr(compaction, "_Compaction", Slow)
        assert await mount.compact() > 12
        assert server.damage() == []
        assert server.search_files(SrchType.LOG) == []
        assert server.search_files(SrchType.BLOCKS) == [sorted(set().union(*batches))]
        assert Slow.stops > 2


class Slow(compaction._Compaction):
    """Allocator that sometimes stops a sorted merge early."""

    stops = 0

    def _merge_sorted(self) -> bool:
        steps = 0
        is_low = self._allocator.is_low

        def soon(blocks: int) -> bool:
            nonlocal steps
            steps += 1
            return steps > 600 or is_low(blocks)

        self._allocator.is_low = soon  # type: ignore[method-assign]
        compaction.DIRTY_MAX = 1 << 30
        done = super()._merge_sorted()
        Slow.stops += not done
        return done


async def test_compactions_return_all_blocks(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        free = []
        for cycle in range(12):
            batch = entries(cycle, 50)
            await logs(mount, batch, batch, [], entries(0, 3), entries(0, 3))
            await mount.compact()
            free.append(count_free(server.volume.reader, server.volume.stable).free_meta_blocks)
        assert server.damage() == []
        assert max(free) - min(free) < 10, free


async def test_a_compaction_that_fails_or_is_not_answered(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        batches = [entries(seed) for seed in range(4)]
        await logs(one, *batches)
        work = await one.ask(Command.SRCH_GET_COMPACT, b"")
        assert SrchCompact.parse(work).flags == SrchCompactFlag.LOG
        assert await one.ask(Command.SRCH_GET_COMPACT, b"") == work, "the mount gets its compaction again"
        assert SrchCompact.parse(await two.ask(Command.SRCH_GET_COMPACT, b"")).nr == 0
        failed = SrchCompact.parse(work)
        failed.flags |= SrchCompactFlag.ERROR
        await one.ask(Command.SRCH_COMMIT_COMPACT, SrchCompact.build(failed))
        assert server.damage() == []
        with pytest.raises(ScoutfsError) as raised:
            await one.ask(Command.SRCH_COMMIT_COMPACT, work)
        assert raised.value.errno == 2
        answer = two.compacted(await two.ask(Command.SRCH_GET_COMPACT, b""))
        await two.ask(Command.SRCH_COMMIT_COMPACT, answer)
        assert server.damage() == []
        work = await two.ask(Command.SRCH_GET_COMPACT, b"")
        assert SrchCompact.parse(work).flags == SrchCompactFlag.DELETE
        await server.requests.reclaim(2)
        assert server.damage() == [], "only the item of the compaction refers to its inputs"
        assert await one.compact() == 1
        assert server.damage() == []
        assert server.search_files(SrchType.BLOCKS) == [sorted(set().union(*batches))]


@pytest.mark.slow
async def test_a_node_dies_while_it_merges_a_large_file_in_parts(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        batches = [entries(seed, 4000) for seed in range(16)]
        for start in range(0, 16, 4):
            await logs(one, *batches[start : start + 4])
            for _ in ("merge", "delete"):
                work = await one.ask(Command.SRCH_GET_COMPACT, b"")
                await one.ask(Command.SRCH_COMMIT_COMPACT, one.compacted(work))
        monkeypatch.setattr(compaction, "DIRTY_MAX", 1 << 19)
        work = await two.ask(Command.SRCH_GET_COMPACT, b"")
        assert SrchCompact.parse(work).flags == SrchCompactFlag.SORTED
        await two.ask(Command.SRCH_COMMIT_COMPACT, two.compacted(work))
        work = SrchCompact.parse(await two.ask(Command.SRCH_GET_COMPACT, b""))
        assert work.out.ref.blkno, "the compaction continues with its partial output"
        await server.requests.reclaim(2)
        assert server.damage() == []
        assert await one.compact() > 1
        assert server.damage() == []
        assert server.search_files(SrchType.BLOCKS) == [sorted(set().union(*batches))]


@pytest.mark.long
async def test_blocks_of_inputs_are_freed_in_several_steps(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        batches = [entries(seed, 9000) for seed in range(4)]
        await logs(mount, *batches)
        work = await mount.ask(Command.SRCH_GET_COMPACT, b"")
        await mount.ask(Command.SRCH_COMMIT_COMPACT, mount.compacted(work))
        room = iter([False] * 5 + [True] + [False] * 100)
        monkeypatch.setattr(compaction.ListAllocator, "is_low", lambda self, blocks: next(room))
        work = await mount.ask(Command.SRCH_GET_COMPACT, b"")
        answer = mount.compacted(work)
        monkeypatch.undo()
        assert not SrchCompact.parse(answer).flags & SrchCompactFlag.DONE
        await mount.ask(Command.SRCH_COMMIT_COMPACT, answer)
        assert server.damage() == []
        assert await mount.compact() == 1
        assert server.damage() == []


@pytest.mark.parametrize("freed", ["below", "root"])
@pytest.mark.slow
async def test_a_node_continues_freeing_inputs_where_the_kernel_module_left_off(
    freed: str, autojump_clock: MockClock
) -> None:
    """After all blocks below the parents of a level are freed, `pos` is the next level (spec 06 §8.3)."""
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        batches = [entries(seed, 9000) for seed in range(4)]
        await logs(mount, *batches)
        work = await mount.ask(Command.SRCH_GET_COMPACT, b"")
        await mount.ask(Command.SRCH_COMMIT_COMPACT, mount.compacted(work))
        begun = SrchCompact.parse(await mount.ask(Command.SRCH_GET_COMPACT, b""))
        assert begun.flags == SrchCompactFlag.DELETE
        reader = BlockReader(mount.volume.meta, mount.volume.fsid)
        writer = BlockWriter(reader, random.Random(1).getrandbits(64).__index__)
        heads = (ListHead.of(begun[name]) for name in ("meta_avail", "meta_freed"))
        allocator = ListAllocator(writer, *heads, mount.volume.meta.size >> 16)
        first = begun["in"][0]
        assert first.sfl.height == 2
        below = [ref.blkno for ref in SearchFile(reader, SrchFile.build(first.sfl)).refs(1)]
        assert len(below) > 1
        allocator.exchange(0, below)
        first.pos, first.blk = 2, 0
        if freed == "root":
            allocator.exchange(0, [first.sfl.ref.blkno])
            first.blk = 1
        begun.meta_avail, begun.meta_freed = (head.fields() for head in allocator.prepare())
        writer.write()
        await mount.ask(Command.SRCH_COMMIT_COMPACT, SrchCompact.build(begun))
        assert server.damage() == []
        assert await mount.compact() == 1
        assert server.damage() == []
        assert server.search_files(SrchType.BLOCKS) == [sorted(set().union(*batches))]
