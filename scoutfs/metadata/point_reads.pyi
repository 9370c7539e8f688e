"""Reads of single items of inodes."""

from scoutfs.metadata.snapshot import Snapshot

class PointReader:
    """Reader of single items from a snapshot, with its errors."""

    def __init__(self, snapshot: Snapshot) -> None: ...
    def first(self, low: bytes, high: bytes) -> tuple[bytes, bytes] | None:
        """Return key and value of the first item from `low` to `high`, keys of one inode; None if there is none."""
