"""Snapshots for `scoutfs quorum watch`, taken by repeatedly calling the collector of `scoutfs status`.

The reads run in threads rather than in child processes, with at most one in flight for each mount or device.  Otherwise
a hung device would leave one more unkillable process behind at every poll.
"""

import errno
import queue
import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import replace
from functools import partial
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.host.isolated import NoAnswer
from scoutfs.tools.quorum.live import LiveCluster
from scoutfs.tools.status.collector import CollectedVolume, StateCollector

FIRST_ANSWER = 8.0
"""Timeout in seconds of the first snapshot."""
LATER_ANSWERS = 1.0
"""Timeout in seconds of each later snapshot."""


class Watcher:
    """Source of snapshots of one volume; `target` is its mount point or its metadata device."""

    def __init__(self, target: str) -> None:
        self._target = target
        self._pollers: dict[Hashable, Poller[Any]] = {}
        """Pollers by function and arguments.  A read that timed out is kept, so the next snapshot can wait for it."""
        self._collector = StateCollector(self._start_read, quorum_only=True)
        self._latest: CollectedVolume | None = None

    def first(self) -> LiveCluster:
        """Return the first snapshot.  Raises ScoutfsError if the target is neither a mount nor a readable device."""
        collected = self._collector.collect(self._target, FIRST_ANSWER)[0]
        error = collected.device_error
        if error is not None and not isinstance(error, NoAnswer):
            # Show only the mounts from now on, for example to a user who may not read the device.
            collected = replace(collected, device="", device_error=None)
        self._latest = collected
        return self._snapshot(collected)

    def next(self) -> LiveCluster:
        """Return the next snapshot, after `first`; failed reads are listed in its problems."""
        assert self._latest is not None
        self._pollers = {key: poller for key, poller in self._pollers.items() if poller.is_in_flight}
        self._latest = self._collector.refresh(self._latest, LATER_ANSWERS)
        return self._snapshot(self._latest)

    def _snapshot(self, collected: CollectedVolume) -> LiveCluster:
        problems = [] if collected.device_error is None else [str(collected.device_error)]
        problems += [mount.error for mount in collected.mounts if mount.error]
        views = [mount.view for mount in collected.mounts if mount.view is not None]
        views.sort(key=lambda view: (view.slot < 0, view.slot, view.rid))  # members by slot, then clients
        quorum = None if collected.volume is None else collected.volume.quorum
        return LiveCluster(self._target, time.time_ns(), quorum, tuple(views), tuple(problems), collected.device)

    def _start_read(self, name: str, function: Callable[..., Any], *arguments: Hashable) -> Poller[Any]:
        poller = self._pollers.setdefault((function, arguments), Poller(name, partial(function, *arguments)))
        poller.start()
        return poller


class Poller[Result]:
    """Repeated blocking read with a timeout; each read runs in its own thread, and at most one is in flight.

    name: name of the mount or device in error messages
    read: the blocking function
    """

    def __init__(self, name: str, read: Callable[[], Result]) -> None:
        self._name = name
        self._read = read
        self._outcomes: queue.SimpleQueue[Result | ScoutfsError] = queue.SimpleQueue()
        self._started: float | None = None
        """The `time.monotonic` value at which the read in flight started, or None if there is none."""

    @property
    def is_in_flight(self) -> bool:
        """True from the start of a read until `result` delivers its outcome."""
        return self._started is not None

    def start(self) -> None:
        """Start a read unless one is in flight."""
        if self._started is None:
            self._started = time.monotonic()
            threading.Thread(target=self._run, daemon=True).start()

    def result(self, deadline: float) -> Result:
        """Return the result of the read in flight, or of a new one.

        deadline: `time.monotonic` seconds

        Raises NoAnswer at the deadline, and ScoutfsError if the read fails.
        """
        self.start()
        assert self._started is not None
        try:
            outcome = self._outcomes.get(timeout=max(0.0, deadline - time.monotonic()))
        except queue.Empty:
            waited = time.monotonic() - self._started
            raise NoAnswer(f"{self._name}: no response for {waited:.1f} s", errno.ETIMEDOUT) from None
        self._started = None
        if isinstance(outcome, ScoutfsError):
            raise outcome
        return outcome

    def _run(self) -> None:
        # This default is delivered if the read raises an unexpected exception, so that `result` does not wait forever.
        outcome: Result | ScoutfsError = ScoutfsError(f"{self._name}: the read failed", errno.EIO)
        try:
            outcome = self._read()
        except ScoutfsError as error:
            outcome = error
        except FormatError as error:
            outcome = ScoutfsError(str(error), errno.EIO)
        except OSError as error:
            outcome = ScoutfsError(f"{self._name}: {error.strerror or error}", error.errno or errno.EIO)
        finally:
            self._outcomes.put(outcome)
