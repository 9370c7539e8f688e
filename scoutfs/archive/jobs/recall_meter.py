"""The bytes that each user and program has recalled in the last hour (spec 08 §1).

Each node has a note of its own, so hosts need no common lock.  The service and the commands of a node add their counts
to it.  A note keeps only the largest users and programs: their figures are lower bounds, while the total is exact.
"""

import fcntl
import os
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from scoutfs.api import ScoutfsError
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.host.paths import run_directory

NOTES = "recalled."
"""Start of the notes' names.  The node's rid follows."""
WINDOW = 3600
"""Seconds after its end for which a period counts."""
PERIOD = 300
"""Seconds of recalls that are added up, and expire together."""
TOP = 10
"""Number of users, and of programs, that are stored for each period and shown."""
PENDING_MAX = 1000
"""Maximum number of users, and of programs, that are counted between two notes."""
NOTE_INTERVAL = 5.0
"""Minimum number of seconds between two notes of a meter.  A reader on another host forces a commit for each."""
LOCK_PATIENCE = 2.0
"""Seconds for which a meter waits for another one on the same node."""
OWN_PROGRAM = "scoutfs"
"""Program name for the recalls of the archiver's own commands and jobs."""


@dataclass
class Recalled:
    """Recalled bytes: in all, by decimal user ID, and by program name, which is empty if it is unknown."""

    total: int = 0
    users: Counter[str] = field(default_factory=Counter[str])
    programs: Counter[str] = field(default_factory=Counter[str])

    def add(self, total: int, users: Mapping[str, int], programs: Mapping[str, int]) -> None:
        """Add further recalls."""
        self.total += total
        self.users.update(users)
        self.programs.update(programs)

    def top(self) -> Recalled:
        """Return a copy with only the `TOP` users and programs, largest first."""
        return Recalled(self.total, *(Counter(dict(it.most_common(TOP))) for it in (self.users, self.programs)))


def last_hour(notes: Iterable[Mapping[str, Any]], now: float) -> Recalled:
    """Return the sum of the periods that count at the time `now`."""
    found = Recalled()
    for note in notes:
        for period in _current(note, now).values():
            found.add(**period)
    return found.top()


def extended(note: Mapping[str, Any], more: Recalled, now: float) -> dict[str, Any]:
    """Return a note with `more` added at the time `now`, and without the periods that have expired."""
    periods = _current(note, now)
    # After the clock was set back, earlier periods could double the size of the note.
    start = str(max([int(now) // PERIOD * PERIOD, *map(int, periods)]))
    latest = Recalled()
    latest.add(**vars(more))
    if start in periods:
        latest.add(**periods[start])
    return periods | {start: vars(latest.top())}


class RecallMeter:
    """Counter of the recalls of one process.  Any thread may count, and one publishes."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._counting = threading.Lock()
        self._pending = Recalled()
        self._published_at = float("-inf")

    def count(self, size: int, uid: int = 0, program: str = OWN_PROGRAM) -> None:
        """Count `size` recalled bytes.  This never waits for the volume."""
        with self._counting:
            self._pending.add(size, {str(uid): size}, {program: size})
            if max(len(self._pending.users), len(self._pending.programs)) > PENDING_MAX:
                self._pending = self._pending.top()

    def publish_if_due(self) -> None:
        """Call `publish`, unless the last note is younger than `NOTE_INTERVAL`."""
        if time.monotonic() - self._published_at >= NOTE_INTERVAL:
            self.publish()

    def publish(self) -> None:
        """Add the new counts, if there are any, to the node's note.  After an error, keep them for the next call."""
        with self._counting:
            pending = self._pending
            self._pending = Recalled()
        if not pending.total:
            return
        try:
            self._store(pending)
        except ScoutfsError, OSError:  # full metadata or a full /run must not stop recalls
            with self._counting:
                self._pending.add(**vars(pending.top()))
        self._published_at = time.monotonic()

    def _store(self, more: Recalled) -> None:
        volume = self._volume
        own = NOTES + (volume.root / ".scoutfs/rid").read_text().strip()
        path = run_directory() / "archive" / f"{os.fstat(volume.fileno()).st_dev}.lock"
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        lock = os.open(path, os.O_CREAT, 0o600)
        try:
            _take(lock)
            notes = volume.notes(NOTES)
            now = volume.clock.now()
            for name, note in notes.items():
                if not _current(note, now):
                    volume.remove_note(name)
            volume.set_note(own, **extended(notes.get(own, {}), more, now))
        finally:
            os.close(lock)


def _current(note: Mapping[str, Any], now: float) -> dict[str, Any]:
    """Return the periods that count.  Those of the near future do, because the clocks of hosts differ."""
    return {start: period for start, period in note.items() if -WINDOW < now - int(start) < WINDOW + PERIOD}


def _take(lock: int) -> None:
    """Lock a file.  Raises BlockingIOError after `LOCK_PATIENCE`, because its holder may be a stopped command."""
    deadline = time.monotonic() + LOCK_PATIENCE
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(0.01)
    return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
