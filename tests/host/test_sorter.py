"""Tests of sorting in limited memory."""

import errno
import os
import random
import resource
import tempfile
import tracemalloc
from contextlib import closing

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.host import sorter as sorter_module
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


def open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.parametrize(("count", "levels"), [(3, 1), (4, 2), (15, 2), (16, 3), (255, 4), (300, 5)])
def test_each_level_of_runs_takes_one_descriptor(monkeypatch, count, levels):
    monkeypatch.setattr(sorter_module, "FAN_IN", 4)
    rng = random.Random(count)
    records = [rng.randbytes(rng.randrange(3)) for _ in range(count)]
    before = open_descriptors()
    with closing(Sorter(memory_max=0)) as sorter:  # Each record is a run.
        for record in records:
            sorter.add(record)
        assert open_descriptors() <= before + levels
        assert list(sorter) == sorted(records)
    assert open_descriptors() <= before


def test_memory_does_not_grow_with_the_number_of_runs(monkeypatch):
    monkeypatch.setattr(sorter_module, "FAN_IN", 8)
    rng = random.Random(1)
    tempfile.gettempdir()
    tracemalloc.start()
    try:
        with closing(Sorter(memory_max=100_000)) as sorter:
            for _ in range(6000):
                sorter.add(rng.randbytes(1000))
            assert sum(1 for _ in sorter) == 6000
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 500_000


def test_a_lack_of_descriptors_is_not_reported_as_a_lack_of_space(monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", None)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with pytest.raises(ScoutfsError, match=r"Too many open files.*ulimit -n") as caught:  # noqa: PT012
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            Sorter(memory_max=0).add(b"record")
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert caught.value.errno == errno.EMFILE


def test_a_full_directory_is_reported_and_the_sorter_can_be_closed(monkeypatch):
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: open("/dev/full", "r+b"))  # noqa: SIM115
    with closing(Sorter(memory_max=0)) as sorter, pytest.raises(ScoutfsError, match=r"No space left.*more space"):
        sorter.add(b"record")
