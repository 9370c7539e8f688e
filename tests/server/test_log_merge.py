"""Log merges, from the first finalized tree to the last freed block."""

import errno
import functools
import random
from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from scoutfs.client.background import merge
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import Magic
from scoutfs.format.keys import Key, Zone
from scoutfs.format.logs import LogMergeComplete, LogMergeRequest, LogMergeStatus, LogTreesFlag
from scoutfs.format.net import Command
from scoutfs.metadata.btree import LAST_KEY, Btree, Root
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.free_space import count_free
from scoutfs.metadata.shared_trees.log_trees import all_log_trees, next_trees, store
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.writer import RawBlock
from scoutfs.server.trees import get_log_trees as transactions
from scoutfs.server.trees.get_log_trees import Next, get_log_trees
from scoutfs.server.trees.log_merge import STATUS_KEY, inputs, insert_range, ranges, read_status, start_merge
from scoutfs.server.trees.merge_splicing import end_merge
from scoutfs.server.trees.mounted_clients import forget
from tests.budget import budget, soak
from tests.deadlines import until
from tests.memory import Image
from tests.metadata.writing import columns
from tests.server.mounts import FIRST, GIB, LAST, Mount, Server, copied, new_images
from tests.server.servers import index_key


@functools.cache
def _new(meta: int, data: int) -> dict[str, Image]:
    return new_images(meta, data)


def images(meta: int = 2 * GIB, data: int = 4 * GIB) -> dict[str, Image]:
    return copied(_new(meta, data))


@pytest.fixture
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    """Finalize every tree that has items: trees of the normal height would be too large for tests."""
    monkeypatch.setattr(transactions, "LEVELS_OF_LARGE_TREE", 0)


async def turn(server: Server, mounts: list[Mount], *majors: int, data_blocks: int = 0) -> None:
    """Commit a transaction in every mount and open the next ones, all concurrently."""
    async with trio.open_nursery() as nursery:
        for mount in mounts:
            nursery.start_soon(functools.partial(mount.transaction, *majors, data_blocks=data_blocks))


def status(server: Server) -> object | None:
    item = server.volume._transactions.current.log_merge.lookup(STATUS_KEY)
    return None if item is None else LogMergeStatus.parse(item.value)


async def settled(server: Server) -> None:
    """Wait until merged trees are freed."""
    await until(lambda: not server.volume.stable.raw.log_merge.ref.blkno, 0.01)


async def test_numbers_of_log_trees_are_not_reused(eager: None, autojump_clock: MockClock) -> None:
    """Mounts recognize a new tree, with an empty bloom filter, by its number (spec 04 §7.4)."""
    async with Server(images()).running() as server:
        one, two = await server.mounted(1), await server.mounted(2)
        await one.begin()
        await two.begin()
        before = one.trees.nr
        for mount, major in ((one, 1), (two, 2)):
            mount.write((major,))
            await mount.commit()
        step = await server.volume.change(functools.partial(get_log_trees, rid=1, may_wait=True))
        assert step.next is Next.WAIT, "its tree is finalized, and the other mount has to commit"
        await two.begin()
        assert await two.merge() == 1
        assert status(server) is None, "the merge must have ended"
        assert server.damage() == []
        await one.begin()
        assert one.trees.nr > before


async def test_merged_trees_are_freed_on_the_smallest_volumes(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images(80 << 20)).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        await mount.transaction(1, 2, 3)
        assert await mount.merge() == 1
        with trio.fail_after(10):
            await settled(server)
        assert server.damage() == []


