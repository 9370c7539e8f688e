"""The throttle, which holds copies and their checks to the cluster's bandwidth, also in a pause (spec 08 §11).

Each process that is transferring under a limit locks one byte of the lock file `SPACE`, and takes an equal share.  That
needs no write and no common clock, and nobody waits for a process that is stopped or has died.

A thread must not call `take` while it holds `RECORDS`, or anything else that a recall needs.
"""

import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Protocol

from scoutfs.archive.files.clock import HostClock
from scoutfs.archive.files.lock_files import SPACE
from scoutfs.archive.files.orders import RESUME
from scoutfs.archive.targets.targets import READ_AHEAD_MAX

STEP_MIN, STEP_MAX = 0.01, 0.25
"""Bounds in seconds on one sleep of a transfer."""
REFRESH_INTERVAL = 0.5
"""Seconds after which the settings are read again, and the processes counted again."""
SAVED_MAX = 1.0
"""Seconds of its share that a process can save up while it is busy with something else."""
IDLE_AFTER = 2.0
"""Seconds without a transfer after which a process gives up its share."""

Pace = Callable[[int], None]
"""Function that returns when so many bytes may be transferred."""

_log = logging.getLogger(__name__)


class ThrottledVolume(Protocol):
    """The part of an `ArchivedVolume` that its throttle uses."""

    name: str
    clock: HostClock

    def refresh(self) -> None: ...
    def bandwidth(self) -> int | None: ...
    def holding_byte(self, name: str, offset: int) -> AbstractContextManager[None]: ...
    def held_bytes(self, name: str) -> set[int]: ...


def no_pace(size: int) -> None:
    """Return at once.  This is the `Pace` of recalls, and of the work that they wait for."""


def paced(chunks: Iterable[bytes], pace: Pace) -> Iterator[bytes]:
    """Yield each chunk when it may be transferred."""
    for chunk in chunks:
        pace(len(chunk))
        yield chunk


class Throttle:
    """The share of one process in the bandwidth.  Any thread may use it.

    read_ahead_slots: for the throttled downloads, which would otherwise keep those of the target from the recalls
    held_at: uptime at which a transfer last had to wait
    """

    def __init__(self, volume: ThrottledVolume) -> None:
        self.read_ahead_slots = threading.Semaphore(READ_AHEAD_MAX)
        self.held_at = float("-inf")
        self._volume = volume
        self._lock = threading.Lock()
        self._refreshed_at = volume.clock.uptime()
        self._sharers = 0
        """Number of processes that share the limit; 0 while this one is not among them."""
        self._credit = 0.0
        """Bytes that this process may transfer without waiting, as of the uptime `_credited_at`."""
        self._credited_at = 0.0
        self._was_paused = False

    def take(self, size: int, is_exempt: Callable[[], bool] = lambda: False) -> None:
        """Wait until `size` bytes may be transferred, or until `is_exempt` returns True.  Raises ScoutfsError."""
        rest = float(size)
        while rest and not is_exempt():
            with self._lock:
                rest, seconds = self._pay(rest)
            if rest:
                self.held_at = self._volume.clock.uptime()
                time.sleep(min(max(seconds, STEP_MIN), STEP_MAX))

    def _pay(self, size: float) -> tuple[float, float]:
        """Spend the credit on `size` bytes.  Return the bytes that remain, and the seconds that they will take."""
        volume = self._volume
        is_due = volume.clock.uptime() - self._refreshed_at >= REFRESH_INTERVAL
        if is_due:
            volume.refresh()
            self._refreshed_at = volume.clock.uptime()
        limit = volume.bandwidth()
        if limit == 0 and not self._was_paused:
            _log.warning("%s: the archive is paused: copies and checks wait for %s", volume.name, RESUME)
        self._was_paused = limit == 0
        if not limit:
            return (0.0, 0.0) if limit is None else (size, STEP_MAX)
        if not self._sharers:
            self._join()
        elif is_due:
            self._count_sharers()
        rate = limit / self._sharers
        now = volume.clock.uptime()
        credit = min(self._credit + (now - self._credited_at) * rate, SAVED_MAX * rate)
        self._credit = max(credit - size, 0.0)
        self._credited_at = now
        rest = max(size - credit, 0.0)
        return rest, rest / rate

    def _join(self) -> None:
        volume = self._volume
        with ExitStack() as share:
            share.enter_context(volume.holding_byte(SPACE, secrets.randbits(62)))
            self._count_sharers()
            self._credit = 0.0
            self._credited_at = volume.clock.uptime()
            threading.Thread(target=self._end_when_idle, args=(share.pop_all(),), daemon=True).start()

    def _count_sharers(self) -> None:
        self._sharers = max(len(self._volume.held_bytes(SPACE)), 1)

    def _end_when_idle(self, share: ExitStack) -> None:
        with suppress(OSError), share:  # after a fence, the lock is gone anyway
            while True:
                time.sleep(REFRESH_INTERVAL)
                with self._lock:
                    if self._volume.clock.uptime() - self._credited_at > IDLE_AFTER:
                        self._sharers = 0
                        return
