"""Regular steps of the generation, by which a snapshot of one device soon stops matching the other (spec 07 §2.1)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.server.trees.group_commit import GroupCommit, OpenTransactions, QueuedChange
from scoutfs.server.trees.volume import ServerVolume

STEP_INTERVAL = 2.0
"""Seconds between two steps while files change."""


async def advance_generation(volume: GroupCommit, test_storage: Callable[[], Awaitable[None]]) -> None:
    """Make a step after each interval in which files have changed or a step has failed, until cancelled.

    test_storage: writes to both devices; raises ScoutfsError
    """
    while True:
        await trio.sleep(STEP_INTERVAL)
        if volume.owes_step:
            with suppress(ScoutfsError):  # the next interval tries again
                # A data device that hangs must block this task, and not the commits of all nodes.
                await test_storage()
                await volume.change(ServerVolume.request_step)


def step_now(transactions: OpenTransactions) -> None:
    """Make a step before the server begins to serve.  Blocks; raises VolumeLost.

    A failed commit does not keep the server from starting: `advance_generation` tries again.
    """
    transactions.run([QueuedChange(ServerVolume.request_step)])
