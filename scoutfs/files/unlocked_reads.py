"""The proof that file data which was read without a lock belongs to its file.

A block that a file gives up goes to another file only after a commit, even if an intent log has recorded the change.
Every commit changes the roots in the superblock.  So a reader looks at the superblock *after* it has read the data.
The data counts if the roots are still those that led to it, or if the new ones give the same `DataLocation`.
"""

import errno
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extent_map import Piece
from scoutfs.files.inode import Inode
from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.metadata.forest import super_roots
from scoutfs.metadata.snapshot import Roots
from scoutfs.storage.volume import SUPER_OFFSET, Volume

ATTEMPTS = 50
"""Number of times that a range is read before the reader gives up on a file that every commit changes."""


class ChangedWhileRead(ScoutfsError):
    """A node has changed a file while it was being read without a lock (ESTALE)."""

    def __init__(self) -> None:
        text = "a node has changed the file while it was being read: try again, or read it on a normal mount"
        super().__init__(text, errno.ESTALE)


class DataLocation(NamedTuple):
    """The blocks of a range of a file.

    inode: includes the seq of the file's last transaction, which shows if the blocks were freed and have come back
    """

    inode: Inode
    pieces: list[Piece]


def has_same_contents(earlier: Inode, later: Inode) -> bool:
    """Return True if data that was read under two states of an inode fits together."""
    return (earlier.data_version, earlier.size) == (later.data_version, later.size)


class CurrentRoots:
    """Reader of the roots in a volume's superblock, which parses that block only if it has changed."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._last: tuple[bytes, Roots] | None = None

    def __call__(self) -> Roots:
        """Return the roots that the device has now.  Does blocking I/O; raises VolumeError or DeviceError."""
        volume = self._volume
        block = volume.meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
        last = self._last
        if last is None or last[0] != block:
            last = self._last = block, super_roots(volume)
        return last[1]
