"""The progress bar of all commands, on standard error."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO, cast

lazy from rich import console, progress

from scoutfs.host.sizes import size_text

Show = Callable[[str, int, int | None], None]
"""A callback that takes the text beside the bar, the work done, and the total work or None."""

Advance = Callable[[int, int], None]
"""A callback that takes the number of files and of bytes completed since its previous call."""


@contextmanager
def progress_bar(*, is_shown: bool) -> Iterator[Show]:
    """Draw a bar until the block ends, even if standard error is no terminal, and yield the callback that moves it."""
    if not is_shown:
        yield lambda text, done, total: None
        return
    columns = (
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(),
        progress.TaskProgressColumn(),
        progress.TimeElapsedColumn(),
    )
    stream = cast(TextIO, _Terminal(sys.stderr))
    terminal = console.Console(file=stream, force_terminal=True, force_interactive=True, soft_wrap=True)
    with progress.Progress(*columns, console=terminal, transient=True, redirect_stdout=False) as bar:
        # Keep the cursor visible: Ctrl-C during an ioctl kills the process before it could restore the cursor.
        terminal.show_cursor()
        task = bar.add_task("", total=None)
        yield lambda text, done, total: bar.update(task, description=text, completed=done, total=total)


@contextmanager
def shown_progress(expected: Callable[[], int | None], *, wanted: bool = True) -> Iterator[Advance]:
    """Count files and bytes on a terminal, and yield the callback for that.  `expected` returns the files, or None."""
    is_shown = wanted and sys.stderr.isatty()
    files = size = 0
    with progress_bar(is_shown=is_shown) as show:
        total = expected() if is_shown else None

        def advance(more_files: int, more_bytes: int) -> None:
            nonlocal files, size
            files += more_files
            size += more_bytes
            show(f"{files} files, {size_text(size)}", files, total)

        advance(0, 0)
        yield advance


class _Terminal:
    """A stream that ignores errors: the loss of the terminal must not end a repair before it has written its report."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        with suppress(OSError):
            self._stream.write(text)
            self._stream.flush()
        return len(text)

    def flush(self) -> None:
        """Do nothing, because `write` has flushed."""
