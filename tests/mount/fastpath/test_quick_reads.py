"""Reads for which the event loop waits: they fill the cache, and a device that hangs does not stop the caller."""

from __future__ import annotations

import threading

import pytest

from scoutfs.format.keys import Key
from scoutfs.metadata.blocks import NotCached, StaleBlockError
from scoutfs.mount.fastpath import quick_reads
from scoutfs.mount.fastpath.quick_reads import BACKOFF, QuickReads
from tests.format.blocks import Given
from tests.metadata.building import Blocks

DEADLINE = 60.0


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quick_reads, "READ_TIMEOUT", DEADLINE)


def test_a_block_is_read_once_and_cached() -> None:
    device = Blocks()
    ref, reader = device.add_btree(0, [Given(Key(16, 1), b"value")]), device.reader()
    reads = QuickReads(reader)
    leaf = reads.btree_block(ref, 0)
    assert list(leaf.values) == [b"value"]
    assert reads.btree_block(ref, 0) is reader.btree_block(ref, 0) is leaf
    assert device.reads == 1
    assert reader.used_bytes


def test_a_block_is_verified() -> None:
    device = Blocks()
    ref, reads = device.add_btree(0, [Given(Key(16, 1), b"value")]), QuickReads(device.reader())
    with pytest.raises(StaleBlockError):
        reads.btree_block(ref._replace(seq=ref.seq + 1), 0)
    assert list(reads.btree_block(ref, 0).values) == [b"value"]


def test_a_read_that_hangs_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    device, resumed, now = Blocks(), threading.Event(), 0.0
    slow, other = (device.add_btree(0, [Given(Key(16, 1), value)]) for value in (b"slow", b"other"))
    reads, read = QuickReads(device.reader(), lambda: now), device.read
    with monkeypatch.context() as patch:
        patch.setattr(quick_reads, "READ_TIMEOUT", 0.001)
        monkeypatch.setattr(device, "read", lambda *span: resumed.wait(DEADLINE) and read(*span))
        with pytest.raises(NotCached):
            reads.btree_block(slow, 0)
    now = BACKOFF
    with pytest.raises(NotCached):
        reads.btree_block(other, 0)
    resumed.set()
    assert reads._in_flight.acquire(timeout=DEADLINE)
    reads._in_flight.release()
    now = BACKOFF / 2
    with pytest.raises(NotCached):
        reads.btree_block(other, 0)
    assert device.reads == 1, "no read begins while one hangs, or soon after a timeout"
    now = BACKOFF
    assert list(reads.btree_block(other, 0).values) == [b"other"], "the late result is not taken for another block"


def test_the_waits_of_a_request_add_up() -> None:
    device = Blocks()
    refs = [device.add_btree(0, [Given(Key(16, 1), b"value")]) for _ in range(3)]
    reads = QuickReads(device.reader(), lambda: device.reads * 0.6 * DEADLINE)
    for ref in refs[:2]:
        reads.btree_block(ref, 0)
    with pytest.raises(NotCached):
        reads.btree_block(refs[2], 0)
    reads.waited = 0.0
    assert reads.btree_block(refs[2], 0).keys
