"""Periodic advances of the generation, so that a snapshot of one device soon stops matching the other.

Each advance is called a *step* (spec 07 §2.1).
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.metadata.shared_trees.group_commit import GroupCommit, OpenTransactions, QueuedChange
from scoutfs.metadata.shared_trees.volume import ServerVolume

STEP_INTERVAL = 2.0
"""Seconds between generation steps while files are changing."""


async def advance_generation(volume: GroupCommit, test_storage: Callable[[], Awaitable[None]]) -> None:
    """Periodically advance the generation if files have changed or the last attempt failed.  Runs until cancelled.

    test_storage: writes to both devices; raises ScoutfsError on failure
    """
    while True:
        await trio.sleep(STEP_INTERVAL)
        if volume.owes_step:
            with suppress(ScoutfsError):  # retried in the next interval
                # Test first, so that a hung data device blocks only this task and not every node's commits.
                await test_storage()
                await volume.change(ServerVolume.request_step)


def step_now(transactions: OpenTransactions) -> None:
    """Advance the generation before the server starts serving (blocking).  Raises VolumeLost.

    A failed commit does not prevent startup, because `advance_generation` retries it.
    """
    transactions.run([QueuedChange(ServerVolume.request_step)])
