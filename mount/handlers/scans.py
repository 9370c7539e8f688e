"""Scans of an inode's attributes or links, which can be millions.  Other requests run between the steps of a scan.

As in a directory listing, what is added or removed meanwhile may or may not be seen.
"""

from collections.abc import Awaitable, Callable, Iterator
from itertools import islice
from typing import Any

from scoutfs.files.items import Items
from scoutfs.files.long_scans import ROWS_AT_ONCE, Progress, ScanPaused
from scoutfs.files.namespace.links import Link, links
from scoutfs.files.xattr.reading import XattrName, list_xattrs
from scoutfs.host.event_loop import next_turn

Ask = Callable[..., Awaitable[Any]]
"""Function that runs a query with its arguments under the lock of the inode."""


async def ask_in_steps(ask: Ask, *arguments: Any) -> Any:
    """Repeat a query that may raise ScanPaused until it finishes.  It gets its `Progress` as the last argument."""
    progress: Progress = {}
    while True:
        try:
            return await ask(*arguments, progress)
        except ScanPaused:
            await next_turn()


async def scan_xattrs(ask: Ask, ino: int, take: Callable[[XattrName], bool], start: tuple[int, int] = (0, 0)) -> None:
    """Call `take` with each attribute from the position (hash, id) on, until it returns False."""
    while (rest := _taken(await ask(_step, list_xattrs, ino, start), take)) is not None:
        start = rest
        await next_turn()


def take_xattrs(try_ask: Callable[..., Any], ino: int, take: Callable[[XattrName], bool]) -> tuple[int, int] | None:
    """Do the first step of `scan_xattrs`, or raise Wait; return the position of the next step, if there is one."""
    return _taken(try_ask(_step, list_xattrs, ino, (0, 0)), take)


def _taken(found: list[XattrName], take: Callable[[XattrName], bool]) -> tuple[int, int] | None:
    if not all(map(take, found[:ROWS_AT_ONCE])) or len(found) <= ROWS_AT_ONCE:
        return None
    return found[-1].hash, found[-1].id


async def find_links(ask: Ask, ino: int, is_wanted: Callable[[bytes], object]) -> list[Link]:
    """Return the links of an inode whose names `is_wanted` accepts."""
    wanted: list[Link] = []
    start = (0, 0)
    while True:
        found: list[Link] = await ask(_step, links, ino, start)
        wanted += [link for link in found[:ROWS_AT_ONCE] if is_wanted(link.name)]
        if len(found) <= ROWS_AT_ONCE:
            return wanted
        start = found[-1].dir_ino, found[-1].pos
        await next_turn()


def _step[Row](items: Items, rows: Callable[..., Iterator[Row]], ino: int, start: tuple[int, int]) -> list[Row]:
    """Return the rows of one step, and the first of the next one."""
    return list(islice(rows(items, ino, *start), ROWS_AT_ONCE + 1))
