"""Repetition of requests to a target until a deadline.

botocore counts attempts instead of time, cannot be interrupted, and keeps its credentials.  It therefore only repeats a
request once, at once.  The two kinds of patience here come on top of that.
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


def repeated[Result](
    work: Callable[[], Result],
    patience: float,
    may_pass: Callable[[ScoutfsError], bool],
    stop: threading.Event | None = None,
) -> Result:
    """Call `work` until it succeeds, and return its result.

    Its error is raised if `may_pass` denies it, if `patience` seconds have passed, or if `stop` is set.
    """
    deadline = time.monotonic() + patience
    pause = PAUSE_MIN
    while True:
        try:
            return work()
        except ScoutfsError as error:
            left = deadline - time.monotonic()
            if left <= 0 or not may_pass(error):
                raise
            # The random factor keeps threads and hosts from returning to an overloaded server all at once.
            if (stop or threading.Event()).wait(min(left, pause * random.uniform(0.5, 1))):
                raise
        pause = min(2 * pause, PAUSE_MAX)
