"""Short memory of the objects that are in cold storage.  Requests are billed, and a pack has thousands of files."""

import errno
import threading
import time
from dataclasses import dataclass

from scoutfs.archive.targets.targets import ColdObject, Target

LIFETIME = 10.0
"""Seconds for which an object is taken to be cold without asking again.  A thaw takes minutes or hours."""


@dataclass
class _Finding:
    text: str
    until: float
    is_thawing: bool = False


class ColdObjects:
    """Thread-safe set of the objects that have just been found cold."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._findings: dict[str, _Finding] = {}
        """Findings by object name.  The dictionary is never changed in place."""

    def add(self, name: str, error: ColdObject) -> None:
        """Remember the answer of the target for an object."""
        now = time.monotonic()
        with self._lock:
            current = {key: it for key, it in self._findings.items() if it.until > now}
            self._findings = {name: _Finding(str(error), now + LIFETIME)} | current

    def check(self, name: str) -> None:
        """Raise ColdObject if the object is in the set."""
        finding = self._findings.get(name)
        if finding and finding.until > time.monotonic():
            raise ColdObject(finding.text, errno.EAGAIN)

    def thaw(self, target: Target, name: str) -> None:
        """Start thawing an object, unless that was done after it was found cold.  Raises TargetError."""
        with self._lock:
            finding = self._findings.get(name) or _Finding("", 0.0)
            if finding.is_thawing:
                return
            finding.is_thawing = True
        try:
            target.thaw(name)
        except BaseException:
            finding.is_thawing = False
            raise
