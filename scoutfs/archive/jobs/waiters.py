"""Handling of programs blocked on a mount: recalls, shared fairly between users."""

import errno
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any, NamedTuple, NoReturn

from scoutfs.api import BlockedCall, ScoutfsError
from scoutfs.archive.files.contents import PackReader
from scoutfs.archive.files.ranges import NEAR
from scoutfs.archive.files.scanner import FileMarker
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs.copier import Progress
from scoutfs.archive.jobs.recall import recall, recall_range
from scoutfs.archive.jobs.recall_meter import RecallMeter
from scoutfs.archive.targets.targets import ColdObject, TargetError
from scoutfs.archive.targets.windows import SharedWindows

RECALLS_MAX = 6
"""Maximum number of concurrent recalls per mount."""
USER_RECALLS_MAX = 4
"""Maximum number of concurrent recalls for one user."""
PAUSE_MIN, PAUSE_MAX = 0.5, 5.0
"""Bounds in seconds on the backoff while the target is failing."""
COLD_PAUSE_MAX = 60.0
"""Maximum backoff in seconds while a copy is being thawed."""
CACHE_IDLE = 30.0
"""Idle time in seconds after which cached pack data is dropped."""
RUNS_MAX = 1000
"""Maximum number of places at which sequential readers are expected to wait next."""

_log = logging.getLogger(__name__)


class _Delay(NamedTuple):
    """Backoff after a target error.

    reason: what the program is waiting for, as shown in the status
    pause, until: length of the backoff in seconds, and its end on the monotonic clock
    is_fault: False for an expected wait, such as a thaw
    """

    reason: str
    pause: float = 0.0
    until: float = 0.0
    is_fault: bool = False


