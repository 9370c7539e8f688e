"""Read-ahead cache for packs, which lets adjacent small files share one request.  A cached range is a *window*.

Cloud providers charge per byte, so the cache reads ahead only if earlier reads suggest that the data will be used.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from scoutfs.archive.targets.packs import Segment, whole_blocks
from scoutfs.archive.targets.targets import UnreadableObject

WINDOW_MAX = 4 << 20
"""Maximum size of a window in bytes."""

Download = Callable[[str, int, int], bytes]
"""Function (object name, start, end) that fetches a byte range.  The result is short if the object ends earlier."""


@dataclass(eq=False)
class Window:
    """Cached byte range of an object."""

    name: str
    start: int
    end: int
    used: int = 0
    """Bytes read from this window.  Each read is rounded up to whole blocks, to account for the file's tar header."""
    data: bytes | None = None
    """Downloaded bytes, fewer than requested if the object ends early.  None while in flight or after a failure."""
    arrived: threading.Event = field(default_factory=threading.Event)


class PackWindows:
    """Thread-safe cache of windows, tuned for a job that reads files in pack order."""

    CAPACITY = 2 * WINDOW_MAX
    """Maximum total size of all windows in bytes, including those in flight."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows: list[Window] = []
        """Cached windows, least recently used first."""

    def read(self, name: str, start: int, end: int, download: Download, *, keep: bool) -> bytes:
        """Return a byte range of an object, short if the object ends earlier.  Errors from `download` propagate.

        keep: on a cache miss, create a window; otherwise download only the requested bytes and do not cache them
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
        """Drop the cached data of all objects whose names start with `prefix`."""
        with self._lock:
            self._windows = [it for it in self._windows if not it.name.startswith(prefix)]

    def _range_for(self, others: Sequence[Window], start: int, end: int) -> Segment:
        """Choose the range of a new window that contains `start`.  `others` are the object's existing windows."""
        # Fetch twice as much as was used of the preceding window: sequential reads grow it, and sparse reads shrink it.
        used = max((it.used for it in others if it.end <= start <= it.end + it.used), default=0)
        return start, max(end, start + min(2 * used, WINDOW_MAX))

    def _count(self, size: int) -> None:
        """Account for a read of `size` bytes from a window.  This is a hook for subclasses."""

    def _window_for(self, name: str, start: int, end: int, keep: bool) -> tuple[Window | None, bool]:
        """Find or create the cached window that contains the offset `start`, and return (window, is_new).

        The caller must download the data of a new window.  On a cache miss without `keep`, the window is None.
        """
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
            # A bad sector under one file must not make its neighbours unreadable, so `read` retries the exact range.
            if (window.start, window.end) == (start, end):
                raise
        finally:
            if window.data is None:
                with self._lock, suppress(ValueError):
                    self._windows.remove(window)
            window.arrived.set()


class ListWindows(PackWindows):
    """Cache of checksum lists.  Its windows are small, because a reader may need only a little of each file."""

    ALIGNMENT = 32 << 10

    def _range_for(self, others: Sequence[Window], start: int, end: int) -> Segment:
        return start - start % self.ALIGNMENT, end + -end % self.ALIGNMENT


class SharedWindows(PackWindows):
    """Cache of windows shared by all recalls of a mount, which arrive in any order.

    The first read from an object fetches only the requested bytes, and each further miss fetches a much larger window.
    Reads scattered over more data than the cache holds would then fetch each window repeatedly.  Large windows are
    therefore paid for with credit that reads earn, which limits downloads to three times the bytes read plus
    `CAPACITY`.
    """

    CAPACITY = 10 * WINDOW_MAX
    SIZES = (WINDOW_MAX // 64, WINDOW_MAX // 8, WINDOW_MAX)
    """Sizes of the windows in bytes.  Each downloads the smaller ones in its range again, so the steps are large."""

    def __init__(self) -> None:
        super().__init__()
        self._credit = self.CAPACITY

    def _range_for(self, others: Sequence[Window], start: int, end: int) -> Segment:
        if not others:
            return start, end
        largest = max(end - start, *(it.end - it.start for it in others))
        size = next((it for it in self.SIZES if it >= 2 * largest), WINDOW_MAX)
        if size > self._credit:
            return start, end
        self._credit -= size
        first = start - start % size  # aligned windows leave no gaps between them
        return first, first + size

    def _count(self, size: int) -> None:
        self._credit = min(self._credit + 2 * size, self.CAPACITY)
