"""Service to the programs that wait on a mount: recalls, fairly shared between users, and room on a full volume."""

from __future__ import annotations

import errno
import logging
import threading
import time
from collections import Counter
from itertools import count
from typing import Any, NamedTuple, NoReturn

from scoutfs.api import BlockedCall, ScoutfsError
from scoutfs.archive import space
from scoutfs.archive.contents import PackReader
from scoutfs.archive.lock_files import SPACE
from scoutfs.archive.recall import recall
from scoutfs.archive.targets import ColdObject, TargetError
from scoutfs.archive.volume import ArchivedVolume
from scoutfs.archive.windows import SharedWindows

RECALLS_MAX, USER_RECALLS_MAX = 6, 4
"""Numbers of files that a host recalls at the same time: in all, and for one user."""
PAUSE_MAX, COLD_PAUSE_MAX = 5.0, 60.0
"""Longest seconds between two attempts, while the target fails and while it thaws."""
CACHE_IDLE = 30.0
"""Seconds without a waiter after which the windows of packs are dropped."""

_log = logging.getLogger(__name__)


class _Delay(NamedTuple):
    reason: str
    pause: float = 0.25
    until: float = 0.0
    is_fault: bool = False


class WaiterService:
    """Waiters of one mount.  One thread calls `listen`, and others run `recall_files` and `make_room`."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume, self._changed = volume, threading.Condition()
        self._readers: dict[int, BlockedCall] = {}
        self._writers: dict[int, BlockedCall] = {}
        self._running: dict[int, int] = {}
        self._delays: dict[int, _Delay] = {}
        """By inode number; 0 stands for all writers."""
        self._reader = PackReader(volume, SharedWindows())
        self._busy_at = time.monotonic()

    def listen(self) -> None:
        """Fetch the waiters; blocks for up to a second."""
        calls = self._volume.waiters()
        with self._changed:
            self._readers = {call.ino: call for call in calls if not call.needs_space}
            self._writers = {call.ino: call for call in calls if call.needs_space}
            self._delays = {
                ino: it for ino, it in self._delays.items() if (ino in self._readers if ino else self._writers)
            }
            if self._readers or self._running:
                self._busy_at = time.monotonic()
            elif time.monotonic() - self._busy_at > CACHE_IDLE:
                # this frees the memory, and unrelated reads do not add up to large windows
                self._reader = PackReader(self._volume, SharedWindows())
            self._changed.notify_all()

    def waiting(self) -> list[dict[str, Any]]:
        """Return each waiter with what it waits for."""
        with self._changed:
            found = [(call, self._delays.get(0, _Delay("free space"))) for call in self._writers.values()]
            for ino, call in self._readers.items():
                found += [(call, self._delays.get(ino, _Delay("its recall" if ino in self._running else "its turn")))]
        return [{"ino": call.ino, "uid": call.uid, "for": it.reason, "is_fault": it.is_fault} for call, it in found]

    def recall_files(self) -> NoReturn:
        """Recall one file after the other."""
        while True:
            with self._changed:
                while (call := self._next()) is None:
                    self._changed.wait()
                self._running[call.ino] = call.uid
            self._recall(call)
            with self._changed:
                del self._running[call.ino]

    def make_room(self) -> NoReturn:
        """Free space whenever writers wait, and fail them if that is impossible."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._writers and self._is_due(0))
            try:
                with self._volume.locked(SPACE):
                    inos = list(self._writers)
                    has_room = not inos or space.make_room(self._volume, inos)
            except TargetError as error:
                self._delay(0, error)
                continue
            except (ScoutfsError, OSError) as error:
                _log.warning("%s: %s", self._volume.name, error)
                inos, has_room = list(self._writers), False
            if not has_room:
                _log.warning(
                    "%s is full, and no file can be released: see scoutfs archive status DIR", self._volume.name
                )
                # only the largest file fails: once that is released, the others may fit
                sizes = {ino: file.inode.size if (file := self._volume.describe(ino)) else 0 for ino in inos}
                for ino in sorted(inos, key=sizes.__getitem__)[-1:]:
                    self._volume.fail_waiters(ino, errno.ENOSPC, for_space=True)
            self._writers = {}

    def _next(self) -> BlockedCall | None:
        shares = Counter(self._running.values())
        due = (call for ino, call in self._readers.items() if ino not in self._running and self._is_due(ino))
        return min((it for it in due if shares[it.uid] < USER_RECALLS_MAX), key=lambda it: shares[it.uid], default=None)

    def _is_due(self, ino: int) -> bool:
        return ino not in self._delays or time.monotonic() >= self._delays[ino].until

    def _recall(self, call: BlockedCall) -> None:
        volume, ino, steps = self._volume, call.ino, count()

        def wanted() -> int | None:
            waiter = self._readers.get(ino)
            if next(steps) and waiter and waiter.is_remote:
                volume.sync()  # a read-only mount sees only commits
            return waiter.offset if waiter else None

        try:
            recall(volume, self._reader, ino, wanted)
            if call.is_remote:
                volume.sync()
        except TargetError as error:
            self._delay(ino, error)
            return
        except (ScoutfsError, OSError) as error:
            if error.errno != errno.ESTALE:  # a truncation has overtaken the recall
                volume.fail_waiters(ino, errno.ENOSPC if error.errno == errno.ENOSPC else errno.EIO)
                _log.error("%s: inode %d cannot be recalled: %s", volume.name, ino, error)
                volume.sync()
        with self._changed:
            self._readers.pop(ino, None)
            self._delays.pop(ino, None)

    def _delay(self, ino: int, error: TargetError) -> None:
        is_cold = isinstance(error, ColdObject)
        with self._changed:
            if not is_cold and not any(it.is_fault for it in self._delays.values()):
                _log.warning("%s: programs are waiting: %s", self._volume.name, error)
            pause = min(2 * self._delays.get(ino, _Delay("")).pause, COLD_PAUSE_MAX if is_cold else PAUSE_MAX)
            self._delays[ino] = _Delay(f"the target: {error}", pause, time.monotonic() + pause, not is_cold)
