"""Tracking of how long a node has been without a server, and why, for the log and for status output."""

import logging
import time

import trio

from scoutfs.log import Log

SERVER_TIMEOUT = 1.0
"""Seconds without a server or a response after which the client logs a message or looks for a newer leader."""


class ServerWait:
    """A node's current wait for a server.  A new node starts out waiting."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.since: float | None = trio.current_time()
        """Trio time at which the wait began; None while connected."""
        self.reason = "the first lookup is pending"
        """Most recent reason why the node has no server; empty while connected."""
        self._is_logged = False
        """True if the current wait has been logged."""

    @property
    def monotonic_since(self) -> float | None:
        """Start of the wait, converted to the clock of `time.monotonic`; None while connected."""
        since = self.since
        return None if since is None else time.monotonic() - (trio.current_time() - since)

    def note(self, reason: str) -> None:
        """Record why the node has no server.  Log the reason once if the wait has lasted `SERVER_TIMEOUT` seconds."""
        now = trio.current_time()
        if self.since is None:
            self.since = now
        self.reason = reason
        if not self._is_logged and now - self.since >= SERVER_TIMEOUT:
            self._is_logged = True
            self._log(logging.INFO, f"waiting for a server: {reason}")

    def end(self) -> None:
        """Record that a server has accepted the node.  If the wait was logged, also log how long it took."""
        if self._is_logged and self.since is not None:
            self._log(logging.INFO, f"found a server after {trio.current_time() - self.since:.1f} s")
        self.since = None
        self.reason = ""
        self._is_logged = False
