"""Numbers for monitoring: request latencies, and the contents of `.scoutfs/metrics`."""

import errno
import json
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from scoutfs.mount.control.metrics import ANSWER_TIMEOUT, NodeMetrics
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.fuse.free_space import SpaceNow
from scoutfs.mount.session.dispatch import RequestErrors
from tests.mount.requests import refused
from tests.mount.session.test_dispatch import CALLER, make

SPACE = SpaceNow(1, 2, 3, 4, 5, 3)


async def test_answers_and_errors_are_counted() -> None:
    _, operations = make()
    await operations.getattr(1, CALLER)
    await refused(errno.EINVAL, operations.readlink(FIRST_INO, CALLER))
    kinds = operations.latencies()["kinds"]
    assert {name: sum(seen["counts"]) for name, seen in kinds.items()} == {"getattr": 1, "readlink": 1}


class Inflight:
    def blocked(self, now: float) -> list[float]:
        return [7.0, 0.1]


def requests() -> Any:
    errors = RequestErrors(lambda *line: None)
    errors.unexpected("read(1)", ValueError())
    return SimpleNamespace(errors=errors, inflight=Inflight(), latencies=lambda: {"kinds": {}})


async def test_a_mount_without_writing(autojump_clock: trio.testing.MockClock) -> None:
    async def statfs() -> SpaceNow:
        return SPACE

    metrics = NodeMetrics(
        statfs, requests(), lambda: {"quorum_elected": 2, "statfs": 0}, trio.lowlevel.checkpoint, dict
    )
    await metrics.refresh()
    found = json.loads(metrics.text())
    assert found["space"]["free_data_blocks"] == 3
    assert found["blocked_requests"] == {"count": 2, "longest_secs": 7.0}
    assert found["errors"] == {"damage": 0, "internal": 1}
    assert found["counters"] == {"quorum_elected": 2}
    assert "commits" not in found


async def test_a_device_that_hangs_does_not_block_the_reader(autojump_clock: trio.testing.MockClock) -> None:
    async def statfs() -> SpaceNow:
        await trio.sleep_forever()
        return SPACE

    metrics = NodeMetrics(statfs, requests(), dict, trio.lowlevel.checkpoint, dict)
    begun = trio.current_time()
    await metrics.refresh()
    assert trio.current_time() - begun == pytest.approx(ANSWER_TIMEOUT)
    assert json.loads(metrics.text())["space"] is None


async def test_space_that_could_not_be_counted_is_not_published_as_full():
    async def statfs() -> SpaceNow:
        return SpaceNow(0, 2, 0, 4, 5, 0, is_counted=False)

    metrics = NodeMetrics(statfs, requests(), dict, trio.lowlevel.checkpoint, dict)
    await metrics.refresh()
    assert json.loads(metrics.text())["space"] is None
