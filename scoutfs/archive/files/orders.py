"""The administrator's orders to pause and to leave, which are xattrs of the root directory (spec 08 §1).  Pure.

Unlike the policy, they are not in the catalog, because they must not pass to a restored volume.
"""

from collections.abc import Mapping
from typing import NamedTuple

from scoutfs.archive.files.marks import PREFIX

PAUSED, LEAVING = PREFIX + b"paused", PREFIX + b"leaving"
RESUME = "scoutfs archive resume DIR"
NO_RELEASE = (
    "the volume is leaving its archive: finish that with scoutfs archive leave DIR, or stay with the option --cancel"
)


class ArchiveOrder(NamedTuple):
    """Order for the archive with the name `archive` of the volume `fsid`, given at `time` in seconds since 1970."""

    fsid: str
    archive: str
    time: int

    @classmethod
    def find(cls, xattrs: Mapping[bytes, bytes], name: bytes, fsid: str) -> ArchiveOrder | None:
        """Return the order in the xattr `name`, unless it is missing, malformed or copied from another volume."""
        match xattrs.get(name, b"").decode(errors="replace").split():
            case [holder, archive, time] if holder == fsid and time.isdecimal():
                return cls(fsid, archive, int(time))
        return None

    def build(self) -> bytes:
        """Encode the order."""
        return " ".join(map(str, self)).encode()
