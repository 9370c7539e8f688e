"""The pace of the scans for threads that a waiting request blocks, and waits with `norecall`."""

from collections.abc import Callable
from unittest import mock

import pytest
import trio

from scoutfs.files.errors import OfflineError
from scoutfs.mount.handlers import staging
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits


async def test_a_stalled_scan_does_not_postpone_the_next_one(autojump_clock: object, monkeypatch: pytest.MonkeyPatch):
    async def on_a_busy_host(scan: Callable[[], object]) -> object:
        await trio.sleep(2)
        return scan()

    sleeps = mock.Mock(return_value=set())
    monkeypatch.setattr(staging, "sleeps", sleeps)
    monkeypatch.setattr(staging, "in_own_thread", on_a_busy_host)
    monkeypatch.setattr(staging.StagingWaits, "_give_way", mock.AsyncMock())
    waits = staging.StagingWaits(mock.MagicMock(), mock.Mock(), mock.Mock(), mock.Mock(), lambda: True)
    waits.watched[7] = mock.Mock()
    waits.waiters.add(OfflineError(7, 0, 0), Waits.WRITE, KernelLocks(1, inode=True), None)
    with trio.move_on_after(30):
        await waits.run()
    assert sleeps.call_count > 1


async def test_a_write_back_waits_even_with_norecall(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(staging.StagingWaits, "_watch", mock.AsyncMock())
    monkeypatch.setattr(staging.StagingWaits, "_wait", mock.AsyncMock())
    waits = staging.StagingWaits(mock.MagicMock(), mock.MagicMock(), mock.Mock(), mock.Mock(), lambda: False)
    attempt = mock.AsyncMock(side_effect=[OfflineError(7, 0, 0), 4096])
    assert await waits.once_staged(Waits.WRITE, KernelLocks(pages=(0, 4096)), attempt) == 4096
