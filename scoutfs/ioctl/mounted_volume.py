"""Interface through which archivers access a mounted volume by inode number (spec 06 §11.3); part of `scoutfs.api`."""

import errno
import os
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import batched, groupby, islice, starmap
from types import SimpleNamespace
from typing import NamedTuple, Self, cast

from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.errors import DamagedItem
from scoutfs.files.inode import BLOCK_SIZE, Inode, decode_inode
from scoutfs.files.items import NUMBER_MAX, Items, damaged, fs_key
from scoutfs.files.namespace.links import links, read_target
from scoutfs.files.quota_rules import Rule, decode_rule, encode_rule
from scoutfs.files.xattr.indexes import IndexedInode, Total
from scoutfs.files.xattr.reading import read_xattrs
from scoutfs.format import ioctl as abi
from scoutfs.format import space
from scoutfs.format.block import BlockError
from scoutfs.format.keys import FsType
from scoutfs.format.quota import QuotaRule
from scoutfs.format.recalls import UNIT_BLOCKS
from scoutfs.format.uses import ENTRY, FileUse, parse_entries
from scoutfs.host import linux
from scoutfs.host.quoting import printable
from scoutfs.ioctl.client import ROOM, MountedPath

USER_XATTRS_MAX = 1 << 20
"""Maximum bytes of `user.` attributes in a `Description`.

Without a limit, any user could make it arbitrarily large.
"""
NAMES_MAX = 4 << 20
"""Maximum bytes of link names in a `Description`, enough for over 50,000 short names.

Each name counts as its length plus `_NAME_COST`.
"""

_NAME_COST = 64
_OFFLINE_WAITS = 7 | abi.WAITS_REMOTELY
_TYPE_AT = 9
"""Offset of the type in the sort form of a key."""
_INODE = int(FsType.INODE)
_XATTR = int(FsType.XATTR)
_LINK_BACKREF = int(FsType.LINK_BACKREF)
_SYMLINK = int(FsType.SYMLINK)
_DATA_EXTENT = int(FsType.DATA_EXTENT)


class Description(NamedTuple):
    """An inode together with its extended attributes, links and other metadata.

    xattrs: values by name, including hidden attributes and ACLs
    names: (directory inode number, name) of each hard link
    target: target of a symbolic link
    lacks_xattrs: True if `user.` attributes beyond the first 1 MiB were omitted
    extents: all extents if the same request returned them, otherwise None
    lacks_names: True if links beyond `NAMES_MAX` were omitted
    """

    inode: Inode
    xattrs: dict[bytes, bytes]
    names: list[tuple[int, bytes]]
    target: bytes = b""
    lacks_xattrs: bool = False
    extents: list[DataExtent] | None = None
    lacks_names: bool = False


class BlockedCall(NamedTuple):
    """System call by the user `uid` that is waiting for byte `offset` of an offline file, or for free space.

    is_read_only: the caller cannot change the file, so the rest of it may stay offline
    program: printable name of the caller's process; empty if it is unknown
    """

    ino: int
    offset: int
    uid: int
    needs_space: bool
    is_read_only: bool = False
    program: str = ""


