"""Progress bar of a copy, on terminals and only if `rich` is installed."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem

Advance = Callable[[int, int], None]
"""Callback with the numbers of additional files and bytes that are done."""


@contextmanager
def shown_progress(files: Filesystem, sources: Sequence[bytes]) -> Iterator[Advance]:
    """Show the progress of a copy of `sources`; yields the callback that advances it."""
    if not sys.stderr.isatty():
        yield lambda count, size: None
        return
    try:
        from rich import console, filesize, progress
    except ImportError:
        yield lambda count, size: None
        return
    columns = (
        progress.TextColumn("{task.completed} files"),
        progress.BarColumn(),
        progress.TextColumn("{task.fields[size]}"),
        progress.TimeElapsedColumn(),
    )
    with progress.Progress(*columns, console=console.Console(stderr=True), transient=True) as bar:
        task = bar.add_task("", total=_expected(files, sources), size="")
        done = 0

        def advance(count: int, size: int) -> None:
            nonlocal done
            done += size
            bar.update(task, advance=count, size=filesize.decimal(done))

        yield advance


def _expected(files: Filesystem, sources: Sequence[bytes]) -> int | None:
    """Return the number of files on the volume if all are copied, else None."""
    if any(source.strip(b"/.") for source in sources):
        return None
    try:
        return files.statfs().inode_count
    except ScoutfsError:
        return None
