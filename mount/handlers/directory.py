"""Directory listings on a node of a cluster, under cluster locks.

A READDIRPLUS reply includes the attributes of its entries, which the kernel caches along with the dentries.  They are
omitted if the kernel already has them, or would not cache them.
"""

from collections.abc import Awaitable, Callable, Mapping
from itertools import groupby
from typing import Any, NamedTuple

import trio

from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.client.volume.walks import AHEAD_MAX
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.unwritten import read_recounted_inode
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import Items
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.mount.control import tree
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, attributes_of
from scoutfs.mount.handlers.entries import EntryReader, Part
from scoutfs.mount.kernel_cache.directories import decode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

FIRST_LISTED, MOST_LISTED = 24, 1024
"""Initial and maximum number of entries to read for one reply.  The initial number fits into the smallest reply."""


class _Attributes(NamedTuple):
    """Inode of a listed entry, the generation of its lock when it was read, and its attributes for the reply."""

    inode: InodeItem
    generation: int
    entry: Entry


class Lister:
    """Builder of READDIRPLUS replies for all directories of a node.

    report: callback for corruption that a listing skips
    """

    def __init__(self, client: VolumeClient, cache: KernelInodeCache, report: Report) -> None:
        self._client = client
        self._cache = cache
        self._report = report
        self._reader = EntryReader(client, cache.directories)
        self._room = FIRST_LISTED  # estimated number of entries that fit into a reply

    async def hand_out(self, dir_ino: int, start: int, reply: DirectoryReply, pid: int) -> None:
        """Fill a reply with the entries from position `start` on, and record the inodes that the kernel will cache."""
        room = self._room
        part = await self._ask(dir_ino, self._reader.read, dir_ino, start, room, trio.current_time())
        for error in part.damaged:
            self._report(f"listing directory {dir_ino}", error)
        attributes: Mapping[int, _Attributes] = {}
        if part.outdated and self._cache.keeps_dentries(dir_ino, part.generation):
            # If another node has just used the directory, it probably holds the locks of the entries too.  Do not take
            # them away for attributes that the listing can do without.
            is_quiet = not self._cache.was_taken(dir_ino)
            if is_quiet:
                self._client.walks.listed(dir_ino, part.inos, is_first=start <= 0)
            attributes = await self._attributes(part, all=is_quiet)
        # A listing makes the kernel invalidate the directory's atime.
        self._cache.directories.outdate(dir_ino)
        # No checkpoint from here on, or a lock could be revoked before the kernel gets the reply.
        if not self._cache.listed(dir_ino, part.generation, pid):
            attributes = {}
        fitted = self._fill(reply, dir_ino, pid, part, attributes)
        if fitted < len(part.encoded):
            self._room = fitted + 2
        elif fitted >= room:
            # The reply may have had room for more, so read more next time.
            self._room = min(2 * room, MOST_LISTED)

    def _ask[Result](self, ino: int, question: Callable[..., Result], *arguments: Any) -> Awaitable[Result]:
        """Return the result of `question(items, *arguments)` under the lock of an inode."""
        return self._client.ask(inode_request(ino // LOCK_GROUP, LockMode.READ), question, *arguments)

    def _fill(
        self, reply: DirectoryReply, dir_ino: int, pid: int, part: Part, attributes: Mapping[int, _Attributes]
    ) -> int:
        """Add entries to the reply until it is full; return the number added."""
        at = 0
        encoded = part.encoded
        for index, ino in enumerate(part.inos if attributes else ()):
            seen = attributes.get(ino)
            if seen is None:
                continue
            at = reply.add_names(encoded, at, index)
            if at < index or not self._add(reply, dir_ino, pid, encoded[index], seen):
                return at
            at += 1
        return reply.add_names(encoded, at, len(encoded))

    def _add(self, reply: DirectoryReply, dir_ino: int, pid: int, encoded: bytes, seen: _Attributes) -> bool:
        """Add an entry with attributes to the reply; return False if there is no room for it."""
        ino, next_pos, _, name = decode(encoded)
        cache = self._cache
        entry = seen.entry
        timeout = cache.keep_name(dir_ino, name, ino, pid)
        entry.entry_timeout = timeout
        entry.st_size, attr_timeout = cache.remember_entry(seen.inode, seen.generation)
        entry.show_atime(cache.known(ino).atime_shown(seen.inode))
        entry.attr_timeout = attr_timeout
        fits = reply.add(name, entry, next_pos)
        if fits:
            cache.introduced(dir_ino, ino, attr_timeout > 0 and timeout > 0, seen.inode.is_directory)
            if seen.inode.is_directory:
                cache.directory_names.add(dir_ino, name, ino)
        else:
            cache.forget(ino, 1)
        return fits

    async def _attributes(self, part: Part, *, all: bool) -> dict[int, _Attributes]:
        """Read the attributes of the outdated inodes in `part`, by inode number.  Unreadable inodes are omitted.

        all: acquire the locks that the node does not hold yet, if they are few; otherwise omit their inodes
        """
        inos = sorted(ino for ino in part.outdated if ino < tree.FIRST_INO)
        groups = {ino // LOCK_GROUP for ino in inos}
        # `ls` of many homes must not disturb the host of each.
        if all and len(groups) > AHEAD_MAX:
            all = sum(not self._client.generation(group * LOCK_GROUP) for group in groups) <= AHEAD_MAX
        if all:
            self._client.lock_ahead(groups, LockMode.READ)
        found = {}
        for number, group in groupby(inos, lambda ino: ino // LOCK_GROUP):
            some = list(group)
            if not all and not self._client.is_free(inode_request(number, LockMode.READ)):
                continue
            inodes = await self._ask(some[0], _read_all, some, self._client.fmt_vers)
            generation = self._client.generation(some[0])
            for ino, inode in inodes.items():
                if isinstance(inode, ScoutfsError):
                    # A corrupt inode is listed without attributes.
                    self._report(f"inode {ino} of a directory", inode)
                    continue
                # So is an inode whose values stat(2) cannot represent.
                try:
                    found[ino] = _Attributes(inode, generation, attributes_of(inode, 0))
                except OSError:
                    continue
        return found


class OpenDirectory:
    """Open directory.

    Its cookies are readdir positions (spec 06 §3.3), so concurrent changes never make it repeat or skip other entries.

    pid: the reading thread; most handles keep no state, so each READDIRPLUS has its own instance
    """

    def __init__(self, lister: Lister, ino: int, pid: int) -> None:
        self._pid = pid
        self._lister = lister
        self.ino = ino

    async def readdir(self, start: int, reply: DirectoryReply) -> None:
        """Fill a reply with the current entries from position `start` on."""
        await self._lister.hand_out(self.ino, start, reply, self._pid)


def _read_all(items: Items, inos: list[int], fmt_vers: int) -> dict[int, InodeItem | ScoutfsError]:
    """Return {number: inode} for the inodes that exist, with the error in place of each corrupt one."""
    found: dict[int, InodeItem | ScoutfsError] = {}
    for ino in inos:
        try:
            if (inode := read_recounted_inode(items, ino, fmt_vers)) is not None:
                found[ino] = inode
        except RootsNeeded, StaleBlockError:
            raise  # this is not corruption: the read will be retried with newer roots
        except ScoutfsError as error:
            found[ino] = error
    return found
