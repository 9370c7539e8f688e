"""Cache of ranges of packs, with which neighbouring small files share a request.

Clouds charge for each byte, so a window is larger than the read that causes it only if earlier reads promise more.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from scoutfs.archive.packs import Segment, whole_blocks
from scoutfs.archive.targets import UnreadableObject

WINDOW_MAX = 4 << 20
"""Bytes of the largest window."""

Download = Callable[[str, int, int], bytes]
"""Function that returns a range of an object, as far as that exists, from its name, first byte and end."""


@dataclass(eq=False)
class Window:
    """Range of an object."""

    name: str
    start: int
    end: int
    used: int = 0
    """Bytes that were read from it; each read counts as whole blocks, which covers the header of a file."""
    data: bytes | None = None
    """None until it has arrived, and after a failure; shorter than the range if the object ends within that."""
    arrived: threading.Event = field(default_factory=threading.Event)


class PackWindows:
    """Windows for one task that reads files in the order of their copies.  Threads may share it."""

    CAPACITY = 2 * WINDOW_MAX
    """Bytes of all windows, including those that are on their way."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows: list[Window] = []
        """The least recently used comes first."""

    def read(self, name: str, start: int, end: int, download: Download, *, keep: bool) -> bytes:
        """Return a range of an object, as far as it exists.  Raises as `download` does.

        keep: open a window for missing bytes; otherwise only these are downloaded
        """
        parts = []
        while start < end:
            window, is_new = self._window_for(name, start, end, keep)
            if window and is_new:
                self._fill(window, download, start, end)
            if window:
                window.arrived.wait()
            if window is None or window.data is None:
                parts.append(download(name, start, end))
                break
            parts.append(window.data[start - window.start : end - window.start])
            if len(window.data) < window.end - window.start:
                break
            start = window.end
        return b"".join(parts)

    def forget(self, prefix: str = "") -> None:
        """Drop the windows of the objects whose names begin with `prefix`."""
        with self._lock:
            self._windows = [it for it in self._windows if not it.name.startswith(prefix)]

    def _range_for(self, others: Sequence[Window], start: int, end: int) -> Segment:
        """Return the range of a new window that has the byte `start`; `others` are those of the same object."""
        # a window that was used in full is followed by a larger one, and one that was mostly skipped by a smaller one
        used = max((it.used for it in others if it.end <= start <= it.end + it.used), default=0)
        return start, max(end, start + min(2 * used, WINDOW_MAX))

    def _count(self, size: int) -> None:
        """Note a read of `size` bytes from a window."""

    def _window_for(self, name: str, start: int, end: int, keep: bool) -> tuple[Window | None, bool]:
        """Return the window that has the byte `start`, and True if the caller must fill it."""
        with self._lock:
            others = [it for it in self._windows if it.name == name]
            window = next((it for it in others if it.start <= start < it.end), None)
            is_new = window is None
            if window is None:
                if not keep:
                    return None, False
                window = Window(name, *self._range_for(others, start, end))
            covered = [it for it in others if window.start <= it.start and it.end <= window.end]
            self._windows = [*(it for it in self._windows if it not in covered), window]
            while sum(it.end - it.start for it in self._windows) > self.CAPACITY:
                del self._windows[0]
            size = whole_blocks(min(end, window.end) - start)
            window.used += size
            self._count(size)
            return window, is_new

    def _fill(self, window: Window, download: Download, start: int, end: int) -> None:
        try:
            window.data = download(window.name, window.start, window.end)
        except UnreadableObject:
            # a bad sector under one file must not keep its neighbours from being read
            if (window.start, window.end) == (start, end):
                raise
        finally:
            if window.data is None:
                with self._lock, suppress(ValueError):
                    self._windows.remove(window)
            window.arrived.set()


class SharedWindows(PackWindows):
    """Windows for the recalls of a mount, which come in any order.

    The first read from an object fetches only its own bytes, and each further miss a window that is much larger.  Reads
    that are scattered over more than the cache holds would fetch each window again and again.  So large windows are
    paid for with a credit that reads earn: downloads exceed three times the bytes read by at most `CAPACITY`.
    """

    CAPACITY = 10 * WINDOW_MAX
    GROWTH = 8

    def __init__(self) -> None:
        super().__init__()
        self._credit = self.CAPACITY

    def _range_for(self, others: Sequence[Window], start: int, end: int) -> Segment:
        if not others:
            return start, end
        wanted = self.GROWTH * max(end - start, *(it.end - it.start for it in others))
        size = min(1 << (wanted - 1).bit_length(), WINDOW_MAX)
        if size > self._credit:
            return start, end
        self._credit -= size
        first = start - start % size  # aligned windows leave no gaps between them
        return first, first + size

    def _count(self, size: int) -> None:
        self._credit = min(self._credit + 2 * size, self.CAPACITY)
