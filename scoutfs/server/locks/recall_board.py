"""Matchmaking between nodes that are waiting for offline files and nodes that can recall them (spec 07 §3.8).  Pure.

Nodes without an archiver post the files they need, and nodes with an archiver each take a share.  Both sides keep
repeating their requests, so a new server needs no recovery and a lost node needs no cleanup.
"""

from collections.abc import Sequence

from scoutfs.format.recalls import WantedBlock

LIFETIME = 3.0
"""Seconds for which a node stays on the board after its last request."""


class RecallBoard:
    """The offline blocks that each node is waiting for.  Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._posts: dict[int, tuple[float, list[WantedBlock]]] = {}  # by rid: time of its last post, and its list
        self._takers: dict[int, float] = {}  # by rid: time of the last request from a node with an archiver

    def post(self, rid: int, wanted: Sequence[WantedBlock], now: float) -> list[WantedBlock]:
        """Replace the list of offline blocks that a node is waiting for.

        Returns that list with any recall errors filled in, or [] if no node has an archiver.
        """
        self._expire(now)
        failed = [entry for entry in self._posts.get(rid, (0, []))[1] if entry.error]
        wanted = [_with_error(entry, failed) for entry in wanted]
        self._posts[rid] = now, [entry for entry in wanted if not entry.error]
        return wanted if self._takers else []

    def take(self, rid: int, failed: Sequence[WantedBlock], now: float) -> list[WantedBlock]:
        """Record an archiver node's failed recalls, and return the blocks that it should recall next."""
        self._takers[rid] = now
        self._expire(now)
        takers = sorted(self._takers)
        share: list[WantedBlock] = []
        for _, wanted in self._posts.values():
            wanted[:] = [_with_error(entry, failed) for entry in wanted]
            share += [entry for entry in wanted if not entry.error and takers[entry.ino % len(takers)] == rid]
        return share

    def _expire(self, now: float) -> None:
        self._posts = {rid: post for rid, post in self._posts.items() if now - post[0] < LIFETIME}
        self._takers = {rid: seen for rid, seen in self._takers.items() if now - seen < LIFETIME}


def _with_error(entry: WantedBlock, failed: Sequence[WantedBlock]) -> WantedBlock:
    failure = next(filter(entry.is_failed_by, failed), entry)
    return entry._replace(error=failure.error, is_exact=failure.is_exact)