async def test_the_inputs_of_a_merge_are_removed_in_one_commit(eager: None, autojump_clock: MockClock) -> None:
    """If one were left, items that another one has deleted would be visible again."""
    async with Server(images()).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2, 3)]
        for mount in mounts:
            await mount.begin()
        await turn(server, mounts, 1)

        left = []

        def end(volume: ServerVolume, room: int) -> None:
            current = read_status(volume)
            volume.allocator.exchange(1)
            volume.allocator.exchange(volume.allocator.remaining_avail - room)
            end_merge(volume, current)
            left.append(len(inputs(volume, current)))
            raise ScoutfsError("so that the next one begins with the same volume", errno.ENOSPC)

        for room in range(40):
            with pytest.raises(ScoutfsError, match="the same volume"):
                await server.volume.change(functools.partial(end, room=room))
        assert left == sorted(left, reverse=True)
        assert set(left) == {3, 0}


async def test_a_merge_reads_all_log_trees_while_others_are_added(
    eager: None, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """118 log trees fill a block; one more splits it, and the old root then has only half of them."""
    async with Server(images(16 * GIB, 4 * GIB)).running() as server:
        one = await server.mounted(1)
        await one.begin()

        def leave(volume: ServerVolume) -> None:
            for rid in range(1000, 1115):
                trees = next_trees(rid, None)
                trees.flags, trees.finalize_seq = int(LogTreesFlag.FINALIZED), volume.next_seq()
                store(volume, trees)

        one.write((1, 2, 3))
        await one.commit()
        await server.volume.change(leave)
        await one.begin()
        late = [await server.mounted(rid) for rid in (4999, 5000)]
        assert len(await server.volume.change(all_log_trees)) == 117
        requests: dict[str, bytes | None] = {}

        async def merge_request() -> None:
            requests["merge"] = await one.merge_request()

        go_on = trio.Event()

        async def later(function: Callable[..., object], *arguments: object) -> object:
            await go_on.wait()
            return function(*arguments)

        monkeypatch.setattr(server.volume, "_run_in_thread", later)
        async with trio.open_nursery() as nursery:
            # changes that arrive during a commit share the next one, in this order
            nursery.start_soon(server.volume.change, all_log_trees)
            for task in (late[0].begin, merge_request, late[1].begin):
                await wait_all_tasks_blocked()
                nursery.start_soon(task)
            await wait_all_tasks_blocked()
            go_on.set()
        assert requests["merge"] is not None
        await one.ask(Command.COMMIT_LOG_MERGE, one.merged(requests["merge"]))
        monkeypatch.setattr(transactions, "LEVELS_OF_LARGE_TREE", 9)
        await one.merge()
        assert server.items() == [index_key(major) for major in (1, 2, 3)]


async def test_hundreds_of_inputs_are_removed_in_one_commit(autojump_clock: MockClock) -> None:
    """Log trees of killed mounts are merged too."""
    count = 320
    async with Server(images(64 * GIB)).running() as server:

        def leave(volume: ServerVolume, first: int) -> None:
            for rid in range(first, first + count // 4):
                trees = next_trees(rid, None)
                trees.bloom_ref = volume.writer.add(*volume.allocator.exchange(1), RawBlock(Magic.BLOOM))._asdict()
                trees.flags, trees.finalize_seq = int(LogTreesFlag.FINALIZED), volume.next_seq()
                store(volume, trees)

        for first in range(0, count, count // 4):
            await server.volume.change(functools.partial(leave, first=first + 1))
        await server.volume.change(start_merge)

        def end(volume: ServerVolume) -> int:
            current = read_status(volume)
            assert len(inputs(volume, current)) == count
            end_merge(volume, current)
            return len(inputs(volume, current))

        assert await server.volume.change(end) == 0


async def test_a_merge_with_one_node(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        assert await mount.merge() == 0
        await mount.transaction(*range(0, 1000, 3))
        assert mount.trees.nr == 2
        assert status(server) is not None
        assert server.damage() == []
        assert await mount.merge() == 1
        assert status(server) is None
        await settled(server)
        assert server.damage() == []
        assert server.items() == [index_key(major) for major in range(0, 1000, 3)]
        assert [trees.nr for trees in await server.volume.change(all_log_trees)] == [2]
        raw = server.volume.stable.raw
        assert raw.log_merge.ref.blkno == 0
        assert Root.of(raw.fs_root).height > 0


async def test_no_node_gets_a_transaction_before_all_are_finalized(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        await two.begin()
        one.write((1,))
        await one.commit()
        begun = trio.Event()

        async def begin() -> None:
            await one.begin()
            begun.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(begin)
            await trio.sleep(0.3)
            assert not begun.is_set()
            assert server.synced == [2], "the other mount is asked once to commit"
            assert server.damage() == []
            await two.transaction(2)
        assert status(server) is not None
        assert (one.trees.nr, two.trees.nr) == (2, 2)
        finalized = [trees for trees in await server.volume.change(all_log_trees) if trees.flags]
        assert max(trees.finalize_seq for trees in finalized) < status(server).seq
        assert min(one.trees.get_trans_seq, two.trees.get_trans_seq) > max(trees.max_item_seq for trees in finalized)
        assert await two.merge() == 1
        assert server.items() == [index_key(1), index_key(2)]
        assert server.damage() == []


async def test_the_wait_for_a_node_that_does_not_commit_is_short(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        await two.begin()
        before = trio.current_time()
        await one.transaction(1)
        assert 0.4 < trio.current_time() - before < 0.8
        assert status(server) is None
        assert one.trees.nr == 2
        await two.transaction(2)  # sees a finalized tree, and waits for the first mount
        assert status(server) is None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.transaction, 3)
            await wait_all_tasks_blocked()
            assert server.synced == [2, 1, 2]
            await two.transaction(3)
        assert status(server) is not None
        await one.merge()
        assert server.items() == [index_key(major) for major in (1, 2, 3)]
        assert server.damage() == []


async def test_log_trees_do_not_pile_up_while_a_node_does_not_commit(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        busy, paused, visitor = [await server.mounted(rid) for rid in (1, 2, 3)]
        for mount in (busy, paused, visitor):
            await mount.begin()
        await server.requests.reclaim(3)
        before = trio.current_time()
        for major in range(8):
            await busy.transaction(major)
        assert busy.trees.nr == 2
        assert trio.current_time() - before < 0.8, "only the first commit waits"
        assert server.synced == [2]
        assert server.requests.waits() == [(2, ("commit", paused.trees.get_trans_seq))], "or it is never evicted"


async def commit_when_asked(server: Server, mount: Mount, delay: float) -> None:
    """Act as an idle node whose commits take `delay` seconds."""
    while True:
        await until(lambda: mount.rid in server.synced, 0.05)
        server.synced[:] = [rid for rid in server.synced if rid != mount.rid]
        await trio.sleep(delay)
        await mount.transaction()


@pytest.mark.long
@pytest.mark.parametrize(("delays", "most"), [((0, 3), 2), ((2, 3), 4), ((0, 1.2, 2, 3), 8)])
async def test_a_merge_starts_although_nodes_are_slower_than_the_wait(
    delays: tuple[float, ...], most: int, eager: None, autojump_clock: MockClock
) -> None:
    async with Server(images()).running() as server, trio.open_nursery() as nursery:
        mounts = [await server.mounted(rid) for rid in range(1, len(delays) + 1)]
        for mount in mounts:
            await mount.begin()
        for mount, delay in zip(mounts[1:], delays[1:], strict=True):
            nursery.start_soon(commit_when_asked, server, mount, delay)
        await mounts[0].transaction(1)
        nursery.start_soon(commit_when_asked, server, mounts[0], delays[0])
        with trio.move_on_after(30):
            while status(server) is None:
                await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
        assert status(server) is not None
        assert max(mount.trees.nr for mount in mounts) <= most + 1


@pytest.mark.long
async def test_a_fast_node_does_not_wait_longer_for_slow_ones(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server, trio.open_nursery() as nursery:
        fast, *slow = [await server.mounted(rid) for rid in (1, 2, 3)]
        for mount in (fast, *slow):
            await mount.begin()
        for mount, delay in zip(slow, (5, 8), strict=True):
            nursery.start_soon(commit_when_asked, server, mount, delay)
        longest = 0.0
        with trio.fail_after(120):
            while status(server) is None:
                begun = trio.current_time()
                await fast.transaction(1)
                longest = max(longest, trio.current_time() - begun)
                await trio.sleep(0.4)
        nursery.cancel_scope.cancel()
        assert longest < 0.8


async def test_the_log_tree_of_a_node_without_a_record_is_reclaimed(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        await two.begin()
        await two.transaction()
        two.write((2,))
        await two.commit()
        await server.volume.change(lambda volume: forget(volume, 2))
        await one.transaction(1)
        assert status(server) is not None
        await one.merge()
        assert server.items() == [index_key(1), index_key(2)]
        assert server.damage() == []


async def test_lost_responses_are_repeated(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        await mount.transaction(1, 2, 3)
        first = await mount.merge_request()
        assert first is not None
        assert server.damage() == []
    async with Server(server.images, 1).running() as server:
        mount = server.mount(1, 1)
        assert await mount.merge_request() == first, "the mount gets its part again"
        answer = mount.merged(first)
        await mount.ask(Command.COMMIT_LOG_MERGE, answer)
        assert server.damage() == []
    async with Server(server.images, 2).running() as server:
        mount = server.mount(1, 2)
        with pytest.raises(ScoutfsError) as raised:
            await mount.ask(Command.COMMIT_LOG_MERGE, answer)
        assert raised.value.errno == 2
        assert await mount.merge() == 0
        assert server.items() == [index_key(major) for major in (1, 2, 3)]
        await settled(server)
        assert server.damage() == []


async def test_a_failed_part_is_assigned_to_another_node(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        await two.begin()
        await turn(server, [one, two], 1, 2)
        request = await one.merge_request()
        assert await two.merge() == 0
        answer = LogMergeComplete.parse(one.merged(request))
        answer.flags = 1
        await one.ask(Command.COMMIT_LOG_MERGE, LogMergeComplete.build(answer))
        assert server.damage() == []
        request = await one.merge_request()
        await server.requests.reclaim(1)
        assert server.damage() == []
        assert await two.merge() == 1
        assert server.items() == [index_key(1), index_key(2)]
        assert server.damage() == []


@pytest.mark.long
async def test_a_large_part_is_merged_in_several_steps(
    eager: None, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merge, "DIRTY_MAX", 10 << 16)
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        await mount.transaction(*range(50_000))
        assert await mount.merge() > 4
        assert server.items() == [index_key(major) for major in range(50_000)]
        await settled(server)
        assert server.damage() == []


def free_blocks(server: Server) -> int:
    return count_free(server.volume.reader, server.volume.stable).free_meta_blocks


@pytest.mark.long
async def test_log_trees_of_a_full_small_volume_can_be_merged(autojump_clock: MockClock) -> None:
    """Otherwise deletions would fail, because transactions need free blocks."""
    rng = random.Random(1)
    written = {0}

    async def write_much(mount: Mount) -> None:
        first = rng.randrange(1, 1 << 40)
        majors = () if mount.trees.meta_avail.flags else range(first, first + 2000)
        written.update(majors)
        await mount.transaction(*majors, value=bytes(800))

    async with Server(images(GIB // 4)).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2)]
        for mount in mounts:
            await mount.begin()
        while not all(mount.trees.meta_avail.flags for mount in mounts):
            async with trio.open_nursery() as nursery:
                for mount in mounts:
                    nursery.start_soon(write_much, mount)
        for _ in range(3):
            await turn(server, mounts, 0)
            await mounts[-1].merge()
        assert server.items() == [index_key(major) for major in sorted(written)]
        assert len(written) > 50_000
        assert free_blocks(server) > 0


@soak
@pytest.mark.slow
async def test_a_volume_does_not_leak_space_with_use(eager: None, autojump_clock: MockClock) -> None:
    rng = random.Random(3)
    async with Server(images()).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2, 3)]
        for mount in mounts:
            await mount.begin()
        free = []
        for cycle in range(budget(60, 400)):
            await turn(server, mounts, *rng.sample(range(2000), 20), data_blocks=3000)
            await mounts[cycle % 3].merge()
            if cycle % 20 == 19:
                await settled(server)
                free.append(free_blocks(server))
        assert server.damage() == []
        assert max(free[1:]) - min(free[1:]) < 40, free
        assert [mount.trees.meta_avail.flags | mount.trees.data_avail.flags for mount in mounts] == [0, 0, 0]


@pytest.mark.slow
async def test_parts_of_a_tall_tree_are_merged_in_parallel(eager: None, autojump_clock: MockClock) -> None:
    async with Server(images(16 * GIB, 4 * GIB)).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2, 3)]
        for mount in mounts:
            await mount.begin()

        def grow(number: int, volume: ServerVolume) -> None:
            volume.fs_root.insert_list(
                columns((index_key(major), 1, 0, bytes(800)) for major in range(number, number + 1600))
            )

        for number in range(0, 80_000, 1600):
            await server.volume.change(functools.partial(grow, number))
        assert Root.of(server.volume.stable.raw.fs_root).height == 3
        await turn(server, mounts, *range(0, 80_000, 1009))
        requests = [await mount.merge_request() for mount in mounts]
        known = [LogMergeRequest.parse(request) for request in requests if request is not None]
        assert len(known) > 1
        assert all(request.flags == 1 for request in known)
        assert [text for text in server.damage() if "expected 0" not in text] == [], "the sparse blocks are expected"
        for mount, request in zip(mounts, requests, strict=True):
            if request is not None:
                answer = LogMergeComplete.parse(mount.merged(request))
                if mount is mounts[0]:
                    answer.root.height = 3  # does not fit into the tree, so another mount gets the part
                await mount.ask(Command.COMMIT_LOG_MERGE, LogMergeComplete.build(answer))
        for mount in mounts:
            await mount.merge()
        await settled(server)
        assert status(server) is None
        assert [text for text in server.damage() if "expected 0" not in text] == [], "the sparse blocks are expected"
        reader = server.volume.reader
        merged = Btree(reader, Root.of(server.volume.stable.raw.fs_root))
        assert {item.key for item in merged.items(FIRST, LAST) if item.seq > 1} == {
            index_key(major) for major in range(0, 80_000, 1009)
        }


async def test_ranges_whose_first_keys_differ_only_in_their_zones(
    eager: None, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Their items have the same key (spec 04 §16, trap 23).
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]
        await one.begin()
        await two.begin()
        await turn(server, [one, two], 10, 20, 30)
        ends = Key.from_sort_bytes(index_key(20))
        monkeypatch.setattr(BtreeWriter, "parent_range", lambda self, key: (FIRST, index_key(20)))
        other = Key(
            Zone.FS, *(getattr(ends.increment(), name) for name in ("first", "type", "second", "third", "fourth"))
        )
        nothing = Key(Zone.FS, 5).sort_bytes
        await server.volume.change(lambda volume: insert_range(volume, other.sort_bytes, nothing))
        assert await one.merge_request() is not None
        monkeypatch.undo()
        left = ranges(server.volume._transactions.current)
        assert left[0] == (index_key(20), LAST_KEY)

        def in_the_way(volume: ServerVolume) -> None:
            start = Key.from_sort_bytes(index_key(10))
            key = Key(Zone.FS, start.first, start.type, start.second, start.third, start.fourth)
            insert_range(volume, key.sort_bytes, nothing)

        await server.volume.change(in_the_way)
        await server.requests.reclaim(1)
        assert ranges(server.volume._transactions.current)[0][0] < index_key(10)
        monkeypatch.setattr(transactions, "LEVELS_OF_LARGE_TREE", 9)
        while await two.merge():
            pass
        assert status(server) is None
        assert server.items() == [index_key(major) for major in (10, 20, 30)]
