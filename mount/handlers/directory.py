# cython: annotation_typing=False, auto_pickle=False
"""Directory listings on a node of a cluster, under cluster locks.

A READDIRPLUS reply includes the attributes of its entries, which the kernel caches along with the dentries.  They are
omitted if the kernel already has them, or would not cache them.
"""

from __future__ import annotations

from itertools import groupby

import trio

from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.client.volume.retry import Soon, after
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.client.volume.walks import AHEAD_MAX
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.unwritten import read_recounted_inode
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import Items
from scoutfs.files.long_scans import ScanPaused
from scoutfs.files.store import inode_request, read_lock
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.mount.control import tree
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import DirectoryReply
from scoutfs.mount.kernel_cache.entries import EntryReader, Part
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.replies import Replies

FIRST_LISTED, MOST_LISTED = 24, 1024
"""Initial and maximum number of entries to read for one reply.  The initial number fits into the smallest reply."""


class Lister:
    """Builder of READDIRPLUS replies for all directories of a node.

    report: callback for corruption that a listing skips
    """

    def __init__(self, client: VolumeClient, cache: KernelInodeCache, replies: Replies, report: Report) -> None:
        self._client = client
        self._cache = cache
        self._replies = replies
        self._report = report
        self._reader = EntryReader(client, cache.directories)
        self._room = FIRST_LISTED  # estimated number of entries that fit into a reply

    def hand_out(self, dir_ino: int, start: int, reply: DirectoryReply, pid: int) -> Soon[None]:
        """Fill a reply with the entries from position `start` on.  Raises Wait."""
        now = trio.current_time()
        part = self._client.try_ask(read_lock(dir_ino), self._reader.read, dir_ino, start, self._room, now)
        for error in part.damaged:
            self._report(f"listing directory {dir_ino}", error)
        groups: dict[int, list[int]] = {}
        takes_locks = False
        if part.outdated and self._cache.keeps_dentries(dir_ino, part.generation):
            inos = sorted(ino for ino in part.outdated if ino < tree.FIRST_INO)
            groups = {group: list(some) for group, some in groupby(inos, lambda ino: ino // LOCK_GROUP)}
            # If another node has just used the directory, it probably holds the locks of the entries too.  Do not take
            # them away for attributes that the listing can do without.
            takes_locks = not self._cache.was_taken(dir_ino)
        if takes_locks:
            self._client.walks.listed(dir_ino, part.inos, is_first=start <= 0)
        missing = [group for group in groups if not self._client.generation(group * LOCK_GROUP)]
        # `ls` of many homes must not disturb the host of each.
        step = self._lock(missing) if takes_locks and 0 < len(missing) <= AHEAD_MAX else None
        return after(step, self._fill, reply, dir_ino, pid, part, groups)

    async def _lock(self, groups: list[int]) -> None:
        self._client.lock_ahead(groups, LockMode.READ)
        for group in groups:
            await self._client.ask(inode_request(group, LockMode.READ), lambda items: None)

    def _fill(self, reply: DirectoryReply, dir_ino: int, pid: int, part: Part, groups: dict[int, list[int]]) -> None:
        """Add entries, with the attributes of the inodes in `groups` whose locks are at hand.  Raises Wait."""
        found: dict[int, InodeItem] = {}
        for group, inos in groups.items():
            request = inode_request(group, LockMode.READ)
            if self._client.is_free(request):
                for ino, inode in self._client.try_ask(request, _read_all, inos, self._client.fmt_vers).items():
                    if isinstance(inode, ScoutfsError):
                        self._report(f"inode {ino} of a directory", inode)  # it is listed without attributes
                    else:
                        found[ino] = inode
        inodes = {index: found[ino] for index, ino in enumerate(part.inos) if ino in found} if found else {}
        fitted = self._replies.listing(reply, dir_ino, pid, part.generation, part.encoded, inodes)
        if fitted < len(part.encoded):
            self._room = fitted + 2
        elif fitted >= self._room:
            # The reply may have had room for more, so read more next time.
            self._room = min(2 * self._room, MOST_LISTED)


class OpenDirectory:
    """Open directory.

    Its cookies are readdir positions (spec 06 §3.3), so concurrent changes never make it repeat or skip other entries.

    pid: the reading thread; most handles keep no state, so each READDIRPLUS has its own instance
    """

    def __init__(self, lister: Lister, ino: int, pid: int) -> None:
        self._pid = pid
        self._lister = lister
        self.ino = ino

    def readdir(self, start: int, reply: DirectoryReply) -> Soon[None]:
        """Fill a reply with the current entries from position `start` on.  Raises Wait."""
        return self._lister.hand_out(self.ino, start, reply, self._pid)


def _read_all(items: Items, inos: list[int], fmt_vers: int) -> dict[int, InodeItem | ScoutfsError]:
    """Return {number: inode} for the inodes that exist, with the error in place of each corrupt one."""
    found: dict[int, InodeItem | ScoutfsError] = {}
    for ino in inos:
        try:
            if (inode := read_recounted_inode(items, ino, fmt_vers)) is not None:
                found[ino] = inode
        except (RootsNeeded, StaleBlockError, ScanPaused):
            raise  # this is not corruption: the read will be repeated
        except ScoutfsError as error:
            found[ino] = error
    return found
