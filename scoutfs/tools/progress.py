"""A progress bar for commands that process many files.  It appears only on a terminal, and needs the `rich` package."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from scoutfs.host.sizes import size_text

Advance = Callable[[int, int], None]
"""A callback that takes the number of files and of bytes completed since its previous call."""


@contextmanager
def shown_progress(expected: Callable[[], int | None], *, wanted: bool = True) -> Iterator[Advance]:
    """Show a progress bar and yield the callback that advances it.  `expected` returns the total files, or None."""
    if not wanted or not sys.stderr.isatty():
        yield lambda count, size: None
        return
    try:
        from rich import console, progress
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
        # Keep the cursor visible: Ctrl-C during an ioctl kills the process before it could restore the cursor.
        terminal.show_cursor()
        task = bar.add_task("", total=expected(), size="")
        done = 0

        def advance(count: int, size: int) -> None:
            nonlocal done
            done += size
            bar.update(task, advance=count, size=size_text(done))

        yield advance
