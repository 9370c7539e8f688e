"""Responses of a client without locks, log trees and open inodes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.client.connection.answers import answer
from scoutfs.format.net import Command
from scoutfs.network.session import PeerRequest, SessionError
from tests.network import vectors


def test_no_locks_to_recover() -> None:
    """Spec 03 §13, V8 and V9."""
    assert answer(PeerRequest(Command.LOCK_RECOVER, 1, vectors.LOCK_RECOVER[32:])) == vectors.LOCK_RECOVER_RESPONSE[32:]


def test_nothing_to_sync() -> None:
    assert answer(PeerRequest(Command.SYNC_LOG_TREES, 3, b"")) == b""


def test_no_inodes_open() -> None:
    args = bytes.fromhex("01000000000000000700000000000000")
    assert answer(PeerRequest(Command.OPEN_INO_MAP, 1, args)) == args + bytes(128)


def test_no_grown_file_is_open() -> None:
    args = bytes.fromhex("01000000000000000700000000000000")
    assert answer(PeerRequest(Command.GROWTH, 1, args + b"\x01" + bytes(127 + 8))) == args + bytes(128)


@given(command=st.sampled_from(Command), payload=st.binary(max_size=1100))
def test_other_requests_close_the_connection(command: Command, payload: bytes) -> None:
    sizes = {Command.LOCK_RECOVER: 32, Command.SYNC_LOG_TREES: 0, Command.OPEN_INO_MAP: 16}
    request = PeerRequest(command, 1, payload)
    if sizes.get(command) == len(payload) or (command is Command.GROWTH and payload == bytes(144)):
        assert len(answer(request)) in (0, 8, 144)
    elif command is Command.USES and len(payload) in range(16, 265, 8):
        assert answer(request) == payload[:8] + bytes(4 * (len(payload) - 8))
    else:
        with pytest.raises(SessionError):
            answer(request)
