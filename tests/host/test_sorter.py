"""Tests of sorting in limited memory."""

from __future__ import annotations

import random

from scoutfs.host.sorter import Sorter


def test_records_are_sorted_with_little_memory():
    rng = random.Random(1)
    records = [rng.randbytes(rng.randrange(1, 20)) for _ in range(5000)]
    sorter = Sorter(memory_max=20_000)
    for record in records:
        sorter.add(record)
    one, other = iter(sorter), iter(sorter)
    assert [next(one) for _ in range(100)] == sorted(records)[:100]
    assert list(other) == sorted(records)
    assert sorter.count == 5000
    sorter.close()
    assert list(sorter) == []
