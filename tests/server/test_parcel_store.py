"""The lock server's rules for parcels (spec 07 §14.3, §14.5), and the encoding of parcels."""

import itertools

import pytest

from scoutfs.files.store import inode_request
from scoutfs.format.block import FormatError
from scoutfs.format.btree_columns import NO_ITEMS, Leaf
from scoutfs.format.parcels import UNCHANGED, build_parcel, parse_parcel
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LockMessage
from scoutfs.server.locks.lock_server import AskToCommit, Grant, Invalidate, LockServer, Send
from scoutfs.server.locks.parcel_store import ParcelStore

A, B, C = 1, 2, 3
KEY = inode_request(1).start
NULL, READ, WRITE = LockMode.NULL, LockMode.READ, LockMode.WRITE
SEQ = 7
PARCEL = build_parcel(SEQ, NO_ITEMS)


def ask(server: LockServer, rid: int, mode: LockMode) -> list[Send]:
    return server.request(rid, 1, LockMessage(KEY, NULL, mode))


def parcels_in(sends: list[Send]) -> dict[int, bytes]:
    """Return the parcel of each grant, by rid."""
    return {send.rid: send.parcel for send in sends if isinstance(send, Grant)}


def after_a_parcel(mode: LockMode) -> LockServer:
    """Return a server on which B has got the lock in a mode, with a parcel from A."""
    server = LockServer(itertools.count(10).__next__, lambda seq: None, has_key=lambda: True)
    for rid in (A, B, C):
        server.greeted(rid, takes_parcels=True)
    ask(server, A, WRITE)
    [revoked] = ask(server, B, mode)
    assert revoked.allows_parcel
    assert parcels_in(server.invalidated(A, revoked.lock, PARCEL)) == {B: PARCEL}
    return server


def test_later_readers_get_the_parcel_until_its_commit() -> None:
    assert parcels_in(ask(after_a_parcel(READ), C, READ)) == {C: PARCEL}
    server = after_a_parcel(READ)
    server.committed(A, SEQ - 1)
    server.committed(B, SEQ)
    assert parcels_in(ask(server, C, READ)) == {C: PARCEL}
    server = after_a_parcel(READ)
    server.committed(A, SEQ)
    assert parcels_in(ask(server, C, READ)) == {C: b""}


def test_after_a_writer_the_next_grant_needs_its_commit_or_that_of_the_senders() -> None:
    server = after_a_parcel(WRITE)
    [revoked] = ask(server, C, READ)
    assert parcels_in(server.invalidated(B, revoked.lock)) == {C: b""}
    server = after_a_parcel(WRITE)
    ask(server, C, READ)
    assert server.leave(B) == [AskToCommit(A)]
    assert server.parcels.asked == {A: SEQ}
    assert parcels_in(server.committed(A, SEQ)) == {C: b""}
    assert not server.parcels.asked


def test_only_the_writer_can_declare_a_parcel_unchanged() -> None:
    store = ParcelStore(lambda: True)
    store.released(KEY, A, NULL, PARCEL)
    assert store.take(KEY, B, WRITE) == PARCEL
    store.released(KEY, C, NULL, UNCHANGED)
    assert store.take(KEY, C, READ) is None
    store.released(KEY, B, NULL, UNCHANGED)
    assert store.take(KEY, C, READ) == PARCEL


def test_a_parcel_for_readers_goes_to_no_other_writer() -> None:
    store = ParcelStore(lambda: True)
    store.released(KEY, A, READ, PARCEL)
    assert store.take(KEY, B, WRITE) is None
    assert store.take(KEY, A, WRITE) == b""


def test_a_node_without_the_extension_waits_for_the_commit() -> None:
    server = after_a_parcel(READ)
    server.greeted(4)
    assert ask(server, 4, READ) == [AskToCommit(A)]


def test_the_readers_of_a_lost_sender_lose_the_lock() -> None:
    server = after_a_parcel(READ)
    assert server.leave(A) == [Invalidate(B, LockMessage(KEY, READ, NULL))]
    assert server.has_doubtful_readers
    assert server.is_wanted(KEY, B)
    assert ask(server, C, READ) == []
    assert parcels_in(server.invalidated(B, LockMessage(KEY, READ, NULL))) == {C: b""}
    assert not server.has_doubtful_readers


@pytest.mark.parametrize("kept", [None, {KEY}])
def test_a_failed_replay_blocks_the_locks_of_its_parcels(kept: set[bytes] | None) -> None:
    server = after_a_parcel(READ)
    [revoked] = server.leave(A, kept)
    server.invalidated(B, revoked.lock)
    assert parcels_in(ask(server, C, READ)) == {}
    assert parcels_in(server.leave(A)) == {C: b""}


def test_the_encoding_of_a_parcel() -> None:
    items = Leaf([KEY], [5], [0], [b"ab"])
    encoded = bytes.fromhex("0700000000000000 01000000") + KEY + bytes.fromhex("00 0200 0000 0500000000000000") + b"ab"
    assert build_parcel(SEQ, items) == encoded
    assert parse_parcel(encoded) == items
    for wrong in (*(encoded[:size] for size in range(len(encoded))), encoded + b"\0"):
        with pytest.raises(FormatError):
            parse_parcel(wrong)
