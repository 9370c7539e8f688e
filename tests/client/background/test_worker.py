"""Retries of failing background tasks."""

import pytest
import trio
from trio.testing import MockClock

from scoutfs.client.background.worker import Background
from scoutfs.client.volume.inodes import DroppedInodes
from scoutfs.counters import Counters
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.logs import LogMergeRequest
from scoutfs.format.net import Command
from scoutfs.format.srch import SrchCompact, SrchCompactFlag
from tests.server.fakes import RecordedLog, memory_volume
from tests.server.world import run_here

DAMAGED = {"blkno": 99, "seq": 1}
"""Reference to an empty block."""


def part_of_merge() -> bytes:
    """Return a request to merge unreadable log trees into an unreadable tree."""
    request = LogMergeRequest.parse(bytes(LogMergeRequest.sizeof()))
    for root in (request.root, request.logs_root):
        root.ref, root.height = DAMAGED, 1
    return LogMergeRequest.build(request)


def compaction() -> bytes:
    """Return a request to compact an unreadable search file."""
    work = SrchCompact.parse(bytes(SrchCompact.sizeof()))
    work.id, work.nr, work.flags = 1, 1, int(SrchCompactFlag.LOG)
    work["in"][0].sfl.update({"ref": DAMAGED, "blocks": 1, "entries": 1, "height": 1})
    return SrchCompact.build(work)


class Mount:
    """Stub of a mount for `Background`; its server sends the same request each time, `tries` times."""

    abandoned = False

    def __init__(self, get: Command, request: bytes) -> None:
        self.volume = memory_volume()
        assert self.volume.meta.size > DAMAGED["blkno"] * LARGE_BLOCK_SIZE
        self.client = self.kernel = self
        self.counters = Counters()
        self.dropped_inodes = DroppedInodes()
        self.tries = 0
        self.answers: list[bytes] = []
        self._get, self._request = get, request

    async def close_idle_versions(self) -> None:
        """Do nothing: no file is overwritten."""

    async def ask(self, command: Command, payload: bytes = b"") -> bytes:
        if payload:
            self.answers.append(payload)
            return b""
        if command is not self._get:
            await trio.sleep_forever()
        self.tries += 1
        assert self.tries < 1000, "it never pauses"
        return self._request

    async def wait_usable(self) -> None:
        await trio.lowlevel.checkpoint()

    async def idle(self) -> None:
        await trio.sleep_forever()

    forget_committed = roots = prune_unlinked = idle


@pytest.fixture(autouse=True)
def _without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.client.background.worker.run_in_thread", run_here)


@pytest.mark.parametrize(
    ("get", "work", "what"),
    [
        (Command.GET_LOG_MERGE, part_of_merge(), "merging log trees"),
        (Command.SRCH_GET_COMPACT, compaction(), "compacting search files"),
    ],
)
async def test_failed_work_is_retried_after_a_delay(
    get: Command, work: bytes, what: str, autojump_clock: MockClock
) -> None:
    log = RecordedLog()
    mount = Mount(get, work)
    with trio.move_on_after(600):
        await Background(mount, log).run()
    assert 10 < mount.tries < 200
    assert len(mount.answers) == mount.tries, "the server has to know, for another mount may be able to do it"
    assert len(log.errors) == 1
    assert mount.counters.snapshot()["srch_compact_error"] == (mount.tries if get is Command.SRCH_GET_COMPACT else 0)
    assert log.errors[0].startswith(f"{what} failed: /dev/meta: ")
