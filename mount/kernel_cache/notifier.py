"""Notices to the other nodes that have an inode cached (spec 07 §3.13).

A node needs the lock of an inode to cache it.  So while this node keeps the write lock of a group, the others can only
lose inodes of that group, and one response tells for which of them a notice is unnecessary.
"""

from dataclasses import dataclass

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.store import inode_request
from scoutfs.format.notices import Notice
from scoutfs.locks.ranges import LOCK_GROUP

_ALL = (1 << LOCK_GROUP) - 1


@dataclass(slots=True)
class _Tenure:
    """Time for which this node keeps one write lock.  `elsewhere` is the bitmap of what others may have cached."""

    elsewhere: int = _ALL


class Notifier:
    """Sender of a node's notices.  Use it from a single event loop."""

    def __init__(self, client: VolumeClient) -> None:
        self._client = client
        self._tenures: dict[int, _Tenure] = {}

    async def tell(self, notice: Notice) -> None:
        """Wait until each node that has the inode cached has acted on a notice; see `Notices.send`."""
        group, bit = divmod(notice.ino, LOCK_GROUP)
        is_held = self._client.is_free(inode_request(group))
        tenure = self._tenures.setdefault(group, _Tenure()) if is_held else _Tenure()
        if tenure.elsewhere >> bit & 1 and (elsewhere := await self._client.notices.send(notice)) is not None:
            tenure.elsewhere &= elsewhere

    def created(self, ino: int) -> None:
        """Record that this node has created an inode, without a checkpoint since.  No other node can know it yet."""
        group, bit = divmod(ino, LOCK_GROUP)
        if (tenure := self._tenures.get(group)) is None:
            tenure = self._tenures[group] = _Tenure()
        tenure.elsewhere &= ~(1 << bit)

    def lock_moved(self, group: int) -> None:
        """Record that this node is giving up the write lock of a group."""
        self._tenures.pop(group, None)
