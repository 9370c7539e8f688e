"""Cached properties."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from scoutfs.metadata.snapshot import Snapshot


def test_snapshot_that_waits_for_a_block_does_not_block_another_one() -> None:
    """The first one stands for a worker thread without a lease, and the second one for the event loop."""
    is_reading, may_continue = threading.Event(), threading.Event()

    def read(*arguments: Any) -> tuple[()]:
        if not is_reading.is_set():
            is_reading.set()
            may_continue.wait(60)
        return ()

    with mock.patch("scoutfs.metadata.snapshot.read_log_trees", read):
        first, second = (Snapshot(mock.Mock(), mock.Mock()) for _ in range(2))
        with ThreadPoolExecutor(2) as pool:
            try:
                pool.submit(lambda: first.log_trees)
                assert is_reading.wait(30)
                assert pool.submit(lambda: second.log_trees).result(10) == ()
            finally:
                may_continue.set()
