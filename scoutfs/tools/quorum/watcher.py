"""Polling of a cluster: of the control directory of a mount, or of a device and all local mounts of its volume.

Reads run in threads with a timeout, because the process of a mount may be stopped, and a device may hang.
"""

from __future__ import annotations

import errno
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Generic, TypeVar

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.quorum.overview import Overview
from scoutfs.storage.device import Device
from scoutfs.tools.quorum.control import (
    control_directory,
    control_path,
    metadata_device,
    mount_point,
    mounts_of,
    read_mount,
)
from scoutfs.tools.quorum.live import LiveCluster, LiveMount
from scoutfs.tools.quorum.volume import read_overview

_Result = TypeVar("_Result")
_Error = ScoutfsError | FormatError | OSError

FIRST_ANSWER = 5.0
"""Timeout in seconds of the first read of a mount or device."""
LATER_ANSWERS = 1.0
"""Timeout in seconds of each later snapshot."""


class ReadTimeout(ScoutfsError):
    """Raised if a read times out."""


class Poller(Generic[_Result]):
    """Repeated blocking read with a timeout; each read runs in its own thread, and at most one is in flight.

    name: name of the mount or device in error messages
    read: the blocking function
    """

    def __init__(self, name: str, read: Callable[[], _Result]) -> None:
        self._name = name
        self._read = read
        self._outcomes: queue.SimpleQueue[_Result | _Error | None] = queue.SimpleQueue()
        self._started: float | None = None

    def start(self) -> None:
        """Start a read unless one is in flight."""
        if self._started is None:
            self._started = time.monotonic()
            threading.Thread(target=self._run, daemon=True).start()

    def result(self, deadline: float) -> _Result:
        """Return the result of the read in flight, or of a new one.

        deadline: `time.monotonic` seconds

        Raises ReadTimeout, or the ScoutfsError, FormatError or OSError of the read.
        """
        self.start()
        started = self._started or 0.0
        try:
            outcome = self._outcomes.get(timeout=max(0.0, deadline - time.monotonic()))
        except queue.Empty:
            waited = time.monotonic() - started
            text = f"{self._name}: no response for {waited:.1f} s; its process may be stopped, or a device may be hung"
            raise ReadTimeout(text, errno.ETIMEDOUT) from None
        self._started = None
        if outcome is None:
            raise ReadTimeout(f"{self._name}: the read failed", errno.EIO)
        if isinstance(outcome, ScoutfsError | FormatError | OSError):
            raise outcome
        return outcome

    def _run(self) -> None:
        outcome: _Result | _Error | None = None
        try:
            outcome = self._read()
        except (ScoutfsError, FormatError, OSError) as error:
            outcome = error
        finally:
            self._outcomes.put(outcome)


class Watcher:
    """Source of snapshots.

    target: mount point of a volume, or its metadata device
    directories: directories with the control directories of mounts, or links to them
    """

    def __init__(self, target: str, directories: Iterable[Path]) -> None:
        self._target = self._device = target
        self._directories = tuple(directories)
        self._volume: Poller[Overview] | None = None
        self._own: dict[Path, Poller[LiveMount]] = {}
        """The mount that the target names, which is read even if the directories do not have it."""
        self._mounts: dict[Path, Poller[LiveMount]] = {}
        self._fsid: int | None = None

    def first(self) -> LiveCluster:
        """Return the first snapshot; raises ScoutfsError, FormatError or OSError if the target cannot be read."""
        deadline = time.monotonic() + FIRST_ANSWER
        target = Path(self._target)
        if Poller(self._target, target.is_dir).result(deadline):
            control = Poller(self._target, lambda: control_directory(target)).result(deadline)
            self._own[control] = self._poller(control, self._target)
            self._fsid = self._own[control].result(deadline).fsid
            self._device = Poller(self._target, lambda: metadata_device(control)).result(deadline)
        self._volume = Poller(self._device, self._read_volume)
        try:
            volume: Overview | None = self._volume.result(deadline)
        except (ScoutfsError, FormatError, OSError):
            # Users who may not read the device see the mounts.
            if not self._own:
                raise
            self._volume = volume = None
        if volume is not None:
            self._fsid = volume.fsid
        return self._with_mounts(volume, [], deadline)

    def next(self) -> LiveCluster:
        """Return the next snapshot; failed reads are listed in its problems."""
        deadline = time.monotonic() + LATER_ANSWERS
        problems: list[str] = []
        volume = _result(self._volume, deadline, problems) if self._volume else None
        return self._with_mounts(volume, problems, deadline)

    def _with_mounts(self, volume: Overview | None, problems: list[str], deadline: float) -> LiveCluster:
        assert self._fsid is not None
        own = {os.path.abspath(control) for control in self._own}
        found = [path for path in mounts_of(self._fsid, self._directories) if control_path(path) not in own]
        others = {path: self._mounts.get(path) or self._poller(path, mount_point(path)) for path in found}
        self._mounts = self._own | others
        for poller in self._mounts.values():
            poller.start()
        views = [_result(poller, deadline, problems) for poller in self._mounts.values()]
        ours = [view for view in views if view is not None and view.fsid == self._fsid]
        ours.sort(key=lambda view: (view.slot < 0, view.slot, view.rid))
        return LiveCluster(self._target, time.time_ns(), volume, tuple(ours), tuple(problems), self._device)

    def _read_volume(self) -> Overview:
        with Device.open(self._device) as device:
            return read_overview(device)

    @staticmethod
    def _poller(path: Path, shown_as: str) -> Poller[LiveMount]:
        return Poller(shown_as, lambda: read_mount(path, shown_as))


def _result(poller: Poller[_Result], deadline: float, problems: list[str]) -> _Result | None:
    """Return the result of a read, or None after adding its error to `problems`."""
    try:
        return poller.result(deadline)
    except (ScoutfsError, FormatError, OSError) as error:
        problems.append(str(error))
        return None
