"""Transactions of mounts: open, commit, reclaim, and the space that they use."""

import functools

import pytest
import trio
from trio.testing import MockClock

from scoutfs.errors import ScoutfsError
from scoutfs.format.extent import Extent
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command
from scoutfs.metadata.shared_trees.log_trees import is_finalized, newest
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.trees.get_log_trees import get_log_trees
from scoutfs.server.trees.log_merge import read_status
from tests.memory import Image
from tests.server.mounts import GIB, Server, copied, new_images
from tests.server.servers import index_key


@functools.cache
def _new(meta: int, data: int) -> dict[str, Image]:
    return new_images(meta, data)


def images(meta: int = 2 * GIB, data: int = 4 * GIB) -> dict[str, Image]:
    return copied(_new(meta, data))


@pytest.mark.long
async def test_three_nodes_write_on_a_small_volume(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2, 3)]
        assert server.damage() == []
        for mount in mounts:
            await mount.begin()
            assert server.damage() == []
        for mount in mounts:
            assert (mount.trees.meta_avail.flags, mount.trees.data_avail.flags) == (0, 0)
            assert mount.trees.data_avail.total_len >= 1 << 16, "a kernel mount would commit without end"
        for number in range(4):
            for mount in mounts:
                await mount.transaction(*range(mount.rid, 3000, number + 2), data_blocks=20000)
                assert server.damage() == []
        expected = {
            index_key(major) for mount in mounts for step in (2, 3, 4, 5) for major in range(mount.rid, 3000, step)
        }
        assert server.items() == sorted(expected)


