"""Reads for which the event loop waits: they fill the cache, and a device that hangs does not stop the caller."""

from __future__ import annotations

import threading

import pytest
import trio

from scoutfs.client.volume import quick_reads
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.quick_reads import BACKOFF, QuickReads
from scoutfs.format.keys import Key
from scoutfs.metadata.blocks import NotCached, StaleBlockError
from tests.format.blocks import Given
from tests.metadata.building import Blocks

DEADLINE = 60.0


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quick_reads, "READ_TIMEOUT", DEADLINE)


def test_a_block_is_read_once_and_cached() -> None:
    device = Blocks()
    ref, reader = device.add_btree(0, [Given(Key(16, 1), b"value")]), device.reader()
    mutex = MetadataMutex(reader)
    with pytest.raises(NotCached), reader.only_cached():
        reader.btree_block(ref, 0)
    leaf = mutex.try_run(reader.btree_block, (ref, 0))
    assert list(leaf.values) == [b"value"]
    assert mutex.try_run(reader.btree_block, (ref, 0)) is reader.btree_block(ref, 0) is leaf
    assert device.reads == 1


def test_a_block_is_verified() -> None:
    device = Blocks()
    ref, reader = device.add_btree(0, [Given(Key(16, 1), b"value")]), device.reader()
    with pytest.raises(StaleBlockError):
        MetadataMutex(reader).try_run(reader.btree_block, (ref._replace(seq=ref.seq + 1), 0))


def test_a_hung_device_aborts_the_first_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    device, resumed = Blocks(), threading.Event()
    ref, reader, read = device.add_btree(0, [Given(Key(16, 1), b"value")]), device.reader(), device.read
    monkeypatch.setattr(quick_reads, "READ_TIMEOUT", 0.001)
    monkeypatch.setattr(device, "read", lambda *span: resumed.wait(DEADLINE) and read(*span))
    with pytest.raises(trio.WouldBlock):
        MetadataMutex(reader).try_run(reader.btree_block, (ref, 0))
    resumed.set()


def test_a_read_that_hangs_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    resumed, now, begun = threading.Event(), 0.0, list[bytes]()
    reads = QuickReads(lambda: now)

    def other() -> bytes:
        begun.append(b"other")
        return b"other"

    with monkeypatch.context() as patch:
        patch.setattr(quick_reads, "READ_TIMEOUT", 0.001)
        with pytest.raises(NotCached):
            reads.run(lambda: resumed.wait(DEADLINE) and b"slow", is_first=True)
    now = BACKOFF
    with pytest.raises(NotCached):
        reads.run(other, is_first=True)
    resumed.set()
    assert reads._in_flight.acquire(timeout=DEADLINE)
    reads._in_flight.release()
    now = BACKOFF / 2
    with pytest.raises(NotCached):
        reads.run(other, is_first=True)
    assert not begun, "no read begins while one hangs, or soon after a timeout"
    now = BACKOFF
    assert reads.run(other, is_first=True) == b"other", "the late result is not taken for another block"


def test_the_waits_of_an_operation_add_up() -> None:
    done = list[bytes]()
    reads = QuickReads(lambda: len(done) * 0.6 * DEADLINE)

    def read() -> bytes:
        done.append(b"block")
        return b"block"

    reads.run(read, is_first=True)
    reads.run(read, is_first=False)
    with pytest.raises(NotCached):
        reads.run(read, is_first=False)
    assert reads.run(read, is_first=True) == b"block"
