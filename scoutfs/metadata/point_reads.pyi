"""Fast lookups of single items that belong to an inode."""

from scoutfs.metadata.snapshot import Snapshot

class PointReader:
    """Reader that looks up single items in a snapshot.  It raises the same errors as the snapshot."""

    passed: int
    """Number of deletion items that lookups have passed so far."""

    def __init__(self, snapshot: Snapshot, passed_max: int) -> None: ...
    def first(self, low: bytes, high: bytes) -> tuple[bytes, bytes | None] | None:
        """Return (key, value) of the first item from `low` to `high`, or None.  Both must be keys of the same inode.

        After `passed_max` deletion items, the search stops and returns (key of the last one, None).
        """