class WaiterService:
    """Service for the programs that are blocked on one mount.

    One thread calls `listen` in a loop, while others run `recall_files`.

    doubt: called when the target has failed
    """

    def __init__(self, volume: ArchivedVolume, meter: RecallMeter, doubt: Callable[[], None] = lambda: None) -> None:
        self._doubt = doubt
        self._volume = volume
        self._meter = meter
        self._changed = threading.Condition()
        self._readers: dict[int, list[BlockedCall]] = {}
        """Calls waiting for offline data, by inode number, oldest first.  The lists are never changed in place."""
        self._runs: dict[tuple[int, int], int] = {}
        """Length of each reader's sequential run, by inode number and the offset (in `NEAR`) at which it continues."""
        self._writers: dict[int, BlockedCall] = {}
        """Calls waiting for free space, by inode number."""
        self._running: dict[int, BlockedCall] = {}
        """The calls whose recalls are in progress, by inode number."""
        self._delays: dict[int, _Delay] = {}
        """Backoffs by inode number."""
        self._squeezed: dict[int, set[int]] = {}
        """For each file, the offsets for which it was released to make room, since it was last without a reader."""
        self._reader = PackReader(volume, SharedWindows())
        self._busy_at = time.monotonic()
        self._marker: tuple[int, FileMarker] | None = None

    def listen(self) -> None:
        """Fetch the current list of blocked calls and wake the worker threads.  Blocks for up to a second."""
        calls = self._volume.waiters()
        with self._changed:
            listed = dict.fromkeys(call for call in calls if not call.needs_space)
            earlier = [call for call in chain.from_iterable(self._readers.values()) if call in listed]
            readers: dict[int, list[BlockedCall]] = {}
            for call in dict.fromkeys(earlier) | listed:
                readers.setdefault(call.ino, []).append(call)
            self._readers = readers
            self._writers = {call.ino: call for call in calls if call.needs_space}
            self._delays = {ino: it for ino, it in self._delays.items() if ino in self._readers}
            self._squeezed = {ino: it for ino, it in self._squeezed.items() if ino in self._readers}
            if self._readers or self._running:
                self._busy_at = time.monotonic()
            elif time.monotonic() - self._busy_at > CACHE_IDLE:
                # This frees memory, and prevents unrelated reads from adding up to ever larger read-ahead windows.
                self._reader = PackReader(self._volume, SharedWindows())
                self._runs.clear()
            self._changed.notify_all()

    def recover(self) -> None:
        """End the backoffs, because the target is back."""
        with self._changed:
            self._delays = {ino: it for ino, it in self._delays.items() if not it.is_fault}
            self._changed.notify_all()

    def writers(self) -> list[int]:
        """Return the files for which calls on this mount are waiting for free space."""
        return list(self._writers)

    def waiting(self) -> list[dict[str, Any]]:
        """Return a description of each blocked call and what it is waiting for, for the status command."""
        with self._changed:
            found = [(call, _Delay("free space")) for call in self._writers.values()]
            for ino, (call, *_) in self._readers.items():
                undelayed = _Delay("its recall" if ino in self._running else "its turn")
                found.append((call, self._delays.get(ino, undelayed)))
        return [{"ino": call.ino, "uid": call.uid, "for": it.reason, "is_fault": it.is_fault} for call, it in found]

    def recall_files(self) -> NoReturn:
        """Recall the files that programs are waiting for, one at a time, forever."""
        while True:
            with self._changed:
                while (call := self._next()) is None:
                    self._changed.wait()
                self._running[call.ino] = call
            self._recall(call)
            with self._changed:
                del self._running[call.ino]

    def _next(self) -> BlockedCall | None:
        """Return the next call to serve, preferring the user with the fewest running recalls; None if none is due."""
        running = self._running.values()
        shares = Counter(call.uid for call in running)
        whole = Counter(call.uid for call in running if not call.is_read_only)

        def is_allowed(call: BlockedCall) -> bool:
            # A whole file can take long, or be held, so one recall is always left for a range.
            takes_last = whole.total() + 1 >= RECALLS_MAX or whole[call.uid] + 1 >= USER_RECALLS_MAX
            return shares[call.uid] < USER_RECALLS_MAX and (call.is_read_only or not takes_last)

        due = (calls[0] for ino, calls in self._readers.items() if ino not in self._running and self._is_due(ino))
        return min(filter(is_allowed, due), key=lambda call: shares[call.uid], default=None)

    def _is_due(self, ino: int) -> bool:
        return ino not in self._delays or time.monotonic() >= self._delays[ino].until

    def _recall(self, call: BlockedCall) -> None:
        volume = self._volume
        ino = call.ino

        def wanted() -> int | None:
            calls = self._readers.get(ino)
            return calls[-1].offset if calls else None

        charged = call
        reached = call.offset

        def count(size: int) -> None:
            nonlocal charged, reached
            reached += size
            if call.is_read_only:  # a later reader may have taken over the range
                calls = self._readers.get(ino, ())
                charged = next((it for it in calls if call.offset <= it.offset <= reached), charged)
            self._meter.count(size, charged.uid, charged.program)

        is_partly_served = False
        try:
            if call.is_read_only:
                self._recall_range(call, count)
                is_partly_served = True
            else:
                recall(volume, self._reader, ino, wanted, count, self._recent_marker())
        except TargetError as error:
            self._delay(ino, error)
            return
        except (ScoutfsError, OSError) as error:
            if error.errno != errno.ESTALE:  # ESTALE: the file was truncated during the recall
                volume.fail_waiters(ino, errno.ENOSPC if error.errno == errno.ENOSPC else errno.EIO, like=call)
                _log.error("%s: inode %d cannot be recalled: %s", volume.name, ino, error)
                volume.sync()
        with self._changed:
            others = [it for it in self._readers.pop(ino, ()) if it != call]
            if others and is_partly_served:
                self._readers[ino] = others
            self._delays.pop(ino, None)

    def _recall_range(self, call: BlockedCall, count: Progress) -> None:
        ino = call.ino
        with self._changed:
            run = self._runs.pop((ino, call.offset // NEAR), 0)
            squeezed = self._squeezed.setdefault(ino, set())

        def calls() -> Sequence[BlockedCall]:
            return self._readers.get(ino, ())

        marker = self._recent_marker()
        if following := recall_range(self._volume, self._reader, call, run, calls, count, squeezed, marker):
            offset, run = following
            with self._changed:
                self._runs[ino, offset // NEAR] = run
                if len(self._runs) > RUNS_MAX:
                    del self._runs[next(iter(self._runs))]

    def _recent_marker(self) -> FileMarker:
        """Return a marker that the recalls of one second share.  The scanner corrects what it gets wrong."""
        second = int(time.monotonic())
        latest = self._marker
        if latest is None or latest[0] != second:
            latest = self._marker = second, FileMarker(self._volume)
        return latest[1]

    def _delay(self, ino: int, error: TargetError) -> None:
        is_cold = isinstance(error, ColdObject)
        if not is_cold:
            self._doubt()
        with self._changed:
            if not is_cold and not any(it.is_fault for it in self._delays.values()):
                _log.warning("%s: programs are waiting: %s", self._volume.name, error)
            doubled = 2 * self._delays.get(ino, _Delay("")).pause
            pause = min(doubled or PAUSE_MIN, COLD_PAUSE_MAX if is_cold else PAUSE_MAX)
            self._delays[ino] = _Delay(f"the target: {error}", pause, time.monotonic() + pause, not is_cold)
