"""Eviction of the inodes that a fence has retired."""

from types import SimpleNamespace
from unittest import mock

import trio

from scoutfs.mount.session.retirement import EVICT_DELAY, evict_retired


async def test_each_close_evicts_even_after_the_counts_have_reached_zero(nursery, autojump_clock):
    operations, own_calls = SimpleNamespace(retired={5}), mock.AsyncMock()
    nursery.start_soon(evict_retired, operations, own_calls)
    await trio.sleep(2 * EVICT_DELAY)
    assert own_calls.drop_unused.await_count == 1
    operations.retired.clear()  # the FORGET was for the successor
    operations.retired_closed.set()
    await trio.sleep(2 * EVICT_DELAY)
    assert own_calls.drop_unused.await_count == 2
