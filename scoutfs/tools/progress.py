"""Progress bar of a command for many files, on terminals and only if `rich` is installed."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

Advance = Callable[[int, int], None]
"""Callback with the numbers of additional files and bytes that are done."""


@contextmanager
def shown_progress(expected: Callable[[], int | None], *, wanted: bool = True) -> Iterator[Advance]:
    """Show the progress; yields the callback that advances it.  `expected` returns the number of files, if known."""
    if not wanted or not sys.stderr.isatty():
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
    terminal = console.Console(stderr=True, soft_wrap=True)
    with progress.Progress(*columns, console=terminal, transient=True, redirect_stdout=False) as bar:
        # Ctrl-C during an ioctl ends the process at once
        terminal.show_cursor()
        task = bar.add_task("", total=expected(), size="")
        done = 0

        def advance(count: int, size: int) -> None:
            nonlocal done
            done += size
            bar.update(task, advance=count, size=filesize.decimal(done))

        yield advance
