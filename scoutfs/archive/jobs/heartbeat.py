"""The heartbeat of the background jobs, which tells all hosts that they run and how current they are (spec 08 §1).

A note costs a commit of almost a megabyte, so the heartbeat is carried by file locks, which need no write.  Each of its
times is the offset of a locked byte.  The note `service` repeats the times now and then, for hosts that cannot see the
locks and for when the service has ended.
"""

import fcntl
import socket
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.archive.files.lock_files import SERVICE
from scoutfs.archive.files.volume import ArchivedVolume, range_lock

SILENT_AFTER = 120.0
"""Seconds without a heartbeat after which the background jobs are considered stopped."""
NOTE_INTERVAL = 3000.0
"""Seconds after which the note is rewritten.  This is less than the age at which a catalog counts as late."""

_REGION = 1 << 56
"""Number of offsets for each time, one for each millisecond.  The first region belongs to `ArchivedVolume.offering`."""


class Beat(NamedTuple):
    """Times at which the service last ran, the scanner had caught up, and the catalog was current; 0 if unknown."""

    time: float = 0
    scanned: float = 0
    cataloged: float = 0

    @classmethod
    def of_note(cls, note: Mapping[str, Any]) -> Beat:
        """Return the heartbeat in the note `service`."""
        return cls(*(note.get(name, 0) for name in cls._fields))


class Heartbeat:
    """Publisher of the heartbeat, for the service that runs the background jobs."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._locks = ExitStack()
        self._beat = Beat()
        self._errors: dict[str, str] = {}
        self._noted: object = None
        self._noted_at = 0.0

    def publish(self, beat: Beat, errors: dict[str, str]) -> None:
        """Publish a heartbeat and the errors of the jobs, if it is due or has news."""
        has_news = (errors, beat.cataloged) != (self._errors, self._beat.cataloged)
        if not has_news and abs(beat.time - self._beat.time) < SILENT_AFTER / 4:
            return
        self._beat = beat
        self._errors = errors
        interval = NOTE_INTERVAL if self._lock(beat) else 0
        # The first result of each job is noted at once, because the previous service's may be very old.
        state = errors, interval, bool(beat.scanned), bool(beat.cataloged)
        if state != self._noted or abs(beat.time - self._noted_at) >= interval:
            with suppress(ScoutfsError):  # the metadata device may be full
                host = socket.gethostname()
                self._volume.set_note("service", host=host, errors=errors, interval=interval, **beat._asdict())
                self._noted = state
                self._noted_at = beat.time

    def _lock(self, beat: Beat) -> bool:
        """Replace the locks.  Return False if that fails, as it does while the leader runs the kernel module."""
        with self._locks.pop_all():  # the old locks go last, so that a reader always finds some
            try:
                file = self._locks.enter_context(self._volume.lock_file(SERVICE))
                for region, time in enumerate(beat, 1):
                    range_lock(file, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, region * _REGION + int(time * 1000), 1)
            except ScoutfsError, OSError:
                return False
        return True


def read_locks(volume: MountedVolume, ino: int) -> Beat | None:
    """Return the heartbeat in the locks of the file `SERVICE`, or None if locks do not work."""
    times = []
    try:
        with open(volume.open(ino), "rb", buffering=0) as file:
            for region, _ in enumerate(Beat._fields, 1):
                kind, start = range_lock(file, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, region * _REGION, _REGION)
                times.append(0 if kind == fcntl.F_UNLCK else start % _REGION / 1000)
    except ScoutfsError, OSError:
        return None
    return Beat(*times)