class MountedVolume:
    """Mounted volume, accessed through a descriptor for `path`.  Requires root, and may be shared between threads.

    If `path` is a regular file, every request fails with EIO once the node has been fenced, even after it rejoins.  The
    constructor and all methods raise ScoutfsError.  Offsets and lengths are in bytes.

    name: name of the mount in messages; defaults to `path`
    forces_commits: `changes`, `indexed` and `totals` first make all nodes commit what `fsync` has returned for.  A
        program that polls should turn this off, and then sees such changes within 10 seconds.
    """

    CHANGES_MAX = ROOM // abi.WalkEntry.sizeof()
    RUNS_MAX = abi.RUNS_MAX

    def __init__(self, path: str | os.PathLike[str], name: str = "", *, forces_commits: bool = True) -> None:
        with ExitStack() as stack:
            self._mount = stack.enter_context(MountedPath(path, name, forces_commits=forces_commits))
            self._fd = self._mount.descriptor()
            self._call = self._mount.call
            self._serial = 0
            self._blocks = SimpleNamespace(device=SimpleNamespace(path=name or path))
            self._open = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()

    def fileno(self) -> int:
        """Return the read-only file descriptor for `path`."""
        return self._fd

    # -- the volume ----------------------------------------------------------------------------------------------------

    def sync(self) -> None:
        """Commit all of this node's changes.

        Raises ScoutfsError (EIO) if a fence has discarded changes and the caller has not been notified yet.
        """
        self._mount.sync()

    def commit(self) -> None:
        """Commit all of this node's changes.

        Unlike `sync`, this leaves a pending error about lost changes unreported.
        """
        self._mount.commit()

    def data_space(self) -> tuple[int, int]:
        """Return (free bytes, total bytes) of the data device, as `df` shows them."""
        fields = self._call(abi.GET_SPACE).fields
        return fields["free_data_blocks"] * BLOCK_SIZE, fields["total_data_blocks"] * BLOCK_SIZE

    def changes(self, seq: int, ino: int = 0) -> tuple[int, list[IndexedInode]]:
        """Return the stable seq, and up to `CHANGES_MAX` entries of the meta_seq index, starting at (`seq`, `ino`).

        Transactions after the stable seq are each committed atomically, but in any order.  A description that is
        fetched afterwards is at least as new as these entries.
        """
        reply = self._call(abi.WALK_CHANGES, seq=seq, ino=ino, room=self.CHANGES_MAX)
        return reply.fields["seq"], [IndexedInode(each["seq"], each["ino"]) for each in reply.entries(abi.WalkEntry)]

    def indexed(
        self, major: int, last_minor: int = NUMBER_MAX, first: tuple[int, int] = (0, 0)
    ) -> Iterator[tuple[int, int]]:
        """Yield (minor, inode number) for the committed `indx` attributes with the given major, in ascending order.

        first: (minor, inode number) at which to start
        """
        start = {"major": major, "minor": first[0], "ino": first[1]}
        last = {"major": major, "minor": last_minor, "ino": NUMBER_MAX}
        room = ROOM // abi.IndexEntry.sizeof()
        while found := self._call(abi.READ_XATTR_INDEX, first=start, last=last, room=room).entries(abi.IndexEntry):
            yield from ((each["minor"], each["ino"]) for each in found)
            start = {**found[-1], "ino": found[-1]["ino"] + 1}

    def totals(self, first_number: int) -> Iterator[Total]:
        """Yield the committed `totl` totals whose three-number name starts with `first_number`."""
        first = [first_number, 0, 0]
        while found := self._call(abi.READ_XATTR_TOTALS, first=first, room=ROOM).entries(abi.TotalEntry):
            for each in found:
                if each["name"][0] != first_number:
                    return
                yield Total(tuple(each["name"]), each["total"], each["count"])
            first = [*found[-1]["name"][:2], found[-1]["name"][2] + 1]

    def quota_rules(self) -> list[Rule]:
        """Return all quota rules."""
        rules: list[Rule] = []
        size = QuotaRule.sizeof()
        position = {"room": ROOM // size}
        while (reply := self._call(abi.GET_QUOTA_RULES, **position)).result:
            rules += [decode_rule(reply.rows[at : at + size]) for at in range(0, reply.result * size, size)]
            position = reply.fields
        return rules

    def quota_version(self) -> int:
        """Return a number that changes whenever the quota rules may have changed, or 0 if the mount cannot tell.

        Call this before `quota_rules`.  Their result is current for as long as the same nonzero number is returned.
        """
        return int(self._call(abi.GET_QUOTA_VERSION).fields["version"])

    def add_quota_rule(self, rule: Rule) -> None:
        """Add a quota rule.  Fails with EEXIST if the volume already has it."""
        self._call(abi.ADD_QUOTA_RULE, rule=encode_rule(rule))

    def delete_quota_rule(self, rule: Rule) -> None:
        """Delete a quota rule.  Fails with ENOENT if the volume does not have it."""
        self._call(abi.DEL_QUOTA_RULE, rule=encode_rule(rule))

    # -- files ---------------------------------------------------------------------------------------------------------

    def own_inode(self) -> Inode:
        """Return the inode of `path` itself.  This does not require root."""
        size, _, item = self._call(abi.GET_INODE, ino=self._mount.status.st_ino)
        return decode_inode(self._mount.status.st_ino, item[:size], 2)

    def describe(self, ino: int, *, committed: bool = False, lasting: bool = False) -> Description | None:
        """Return an inode with its metadata, or None if it does not exist.

        committed: read the committed state, up to a second old, without taking a cluster lock from another node
        lasting: ensure that the `data_version` never refers to different contents, even after a crash; may commit
        """
        flags = committed * abi.ITEMS_COMMITTED | lasting * abi.ITEMS_LASTING
        return self._decoded(ino, self._items(ino, flags, fs_key(0, FsType.INODE), FsType.SYMLINK), None)

    def describe_all(self, inos: Iterable[int]) -> Iterator[tuple[int, Description | ScoutfsError | None]]:
        """Yield (inode number, committed description) for each inode; an unreadable one yields its EIO error instead.

        Each request fetches up to 16 KiB of descriptions, so `inos` is consumed ahead of the results.
        """
        rest = iter(inos)
        batch: list[int] = []
        count = abi.MANY_INODES_MAX
        while batch := [*batch, *islice(rest, abi.MANY_INODES_MAX - len(batch))]:
            try:
                found = self._describe_first(batch[:count])
                if found:
                    # Ask for only a few more than fit last time: the node also spends time on those that do not fit.
                    count = len(found) * 5 // 4 + 8
                    singles = []
                else:
                    # The first inode is too large for one request, so fetch it separately.
                    singles = batch[:1]
            except ScoutfsError as error:
                # Fall back to one inode at a time.  That shows which one is damaged.
                if error.errno != errno.EIO:
                    raise
                found = []
                singles = batch
            yield from zip(batch, found)
            yield from ((ino, self._describe_or_error(ino)) for ino in singles)
            batch = batch[len(found) + len(singles) :]

    def uses(self, inos: Iterable[int], *, local: bool = False) -> dict[int, FileUse]:
        """Return how each file was used recently, as far as the nodes remember.

        This takes no cluster lock, but waits like a request for one while the leader or any node does not answer.

        local: ask only this node, without waiting
        """
        found = dict.fromkeys(inos, FileUse())
        for batch in batched(list(found), abi.USES_MAX, strict=False):
            numbers = struct.pack(f"<{len(batch)}Q", *batch)
            reply = self._call(abi.GET_USES, os.O_RDONLY, numbers, count=len(batch), flags=local * abi.USES_LOCAL)
            found.update(zip(batch, parse_entries(reply.rows[: len(batch) * ENTRY.size], len(batch))))
        return found

    def extents(self, ino: int, offset: int = 0, *, committed: bool = False) -> Iterator[DataExtent]:
        """Yield a file's extents that end after `offset`, with their flags.  Any gaps between them are holes.

        If the file changes during the iteration, later extents may overlap earlier ones.
        """
        after = fs_key(ino, FsType.DATA_EXTENT, offset // BLOCK_SIZE)
        for pair in self._items(ino, committed * abi.ITEMS_COMMITTED, after, FsType.DATA_EXTENT):
            yield from read_extents(self._as_items(iter([pair])), ino, NUMBER_MAX)

    def open(self, ino: int, flags: int = os.O_RDONLY) -> int:
        """Open any inode except the root by number, and return the descriptor.  Fails with ESTALE if it is unlinked.

        The descriptor does not count as a reader of the file, and `norecall` does not refuse it.
        """
        flags |= os.O_NOATIME | abi.O_IOCTLS | os.O_CLOEXEC
        try:
            return linux.open_by_handle(self._fd, 0x81, struct.pack("<Q8x", ino), flags)
        except OSError as error:
            raise ScoutfsError(f"inode {ino}: {error.strerror}", error.errno or errno.EIO) from error

    def read(self, ino: int, offset: int, length: int) -> bytes:
        """Return up to 1 MiB of a file; fewer than `length` bytes only at EOF.  Fails with ENODATA if any are offline.

        Unlike read(2) and close(2), this never waits for a writer of the file, which may be waiting for the archiver.
        """
        return self._mount.read(ino, offset, length)

    def set_hidden(self, ino: int, xattrs: Mapping[bytes, bytes | None], data_version: int = 0) -> None:
        """Set up to 15 KiB of hidden attributes in one request, without changing the ctime.  None removes an attribute.

        Fails with ESTALE if a `data_version` is given and does not match the file's.
        """
        data = abi.build_pairs(xattrs.items())
        if len(data) > ROOM:
            raise ScoutfsError(f"{len(data)} bytes of attributes do not fit one request", errno.E2BIG)
        self._call(abi.SET_HIDDEN, os.O_RDONLY, data, ino=ino, data_version=data_version, room=len(data))

    def set_attributes(self, ino: int, *, size_offline: bool = False, **new: int) -> Inode | None:
        """Set `ctime`, `crtime`, `retention` or `project_id`, and for a new file also `data_version` and `size`.

        Returns the changed inode; None if nothing is given.
        """
        size, _, item = self._call(abi.SET_INODE_ATTR_X, ino=ino, flags=size_offline, **abi.attribute_fields(new))
        return decode_inode(ino, item[:size], 2) if size else None

    def release(self, ino: int, offset: int, length: int, data_version: int) -> None:
        """Take whole blocks offline, discarding their data.  Fails with ESTALE if `data_version` does not match."""
        self._call(abi.RELEASE_INODE, ino=ino, offset=offset, length=length, data_version=data_version)

    def stage(self, ino: int, offset: int, data: bytes, data_version: int, limit: int = 0) -> None:
        """Write back offline data, in whole blocks except at EOF.  Fails with ESTALE if `data_version` differs.

        limit: if not 0, no blocks are preallocated past this offset, which must be within 16 TiB of `offset`
        """
        self._mount.stage(offset, data, data_version, ino, limit)

    def punch_offline(self, ino: int, offset: int, length: int, data_version: int) -> None:
        """Turn offline blocks into a hole, even in a retained file.  Fails with EINVAL if any block is allocated."""
        self._call(abi.PUNCH_INODE, ino=ino, offset=offset, length=length, data_version=data_version)

    def stage_runs(self, ino: int, runs: Sequence[tuple[int, bytes]], data_version: int) -> None:
        """Do as `stage` for up to `RUNS_MAX` ascending (offset, data), which together have at most 1 MiB."""
        self._mount.stage_runs(ino, runs, data_version)

    def punch_runs(self, ino: int, runs: Iterable[tuple[int, int]], data_version: int) -> None:
        """Do as `punch_offline` for ascending (offset, length).  An allocated block ends its range without an error."""
        for some in batched(runs, abi.RUNS_MAX, strict=False):
            rows = b"".join(starmap(abi.RUN.pack, some))
            try:
                self._call(abi.PUNCH_RUNS, os.O_RDONLY, rows, ino=ino, data_version=data_version, count=len(some))
            except ScoutfsError as error:
                if error.errno != errno.ENOTTY:  # ENOTTY: the node runs version 0.4.0
                    raise
                for offset, length in some:
                    self._punch_unless_allocated(ino, offset, length, data_version)

    def _punch_unless_allocated(self, ino: int, offset: int, length: int, data_version: int) -> None:
        try:
            self.punch_offline(ino, offset, length, data_version)
        except ScoutfsError as error:
            if error.errno != errno.EINVAL:
                raise

    # -- waiters -------------------------------------------------------------------------------------------------------

    def waiters(self) -> list[BlockedCall]:
        """Wait up to a second for another system call to block, and return all calls that are waiting for an archiver.

        A node that is polled continuously also lists the calls on nodes without an archiver.
        """
        reply = self._call(abi.LISTEN_NAMED, serial=self._serial, room=ROOM // abi.ListenEntry.sizeof())
        self._serial = reply.fields["serial"]
        return [
            BlockedCall(
                entry["ino"],
                entry["block"] * BLOCK_SIZE,
                entry["uid"],
                needs_space=entry["op"] == abi.WAITS_FOR_SPACE,
                is_read_only=entry["op"] & abi.WAITS_READ_ONLY != 0,
                program=printable(entry["program"].rstrip(b"\0")),
            )
            for entry in reply.entries(abi.ListenEntry)
            if entry["op"]
        ]

    def want_recall(self) -> None:
        """Make reads through `fileno` recall the whole file, even with `norecall`.  This does not require root."""
        self._call(abi.WANT_RECALL)

    def fail_waiters(self, ino: int, error: int, *, for_space: bool = False, like: BlockedCall | None = None) -> None:
        """Fail the system calls that are waiting for a file's offline data, with the errno `error`.

        for_space: fail the calls that are waiting for free space instead
        like: fail only the calls that need the same as this one: the whole file, or the same MiB of it
        """
        ops = abi.WAITS_FOR_SPACE if for_space else _OFFLINE_WAITS
        scope = abi.FAIL_ALL if like is None else abi.FAIL_UNIT if like.is_read_only else abi.FAIL_WHOLE
        unit = like.offset // (UNIT_BLOCKS * BLOCK_SIZE) if like else 0
        self._call(abi.FAIL_WAITERS, ino=ino, error=error, ops=ops, scope=scope, unit=unit.to_bytes(6, "little"))

    def serve_space(self, plan: space.SpacePlan) -> space.SpaceReport | None:
        """Offer to free space for the cluster's queue.  Returns None if this node or the leader runs version 0.4.0."""
        data = space.build_plan(plan)
        try:
            size, _, rows = self._call(abi.SERVE_SPACE, os.O_RDONLY, data, count=len(data))
        except ScoutfsError as error:
            if error.errno != errno.ENOTTY:
                raise
            return None
        return space.parse_report(rows[:size]) if size else None

    def await_shortage(self, seconds: float) -> None:
        """Wait until a request of any node is waiting for free space, but no longer than `seconds`."""
        self._call(abi.AWAIT_SHORTAGE, milliseconds=int(1000 * seconds))

    def _describe_first(self, inos: list[int]) -> list[Description | None]:
        """Return the descriptions of as many leading inodes as fit into one request."""
        numbers = struct.pack(f"<{len(inos)}Q", *inos)
        size, _, rows = self._call(abi.GET_MANY_ITEMS, os.O_RDONLY, numbers, count=len(inos), room=ROOM)
        found: list[Description | None] = []
        pairs: list[tuple[bytes, bytes]] = []
        for key, value in abi.parse_pairs(rows[:size]):
            if value is None:
                found.append(self._decoded(inos[len(found)], pairs, []))
                pairs = []
            else:
                pairs.append((key, value))
        return found

    def _describe_or_error(self, ino: int) -> Description | ScoutfsError | None:
        try:
            return self.describe(ino, committed=True)
        except ScoutfsError as error:
            if error.errno != errno.EIO:
                raise
            return error

    def _decoded(
        self, ino: int, pairs: Iterable[tuple[bytes, bytes]], extents: list[DataExtent] | None
    ) -> Description | None:
        """Decode an inode's items into a description.  Pass an empty list as `extents` to collect the extents too."""
        found = None
        for type, group in groupby(pairs, lambda pair: pair[0][_TYPE_AT]):
            if type == _INODE:
                found = Description(self._inode(ino, *next(group)), {}, [], b"", False, extents)
            elif found is None:
                break
            elif type == _XATTR:
                room = USER_XATTRS_MAX
                for name, value in self._xattrs(found.inode, group):
                    if name.startswith(b"user."):
                        room -= len(name) + len(value)
                        if room < 0:
                            continue
                    found.xattrs[name] = value
                if room < 0:
                    found = found._replace(lacks_xattrs=True)
            elif type == _LINK_BACKREF:
                room = NAMES_MAX
                for link in links(self._as_items(group), ino):
                    room -= len(link.name) + _NAME_COST
                    if room < 0:
                        found = found._replace(lacks_names=True)
                        break
                    found.names.append((link.dir_ino, link.name))
            elif type == _SYMLINK and found.inode.nlink:
                found = found._replace(target=read_target(self._as_items(group), found.inode))
            elif type == _DATA_EXTENT and extents is not None:
                extents += read_extents(self._as_items(group), ino, NUMBER_MAX)
        return found

    def _xattrs(self, inode: Inode, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        try:
            yield from read_xattrs(self._as_items(pairs), inode.ino)
        except DamagedItem:
            if inode.nlink:  # a deletion takes several transactions, and one may end within an attribute
                raise

    def _inode(self, ino: int, key: bytes, value: bytes) -> Inode:
        try:
            return decode_inode(ino, value, 2)
        except BlockError as error:
            damaged(self._as_items(iter([])), key, error)

    def _items(self, ino: int, flags: int, after: bytes, last_type: FsType) -> Iterator[tuple[bytes, bytes]]:
        while True:
            size, _, rows = self._call(abi.GET_ITEMS, ino=ino, flags=flags, after=after, last_type=last_type, room=ROOM)
            for key, value in abi.parse_pairs(rows[:size]):
                if value is None:
                    break
                after = key
                yield key, value
            else:
                return

    def _as_items(self, pairs: Iterator[tuple[bytes, bytes]]) -> Items:
        """Wrap (key, value) pairs in the `Items` interface that the decoders in `scoutfs.files` expect."""
        return cast(Items, SimpleNamespace(items=lambda first, last: pairs, blocks=self._blocks))
