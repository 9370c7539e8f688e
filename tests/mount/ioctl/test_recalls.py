"""The names of waiting programs, with a stalled /proc."""

from unittest import mock

import pytest
import trio

from scoutfs.files.errors import OfflineError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.mount.handlers.staging_waiters import DataWaiters, KernelLocks, Waits
from scoutfs.mount.ioctl import recalls


async def test_a_recall_needs_no_name(autojump_clock: object, monkeypatch: pytest.MonkeyPatch):
    async def server(extension: GreetingFlag, command: Command, payload: bytes) -> bytes | None:
        received.add((command, payload))
        return payload

    received = set[tuple[Command, bytes]]()
    monkeypatch.setattr(recalls, "offload", lambda *arguments, tier: trio.sleep_forever())
    relay = recalls.RecallRelay(DataWaiters(), mock.Mock(ask_if_shared=server), list, print)
    relay.waiters.add(OfflineError(7, 0, 0), Waits.READ, KernelLocks(1))
    with trio.move_on_after(1):
        await relay.run(mock.Mock())
    assert received == {(Command.POST_NAMED_RECALLS, b"\7" + bytes(39))}
