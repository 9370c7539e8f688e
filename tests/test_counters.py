"""Counters: names of a real mount, and thread safety."""

import re
import threading
from pathlib import Path

import pytest

from scoutfs.counters import COUNTER_NAMES, Counters

ROOT = Path(__file__).parents[1]
CAPTURE = Path(__file__).parent / "data/kernel/sysfs/sysfs-mount0-leader.txt"

COUNTING = re.compile(
    r"""
      (?: counters\.add | counters\.merge | self\._count | out\.count ) \( [^)]*
    | (?: events | counted ) \[ "\w+" \] \s \+?=
    """,
    re.VERBOSE,
)
"""The calls and assignments that count.  The text is searched, because `ast` cannot parse the Cython modules."""


def test_the_names_match_a_real_mount() -> None:
    seen = re.findall(r"^== .*/counters/(\w+)$", CAPTURE.read_text(), re.MULTILINE)
    assert len(seen) == 202
    assert set(COUNTER_NAMES) <= set(seen)


def test_the_listed_counters_are_those_that_the_code_counts() -> None:
    paths = [path for top in ("scoutfs", "mount") for kind in ("*.py", "*.pyx") for path in (ROOT / top).rglob(kind)]
    statements = [statement for path in paths for statement in COUNTING.findall(path.read_text())]
    # A name that is built in an f-string is found with its braces, and so fails the test.
    counted = {name for statement in statements for name in re.findall(r'"([^"]*)"', statement)}
    assert sorted(counted) == sorted(COUNTER_NAMES)


def test_counters_start_at_zero_and_add() -> None:
    counters = Counters()
    assert counters.snapshot() == dict.fromkeys(COUNTER_NAMES, 0)
    counters.add("quorum_elected")
    counters.add("net_send_bytes", 4096)
    counters.merge({"net_send_bytes": 1, "statfs": 3})
    changed = {name: value for name, value in counters.snapshot().items() if value}
    assert changed == {"quorum_elected": 1, "net_send_bytes": 4097, "statfs": 3}


def test_an_unknown_name_is_an_error_and_changes_nothing() -> None:
    counters = Counters()
    with pytest.raises(KeyError):
        counters.add("quorum_erected")
    with pytest.raises(KeyError):
        counters.merge({"statfs": 1, "quorum_erected": 1})
    assert counters.snapshot() == dict.fromkeys(COUNTER_NAMES, 0)


def test_threads_lose_no_counts() -> None:
    counters = Counters()

    def count() -> None:
        for _ in range(5000):
            counters.add("statfs")

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=30)
    assert counters.snapshot()["statfs"] == 20000