async def test_space_of_a_transaction_returns_to_the_volume(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        free = server.volume.stable.raw.data_alloc.total_len + mount.trees.data_avail.total_len
        await mount.transaction(5, data_blocks=100_000)
        trees = mount.trees
        assert trees.data_freed.total_len == 0
        assert server.volume.stable.raw.data_alloc.total_len + trees.data_avail.total_len == free
        assert trees.data_avail.total_len > 1 << 16


@pytest.mark.long
@pytest.mark.parametrize("fragments", [1200, 8000])
async def test_fragmented_space_returns_to_the_smallest_volumes(fragments: int, autojump_clock: MockClock) -> None:
    async with Server(images(128 << 20)).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        free = server.volume.stable.raw.data_alloc.total_len + mount.trees.data_avail.total_len
        mount.scatter(fragments)
        await mount.commit()
        await mount.begin()
        assert mount.trees.data_freed.total_len == 0
        assert server.volume.stable.raw.data_alloc.total_len + mount.trees.data_avail.total_len == free - fragments
        await server.requests.reclaim(1)
        assert server.volume.stable.raw.data_alloc.total_len == free - fragments


async def test_space_is_not_low_while_the_other_tree_has_free_blocks(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        await server.mounted(1)

        def begin(volume: ServerVolume, freed: int) -> int:
            allocator, reserved = volume.allocator, volume.targets.reserved(1)
            taken = []
            for tree in (allocator.meta_avail, allocator.meta_freed):
                while tree.total_len > reserved:
                    taken.append(tree.allocate(tree.total_len - reserved))
            if freed:
                allocator.meta_freed.insert(Extent(max(taken, key=lambda extent: extent.length).start, freed))
            flags = LogTrees.parse(get_log_trees(volume, 1, may_wait=True).item).meta_avail.flags
            raise ScoutfsError(f"flags {flags}, and nothing has happened")

        for freed, flags in ((10_000, 0), (0, 1)):
            with pytest.raises(ScoutfsError, match=f"flags {flags}"):
                await server.volume.change(functools.partial(begin, freed=freed))


async def test_a_node_can_use_all_free_space(autojump_clock: MockClock) -> None:
    async with Server(images(data=GIB // 8)).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        while not mount.trees.data_avail.flags:
            await mount.transaction(data_blocks=1)
        assert server.volume.stable.raw.data_alloc.total_len == 0


async def test_inode_numbers_are_allocated_once(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        assert await mount.inodes(10240) == range(1024, 11264)
        assert await mount.inodes(1) == range(11264, 11265)
        assert await mount.inodes(0) == range(11265, 11265)
    async with Server(server.images, 1).running() as server:
        assert await server.mount(1).inodes(5) == range(11265, 11270)


async def test_sequence_numbers_continue_past_uncommitted_items(autojump_clock: MockClock) -> None:
    """The lock with this number was granted by the previous server, and released before the recovery (spec 05 §2.9)."""
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        mount.write((5,))
        mount.trees.max_item_seq = 7000
        await mount.commit()
        await mount.begin()
        assert mount.trees.get_trans_seq > 7000


async def test_a_repeated_get_log_trees_returns_the_open_transaction(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        first = mount.trees
        seq = server.volume.stable.raw.hdr.seq
        await mount.begin()
        assert mount.trees == first
        assert server.volume.stable.raw.hdr.seq == seq, "there was nothing to commit"
    async with Server(server.images, 1).running() as server:
        mount = server.mount(1)
        await mount.begin()
        assert mount.trees == first


async def test_a_commit_opens_the_next_transaction_only_with_the_extension(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        server.extended.add(1)
        own, other = [await server.mounted(rid) for rid in (1, 2)]
        for mount, commits in ((own, 1), (other, 2)):
            await mount.begin()
            seq, last = server.volume.stable.raw.hdr.seq, mount.trees.get_trans_seq
            await mount.transaction(mount.rid, data_blocks=100)
            assert server.volume.stable.raw.hdr.seq == seq + commits
            assert mount.trees.commit_trans_seq == last < mount.trees.get_trans_seq
            assert mount.trees.data_freed.total_len == 0
            assert 0 <= mount.trees.meta_freed.total_nr <= (64 if mount is own else 0)
            stored = await server.volume.change(lambda volume, rid=mount.rid: newest(volume, rid))
            assert stored == mount.trees
        assert server.damage() == []


async def test_no_transaction_is_opened_ahead_if_a_merge_is_due(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        server.extended.add(1)
        own, other = [await server.mounted(rid) for rid in (1, 2)]
        await own.begin()
        await other.begin()
        await server.requests.reclaim(2)
        own.write((1,))
        await own.commit()
        trees = await server.volume.change(lambda volume: newest(volume, 1))
        assert trees.get_trans_seq == trees.commit_trans_seq
        await own.begin()
        assert own.trees.nr == 2, "the first one is merged"


@pytest.mark.parametrize(("phase", "own_rid"), [("recovering", None), ("recovering", 1), ("closing", None)])
async def test_no_transaction_is_opened_ahead_while_requests_for_one_wait(
    autojump_clock: MockClock, phase: str, own_rid: int | None
) -> None:
    """During recovery, its seq could be below that of a lock.  A closing server waits for nodes without one."""
    async with Server(images(), own_rid=own_rid).running() as server:
        server.extended.add(1)
        node = await server.mounted(1)
        await node.begin()
        if phase == "recovering":
            server.requests.recovered = trio.Event()
        else:
            server.requests.set_closing(True)
        node.write((1,))
        await node.commit()
        trees = await server.volume.change(lambda volume: newest(volume, 1))
        assert trees.get_trans_seq == trees.commit_trans_seq


async def test_transactions_are_opened_ahead_during_a_merge(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        server.extended.add(1)
        own, other = [await server.mounted(rid) for rid in (1, 2)]
        await other.begin()
        await other.transaction(3)
        await server.requests.reclaim(2)
        await own.begin()
        assert await server.volume.change(read_status) is not None, "the request has started the merge"
        own.write((1,))
        seq = server.volume.stable.raw.hdr.seq
        await own.commit()
        trees = await server.volume.change(lambda volume: newest(volume, 1))
        assert trees.get_trans_seq > trees.commit_trans_seq
        assert server.volume.stable.raw.hdr.seq == seq + 1
        await own.begin()
        while await own.merge():
            pass
        assert server.items() == [index_key(major) for major in (1, 3)]
        assert server.damage() == []


async def test_a_commit_that_is_resent_is_recognised(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        mount.write((1, 2, 3))
        await mount.commit()
    async with Server(server.images, 1).running() as server:
        again = server.mount(1)
        again.trees = mount.trees
        await again.commit()
        assert server.items() == [index_key(major) for major in (1, 2, 3)]
        await again.begin()
        assert again.trees.get_trans_seq > mount.trees.get_trans_seq
        again.trees.get_trans_seq += 1
        with pytest.raises(ScoutfsError) as raised:
            await again.commit()
        assert raised.value.errno == 5
        again.trees.nr += 1
        with pytest.raises(ScoutfsError) as raised:
            await again.commit()
        assert raised.value.errno == 2
        other = await server.mounted(2)
        other.trees = again.trees
        with pytest.raises(ScoutfsError) as raised:
            await other.commit()
        assert raised.value.errno == 5
        assert server.damage() == []


async def test_resources_of_a_node_are_reclaimed(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mounts = [await server.mounted(rid) for rid in (1, 2)]
        for mount in mounts:
            await mount.begin()
        await mounts[0].transaction(1, 2, 3, data_blocks=5000)
        mounts[0].write((4,), 1000)  # never committed
        total = server.device_volume.super.total_data_blocks
        await server.requests.reclaim(1)
        assert server.damage() == []
        assert server.items() == [index_key(major) for major in (1, 2, 3)]
        raw = server.volume.stable.raw
        assert raw.data_alloc.total_len + mounts[1].trees.data_avail.total_len == total - 64
        assert not await server.requests.is_recorded(1)
        trees = await server.volume.change(lambda volume: newest(volume, 1))
        assert is_finalized(trees)
        assert (trees.meta_avail.total_nr, trees.data_avail.total_len, trees.finalize_seq > 0) == (0, 0, True)
        await server.requests.reclaim(1)
        await server.requests.reclaim(77)
        with pytest.raises(ScoutfsError) as raised:
            await mounts[0].commit()
        assert raised.value.errno == 5, "a fenced mount must not get a success for this commit"


async def test_a_commit_that_arrives_after_the_fence_is_refused(autojump_clock: MockClock) -> None:
    """The node's locks may already have gone to others, although it has not been reclaimed yet."""
    async with Server(images()).running() as server:
        mount = await server.mounted(1)
        await mount.begin()
        mount.write((1,))
        await server.requests.end_commits(1)
        with pytest.raises(ScoutfsError, match="after it was fenced"):
            await mount.commit()
        assert server.items() == []


async def test_last_seq(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        one, two = [await server.mounted(rid) for rid in (1, 2)]

        async def last() -> int:
            return int.from_bytes(await one.ask(Command.GET_LAST_SEQ, b""), "little")

        assert await last() == server.volume.seqs.last - 1
        await one.begin()
        await two.begin()
        assert await last() == one.trees.get_trans_seq - 1
        await one.transaction(1)
        assert await last() == two.trees.get_trans_seq - 1
        await server.requests.reclaim(2)
        assert await last() == one.trees.get_trans_seq - 1


async def test_requests_that_come_together_share_a_commit(autojump_clock: MockClock) -> None:
    async with Server(images()).running() as server:
        mounts = [await server.mounted(rid) for rid in range(1, 9)]
        seq = server.volume.stable.raw.hdr.seq
        async with trio.open_nursery() as nursery:
            for mount in mounts:
                nursery.start_soon(mount.inodes, 10)
        assert server.volume.stable.raw.hdr.seq == seq + 1
