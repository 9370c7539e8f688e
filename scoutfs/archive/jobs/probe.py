"""Check of whether this host can reach the target, which decides where the background jobs run (spec 08 §1).

The target is checked at the start, after it has moved, and after a job has failed on it.  A failed check is repeated
until it passes, so a working target gets no periodic requests.  The jobs back off during an outage, and learn of its
end from here.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NoReturn

from scoutfs.api import ScoutfsError
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.targets import Outage

PAUSE = 5.0
"""Seconds between two checks of a failing target.  Each may have to create an S3 client, which takes CPU time."""
OUTAGE_PAUSE = 0.5
"""The same during an outage, which keeps the client."""
PATIENCE = 10.0
"""Seconds for which the checks must have failed before this host hands over the background jobs."""

_log = logging.getLogger(__name__)


class TargetProbe:
    """This host's access to the target of a volume.  One thread calls `run`, once the volume has a policy."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._is_in_doubt = threading.Event()
        self._failing_since: float | None = None
        self.error = ""
        """Reason why the last check failed; empty if it passed."""
        self.recoveries = 0
        """Number of checks that have passed after a failed one."""
        self._pause = PAUSE

    def run(self, on_recovery: Callable[[], None]) -> NoReturn:
        """Check the target as needed, and offer to run the background jobs while it is reachable.

        on_recovery: called when a check passes after a failed one
        """
        while True:
            self._is_in_doubt.clear()
            location = self._volume.policy.location
            has_failed = bool(self.error)
            if not self._check():
                time.sleep(self._pause)
                continue
            if has_failed:
                self.recoveries += 1
                on_recovery()
            self._offer_while_trusted(location)

    def doubt(self) -> None:
        """Request another check of the target, because a job has got an error from it."""
        self._is_in_doubt.set()

    def should_hand_over(self) -> bool:
        """Return True if this host has not reached the target for a while, and another host does.  Raises OSError."""
        since = self._failing_since
        return since is not None and time.monotonic() - since > PATIENCE and self._volume.has_offer()

    def _check(self) -> bool:
        try:
            self._volume.target.check()
        except ScoutfsError as error:
            if self._failing_since is None:
                self._failing_since = time.monotonic()
                _log.error("%s: this host cannot reach the target: %s", self._volume.name, error)
            self.error = str(error)
            self._pause = OUTAGE_PAUSE if isinstance(error, Outage) else PAUSE
            return False
        self._failing_since = None
        self.error = ""
        return True

    def _offer_while_trusted(self, location: tuple[str, ...]) -> None:
        with ExitStack() as offer:
            is_offering = False
            while not self._is_in_doubt.is_set() and self._volume.policy.location == location:
                if not is_offering:
                    # This fails with local_lock, and while the leader is a node that runs the kernel module.
                    with suppress(ScoutfsError, OSError):
                        offer.enter_context(self._volume.offering())
                        is_offering = True
                self._is_in_doubt.wait(PAUSE)
