"""The block cache: its default size, when it grows, and which blocks it keeps."""

import gc
import itertools
import random
import weakref
from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.format.block import LARGE_BLOCK_SIZE, Magic, Ref
from scoutfs.format.btree_columns import NO_ITEMS, Parent
from scoutfs.metadata.block_cache import ENTRY_COST, PARENT_WEIGHT, PROBATION_BYTES, BlockCache, cache_limit
from scoutfs.metadata.writer import BlockWriter, RawBlock
from tests.metadata.building import Blocks

MIB = 1 << 20
PARENT = Parent(1, (), ())


def use(cache: BlockCache, blknos: Iterable[int], content: object = NO_ITEMS, seq: int = 1) -> int:
    """Look up blocks that cost 64 KiB each, and add the missing ones.  Return the number of misses."""
    misses = 0
    for blkno in blknos:
        if cache.get(Ref(blkno, seq), Magic.BTREE) is None:
            cache.keep(Ref(blkno, seq), Magic.BTREE, content, LARGE_BLOCK_SIZE - ENTRY_COST)
            misses += 1
    return misses


@pytest.mark.parametrize(
    ("option", "memory_mib", "limit_mib"),
    [(0, None, 32), (0, 200, 32), (0, 8192, 256), (0, 1 << 20, 1024), (1, 8192, 1), (4096, 200, 4096)],
)
def test_the_limit_follows_the_option_or_the_memory(option: int, memory_mib: int | None, limit_mib: int) -> None:
    assert cache_limit(option, memory_mib and memory_mib * MIB) == limit_mib * MIB


def test_a_working_set_that_fits_is_read_at_most_twice() -> None:
    cache = BlockCache(128 * MIB)
    assert use(cache, random.Random(1).choices(range(2000), k=30_000)) <= 2 * 2000
    assert use(cache, range(2000)) == 0


def test_a_scan_neither_grows_the_cache_nor_evicts_proven_blocks() -> None:
    cache = BlockCache(128 * MIB)
    use(cache, [*range(1000), *range(1000)])
    use(cache, [*range(5000, 6000), *range(1000)])  # the rest of the working set passes its probation
    use(cache, range(10_000, 15_000))
    assert cache.used_bytes == 1000 * LARGE_BLOCK_SIZE + PROBATION_BYTES
    assert use(cache, range(1000)) == 0


@pytest.mark.parametrize("content", [NO_ITEMS, PARENT], ids=["leaves", "parents"])
def test_dead_versions_do_not_grow_the_cache(content: object) -> None:
    """Each version is used several times while it is current, and its block number is reused later."""
    cache = BlockCache(1024 * MIB)
    for seq in range(5000):
        use(cache, [seq % 1000] * 3, content, seq)
    assert cache.used_bytes == PROBATION_BYTES


def test_proven_blocks_that_a_writer_has_copied_are_evicted() -> None:
    writer = BlockWriter(Blocks().reader(cache_bytes=1024 * MIB), itertools.count(2).__next__)
    cache = writer.reader.cache
    use(cache, [*range(1, 1001), *range(1, 1001)])
    assert cache.used_bytes == 1000 * LARGE_BLOCK_SIZE
    allocator = SimpleNamespace(exchange=lambda count, freed: [5000])
    for blkno in range(1, 1001):
        writer.replace(Ref(blkno, 1), RawBlock(Magic.BLOOM), allocator)
    assert use(cache, [1000]) == 0, "older roots may still be in use"
    writer.settle()
    assert cache.used_bytes <= PROBATION_BYTES


def test_parents_stay_while_leaves_pass_through() -> None:
    """The 40 parents take a third of the cache.  With plain LRU, about a quarter of their lookups would miss."""
    cache = BlockCache(120 * LARGE_BLOCK_SIZE)
    misses = []
    for leaf in random.Random(1).choices(range(40_000), k=4000):
        misses.append(use(cache, [100_000 + leaf // 1000], PARENT))
        use(cache, [leaf])
    assert sum(misses[2000:]) < 10


def test_dead_parents_are_evicted_eventually() -> None:
    cache = BlockCache(100 * LARGE_BLOCK_SIZE)
    parents = range(1000, 1090)
    use(cache, parents, PARENT)
    use(cache, range(2000, 2100))
    use(cache, parents, PARENT)
    assert use(cache, [*range(95), *range(95)]) > 95, "the parents were preferred"
    use(cache, [*range(95)] * PARENT_WEIGHT)
    assert use(cache, range(95)) == 0


def test_a_lower_limit_frees_memory() -> None:
    cache = BlockCache(128 * MIB)
    use(cache, [*range(1000), *range(1000)])
    cache.limit = MIB
    cache.trim()
    assert cache.metrics() == {"metadata_blocks_bytes": MIB, "metadata_blocks_limit_bytes": MIB}


def test_a_discarded_cache_is_freed_without_the_garbage_collector() -> None:
    cache = BlockCache(MIB)
    block = RawBlock(Magic.BLOOM)
    use(cache, [1], block)
    remains = weakref.ref(block)
    gc.disable()
    try:
        del cache, block
        assert remains() is None
    finally:
        gc.enable()


STEPS = st.tuples(st.sampled_from(["leaf", "parent", "drop", "superseded"]), st.integers(1, 8), st.integers(1, 2))


@given(st.lists(STEPS, max_size=60))
def test_only_the_requested_version_is_returned_and_the_limit_holds(steps: list[tuple[str, int, int]]) -> None:
    cache = BlockCache(4 * LARGE_BLOCK_SIZE)
    refs = [Ref(blkno, seq) for blkno in range(1, 9) for seq in (1, 2)]
    for step, blkno, seq in steps:
        ref = Ref(blkno, seq)
        if step in ("leaf", "parent"):
            use(cache, [blkno], ref if step == "leaf" else Parent(1, (), [ref]), seq)
            assert cache.get(ref, Magic.BTREE) in (ref, Parent(1, (), [ref]))
            assert cache.get(ref, Magic.BLOOM) is None
        else:
            getattr(cache, step)(blkno)
        assert cache.used_bytes == sum(cache.peek(each) is not None for each in refs) * LARGE_BLOCK_SIZE <= cache.limit
