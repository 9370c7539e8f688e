"""Fast lookups of single items that belong to an inode."""

from scoutfs.metadata.snapshot import Snapshot

class PointReader:
    """Reader that looks up single items in a snapshot.  It raises the same errors as the snapshot."""

    passed: int
    """Number of deletion items that lookups have passed so far."""

    def __init__(self, snapshot: Snapshot) -> None: ...
    def first(self, low: bytes, high: bytes) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `low` to `high`, or None.  Both must be keys of the same inode."""
