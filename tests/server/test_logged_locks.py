"""The locks of a damaged intent log (spec 07 §13.6), compared with those of the records that were written."""

import itertools
import random

import pytest

from scoutfs.format.btree_columns import Leaf
from scoutfs.format.intent_log import Record, parse_log
from scoutfs.format.keys import Key, Zone
from scoutfs.locks import logged
from scoutfs.locks.logged import RecentLocks, logged_locks
from tests.format.test_intent_log import AREA, LARGE, PAGE, pages_of


def record_of(*keys: Key) -> Record:
    count = len(keys)
    return Record(Leaf([key.sort_bytes for key in keys], [1] * count, [0] * count, [b""] * count), [], [], [], 0)


def locks_without(pages: list[bytes], *damaged: int) -> frozenset[bytes] | None:
    return logged_locks(parse_log(AREA, [bytes(PAGE) if at in damaged else page for at, page in enumerate(pages)]))


def test_the_locks_are_exact_or_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logged, "NAMES_MAX", 4)
    rng = random.Random(1)
    for _ in range(10):
        groups = [rng.sample(range(12), rng.randint(1, 3)) for _ in range(8)]
        records = [record_of(*(Key(Zone.FS, group * 1024 + 700, 4) for group in each)) for each in groups]
        pages = pages_of(*itertools.starmap(RecentLocks().add, enumerate(records)))
        expected = {Key(Zone.FS, group * 1024).sort_bytes for each in groups for group in each}
        for first, end in itertools.combinations_with_replacement(range(8), 2):
            is_known = len(set().union(*groups[first:end])) <= 4
            assert locks_without(pages, *range(first, end)) == (expected if is_known else None)


def test_only_exclusive_locks_count() -> None:
    record = record_of(*(Key(zone, 5, 4) for zone in (Zone.INODE_INDEX, Zone.ORPHAN, Zone.QUOTA, Zone.XATTR_TOTL)))
    assert locks_without(pages_of(record)) == {Key(Zone.QUOTA).sort_bytes}


def test_a_record_of_version_0_3_says_nothing_about_its_predecessors() -> None:
    assert locks_without(pages_of(record_of(Key(Zone.FS)), record_of(Key(Zone.FS))), 0) is None


def test_the_locks_of_an_incomplete_last_record_are_unknown() -> None:
    assert locks_without(pages_of(record_of(Key(Zone.FS)), LARGE), 2) is None
