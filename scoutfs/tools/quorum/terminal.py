"""The full-screen display and the keyboard of `scoutfs quorum watch` and `scoutfs top`."""

import os
import select
import signal
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

lazy import rich.console
lazy import rich.live
lazy import rich.table
lazy import rich.text

from scoutfs.tools.quorum.report import Table
from scoutfs.tools.quorum.screen import Screen

_STYLES: Mapping[str, str] = frozendict(
    {
        "leader": "bold green",
        "candidate": "yellow",
        "starting": "yellow",
        "late": "yellow",
        "waiting": "yellow",
        "failed": "bold red",
        "unreadable": "red",
        "Problem": "red",
    }
)
_WITHOUT_SCREEN = ("dumb", "unknown", "")
"""Values of TERM for terminals without cursor movement."""
_KEYS_MAX = 100
_SIGNALLED = 128
"""The number that is added to a signal number to form an exit status, as shells do."""


def has_screen() -> bool:
    """Return True if standard output is a terminal that can move its cursor."""
    return sys.stdout.isatty() and os.environ.get("TERM", "dumb") not in _WITHOUT_SCREEN


@contextmanager
def full_screen() -> Iterator[Callable[[Screen], None]]:
    """Show screens on the terminal's alternate screen."""
    with rich.live.Live(screen=True, auto_refresh=False) as live:
        yield lambda screen: live.update(rich_text(screen), refresh=True)


@contextmanager
def keyboard() -> Iterator[Callable[[float], bool]]:
    """Read keys without echo, and yield a function that waits up to N seconds and returns True if `q` was pressed.

    If the process is in the background or standard input is not a terminal, the function just sleeps.  The terminal
    settings are restored on exit, even after SIGTERM.
    """
    fd = 0
    if not _may_read_keys(fd):
        with _exit_on_sigterm():
            yield sleep_only
        return
    before = termios.tcgetattr(fd)

    def q_pressed(seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while select.select([fd], [], [], max(0.0, deadline - time.monotonic()))[0]:
            pressed = os.read(fd, _KEYS_MAX)
            if b"q" in pressed.lower() or not pressed:
                return True
        return False

    with _exit_on_sigterm():
        try:
            tty.setcbreak(fd)
            yield q_pressed
        finally:
            termios.tcsetattr(fd, termios.TCSAFLUSH, before)


def _may_read_keys(fd: int) -> bool:
    """Return True if `fd` is this process's controlling terminal and the process is in the foreground."""
    try:
        return os.tcgetpgrp(fd) == os.getpgrp()
    except OSError:
        return False


def sleep_only(seconds: float) -> bool:
    """Sleep for `seconds` and return False.  This replaces the wait for the `q` key when there is no keyboard."""
    time.sleep(seconds)
    return False


@contextmanager
def _exit_on_sigterm() -> Iterator[None]:
    """Make SIGTERM, which timeout(1) sends, raise SystemExit, so that the terminal is restored first."""

    def end(number: int, frame: object) -> None:
        raise SystemExit(_SIGNALLED + number)

    before = signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def rich_text(screen: Screen) -> rich.console.Group:
    """Render a screen like `Screen.text`, but in color for a `rich` console."""
    shown_parts: list[rich.console.RenderableType] = [rich.text.Text(f"{screen.title}  (q ends)", style="bold")]
    for table in screen.parts:
        shown_parts.append(rich.text.Text())
        if not isinstance(table, Table):
            shown_parts += [rich.text.Text(line, style=_STYLES.get(line.partition(":")[0], "")) for line in table]
            continue
        shown = rich.table.Table(
            title=table.title or None,
            title_justify="left",
            title_style="bold",
            box=None,
            pad_edge=False,
            padding=(0, 1),
        )
        for index, (header, right) in enumerate(table.columns):
            # Only the last column holds long text, so it is the only one to wrap on a narrow terminal.
            is_text = index == len(table.columns) - 1
            shown.add_column(header, justify="right" if right else "left", no_wrap=not is_text, header_style="dim")
        for index, row in enumerate(table.rows):
            # Use Text objects so that data from a node or a device is not parsed as markup.
            shown.add_row(*map(rich.text.Text, row), style=_STYLES.get(table.style(index)))
        shown_parts.append(shown)
    return rich.console.Group(*shown_parts)
