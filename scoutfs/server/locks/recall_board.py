"""Offline files that nodes without an archiver wait for, and the node that recalls each (spec 07 §3.8).  Pure.

Both sides repeat their requests, so a new server needs no recovery, and a lost node no cleanup.
"""

from __future__ import annotations

from collections.abc import Sequence

from scoutfs.format.recalls import WantedBlock

LIFETIME = 3.0
"""Seconds after its last request at which a node is forgotten."""


class RecallBoard:
    """Lists of the waiting nodes.  Times are monotonic seconds."""

    def __init__(self) -> None:
        self._posts: dict[int, tuple[float, list[WantedBlock]]] = {}
        self._takers: dict[int, float] = {}

    def post(self, rid: int, wanted: Sequence[WantedBlock], now: float) -> list[WantedBlock]:
        """Replace the list of a node; return it with the errors so far, or nothing if no node has an archiver."""
        self._expire(now)
        errors = {entry.ino: entry.error for entry in self._posts.get(rid, (0, []))[1]}
        self._posts[rid] = now, [entry for entry in wanted if not errors.get(entry.ino)]
        return [entry._replace(error=errors.get(entry.ino, 0)) for entry in wanted] if self._takers else []

    def take(self, rid: int, failed: Sequence[WantedBlock], now: float) -> list[WantedBlock]:
        """Record the failures of a node with an archiver; return its share of all lists."""
        self._takers[rid] = now
        self._expire(now)
        errors, takers, share = {entry.ino: entry.error for entry in failed}, sorted(self._takers), []
        for _, wanted in self._posts.values():
            wanted[:] = [entry._replace(error=errors.get(entry.ino, entry.error)) for entry in wanted]
            share += [entry for entry in wanted if not entry.error and takers[entry.ino % len(takers)] == rid]
        return share

    def _expire(self, now: float) -> None:
        self._posts = {rid: post for rid, post in self._posts.items() if now - post[0] < LIFETIME}
        self._takers = {rid: seen for rid, seen in self._takers.items() if now - seen < LIFETIME}
