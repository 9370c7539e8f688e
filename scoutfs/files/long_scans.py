"""Scans of an inode's extents or attributes inside an operation, in steps (docs/internals/design.md#long-requests).

An operation cannot wait, and a file can have millions of items.  So a scan saves its progress after each step and ends
the attempt.  The node lets other requests run, and then repeats the operation, whose scan continues where it stopped.
The inode can change between two steps.
"""

import errno
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from scoutfs.errors import ScoutfsError

ROWS_AT_ONCE = 64
"""Number of attributes or links in one step.  An attribute can fill a whole B-tree block."""

Progress = dict[str, Any]
"""State of the scans of one request, by their names.  It is empty at the first attempt."""


class ScanPaused(ScoutfsError):
    """Signal that the caller must let other requests run, and then retry with the same `Progress` (EAGAIN)."""

    keeps_locks = False
    """True if the caller must hold on to the operation's cluster locks until the next step."""

    def __init__(self) -> None:
        super().__init__("the scan is not finished", errno.EAGAIN)


def scan[Row, Total](
    progress: Progress,
    name: str,
    read: Callable[[Row | None], Iterator[Row]],
    step: int,
    add: Callable[[Total, Row], Total],
    total: Total,
) -> Total:
    """Add up to `step` further rows to `total`.  Return the result if they were the last, otherwise raise ScanPaused.

    read: yields the rows from the position of the given row on, or all of them for None
    """
    first, total = progress.get(name, (None, total))
    rows = read(first)
    for row in islice(rows, step):
        total = add(total, row)
    following = next(rows, None)
    if following is None:
        return total
    progress[name] = following, total
    raise ScanPaused
