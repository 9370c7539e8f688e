"""Repetition of requests to a target until a deadline.

botocore counts attempts instead of time, cannot be interrupted, and keeps its credentials.  It therefore only repeats a
request once, within a second.  The two kinds of patience here come on top of that.
"""

import random
import threading
import time
from collections.abc import Callable

from scoutfs.api import ScoutfsError

REQUEST_PATIENCE = 5.0
"""Seconds for which any request is repeated.  This is short, because its caller may hold a lock or serve a reader."""
UPLOAD_PATIENCE = 300.0
"""Seconds for which a step of the upload of a pack is repeated, because its failure would discard all earlier steps."""
PAUSE_MIN, PAUSE_MAX = 0.5, 4.0
"""Bounds in seconds on the pause between two attempts, which doubles."""
_STEP = 0.1
"""Seconds between two looks, during a pause, at whether the target is back."""


def repeated[Result](
    work: Callable[[], Result],
    patience: float,
    may_pass: Callable[[ScoutfsError], bool],
    stop: threading.Event | None = None,
    recoveries: Callable[[], int] = int,
) -> Result:
    """Call `work` until it succeeds, and return its result.

    Its error is raised if `may_pass` denies it, if `patience` seconds have passed, or if `stop` is set.

    recoveries: returns how often the target has come back from an outage.  When that grows, a pause ends.
    """
    stop = stop or threading.Event()
    deadline = time.monotonic() + patience
    pause = PAUSE_MIN
    while True:
        known = recoveries()
        try:
            return work()
        except ScoutfsError as error:
            left = deadline - time.monotonic()
            if left <= 0 or not may_pass(error):
                raise
            # The random factor keeps threads and hosts from returning to an overloaded server all at once.
            end = time.monotonic() + min(left, pause * random.uniform(0.5, 1))
            while not stop.is_set() and recoveries() == known and (rest := end - time.monotonic()) > 0:
                stop.wait(min(rest, _STEP))
            if stop.is_set():
                raise
        pause = min(2 * pause, PAUSE_MAX)
