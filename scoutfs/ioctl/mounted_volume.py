"""Requests of archivers to a mount, by inode number (spec 06 §11.3); part of `scoutfs.api`."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from itertools import groupby, islice
from types import SimpleNamespace
from typing import NamedTuple, Self, cast

from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.inode import BLOCK_SIZE, Inode, decode_inode
from scoutfs.files.items import NUMBER_MAX, Items, damaged, fs_key
from scoutfs.files.namespace.links import links, read_target
from scoutfs.files.quota_rules import Rule, decode_rule, encode_rule
from scoutfs.files.xattr.indexes import IndexedInode, Total
from scoutfs.files.xattr.reading import read_xattrs
from scoutfs.format import ioctl as abi
from scoutfs.format.block import BlockError
from scoutfs.format.keys import FsType
from scoutfs.format.quota import QuotaRule
from scoutfs.host import linux
from scoutfs.ioctl.client import ROOM, MountedPath

USER_XATTRS_MAX = 1 << 20
"""Bytes of `user.` attributes that a description has at most: any user can add more without a limit."""
NAMES_MAX = 4 << 20
"""Bytes of names, each with `_NAME_COST` more, that a description has at most.  That is over 50,000 short ones."""

_NAME_COST = 64
_OFFLINE_WAITS = 7 | abi.WAITS_REMOTELY
_TYPE_AT = 9
"""Offset of the type in the sort form of a key."""
_INODE, _XATTR, _LINK_BACKREF = int(FsType.INODE), int(FsType.XATTR), int(FsType.LINK_BACKREF)
_SYMLINK, _DATA_EXTENT = int(FsType.SYMLINK), int(FsType.DATA_EXTENT)


class Description(NamedTuple):
    """Inode with its metadata.

    xattrs: values by name, including hidden attributes and ACLs
    names: inode number of the directory, and name, of each link
    target: contents of a symbolic link
    lacks_xattrs: `user.` attributes beyond 1 MiB were left out
    extents: all extents, if they came with the same request; otherwise None
    lacks_names: the links beyond `NAMES_MAX` were left out
    """

    inode: Inode
    xattrs: dict[bytes, bytes]
    names: list[tuple[int, bytes]]
    target: bytes = b""
    lacks_xattrs: bool = False
    extents: list[DataExtent] | None = None
    lacks_names: bool = False


class BlockedCall(NamedTuple):
    """System call of the user `uid` that waits for the byte `offset` of an offline file, or for free space.

    is_remote: it waits on another node, which may see only committed changes
    """

    ino: int
    offset: int
    uid: int
    needs_space: bool
    is_remote: bool


class MountedVolume:
    """Mounted volume, reached through a descriptor of `path`.  Needs root; threads may share it.

    If `path` is a regular file, every request fails with EIO once the node was fenced, even after it has rejoined.  The
    constructor and all methods raise ScoutfsError.  Offsets and lengths are in bytes.

    name: the mount in messages, by default `path`
    """

    CHANGES_MAX = ROOM // abi.WalkEntry.sizeof()

    def __init__(self, path: str | os.PathLike[str], name: str = "") -> None:
        with ExitStack() as stack:
            self._mount = stack.enter_context(MountedPath(path, name))
            self._fd, self._call, self._serial = self._mount.descriptor(), self._mount.call, 0
            self._blocks = SimpleNamespace(device=SimpleNamespace(path=name or path))
            self._open = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()

    def fileno(self) -> int:
        """Return the descriptor of `path`, which is open for reading."""
        return self._fd

    # -- the volume ----------------------------------------------------------------------------------------------------

    def sync(self) -> None:
        """Commit all changes of this node.  Raises ScoutfsError (EIO) once if a fence has discarded changes."""
        self._mount.sync()

    def commit(self) -> None:
        """Commit all changes of this node, and leave the report of earlier losses to the program that needs it."""
        self._mount.commit()

    def data_space(self) -> tuple[int, int]:
        """Return the free and the total bytes of the data device, as of the last commits."""
        fields = self._call(abi.GET_SPACE).fields
        return fields["free_data_blocks"] * BLOCK_SIZE, fields["total_data_blocks"] * BLOCK_SIZE

    def changes(self, seq: int, ino: int = 0) -> tuple[int, list[IndexedInode]]:
        """Return the last stable seq, and up to `CHANGES_MAX` entries of the meta_seq index from a position on.

        Transactions after the stable one are committed in any order, each as a whole.  Later descriptions are at least
        as new as these entries.
        """
        reply = self._call(abi.WALK_CHANGES, seq=seq, ino=ino, room=self.CHANGES_MAX)
        return reply.fields["seq"], [IndexedInode(each["seq"], each["ino"]) for each in reply.entries(abi.WalkEntry)]

    def indexed(self, major: int, last_minor: int = NUMBER_MAX) -> Iterator[tuple[int, int]]:
        """Yield minor and inode number of the committed `indx` attributes with a major, ascending."""
        first, last = {"major": major, "minor": 0, "ino": 0}, {"major": major, "minor": last_minor, "ino": NUMBER_MAX}
        room = ROOM // abi.IndexEntry.sizeof()
        while found := self._call(abi.READ_XATTR_INDEX, first=first, last=last, room=room).entries(abi.IndexEntry):
            yield from ((each["minor"], each["ino"]) for each in found)
            first = {**found[-1], "ino": found[-1]["ino"] + 1}

    def totals(self, first_number: int) -> Iterator[Total]:
        """Yield the committed totals of `totl` attributes whose three numbers begin with `first_number`."""
        first = [first_number, 0, 0]
        while found := self._call(abi.READ_XATTR_TOTALS, first=first, room=ROOM).entries(abi.TotalEntry):
            for each in found:
                if each["name"][0] != first_number:
                    return
                yield Total(tuple(each["name"]), each["total"], each["count"])
            first = [*found[-1]["name"][:2], found[-1]["name"][2] + 1]

    def quota_rules(self) -> list[Rule]:
        """Return all quota rules."""
        rules, size = list[Rule](), QuotaRule.sizeof()
        position = {"room": ROOM // size}
        while (reply := self._call(abi.GET_QUOTA_RULES, **position)).result:
            rules += [decode_rule(reply.rows[at : at + size]) for at in range(0, reply.result * size, size)]
            position = reply.fields
        return rules

    def add_quota_rule(self, rule: Rule) -> None:
        """Add a quota rule; EEXIST if the volume has it."""
        self._call(abi.ADD_QUOTA_RULE, rule=encode_rule(rule))

    def delete_quota_rule(self, rule: Rule) -> None:
        """Delete a quota rule; ENOENT if the volume lacks it."""
        self._call(abi.DEL_QUOTA_RULE, rule=encode_rule(rule))

    # -- files ---------------------------------------------------------------------------------------------------------

    def own_inode(self) -> Inode:
        """Return the inode of `path`; this needs no privileges."""
        size, _, item = self._call(abi.GET_INODE, ino=self._mount.status.st_ino)
        return decode_inode(self._mount.status.st_ino, item[:size], 2)

    def describe(self, ino: int, *, committed: bool = False, lasting: bool = False) -> Description | None:
        """Return an inode with its metadata, None if it does not exist.

        committed: take no cluster lock, and so disturb no other node; the result may be a second older than the commits
        lasting: the `data_version` never stands for other contents, even after a crash; this may need a commit
        """
        flags = committed * abi.ITEMS_COMMITTED | lasting * abi.ITEMS_LASTING
        return self._decoded(ino, self._items(ino, flags, fs_key(0, FsType.INODE), FsType.SYMLINK), None)

    def describe_all(self, inos: Iterable[int]) -> Iterator[tuple[int, Description | ScoutfsError | None]]:
        """Yield each inode number with its committed description, or with the error (EIO) if that cannot be read.

        One request fetches up to 16 KiB of descriptions, so `inos` is consumed ahead of the results.
        """
        rest, batch, count = iter(inos), list[int](), abi.MANY_INODES_MAX
        while batch := [*batch, *islice(rest, abi.MANY_INODES_MAX - len(batch))]:
            try:
                found = self._describe_first(batch[:count])
                # the node also spends time on the inodes that do not fit
                count = len(found) * 5 // 4 + 8 if found else count
                # an inode that does not fit one request takes several of its own
                singles = [] if found else batch[:1]
            except ScoutfsError as error:
                # single requests show which inode is damaged, and also work on a node of version 0.2.0
                if error.errno not in (errno.EIO, errno.ENOTTY):
                    raise
                found, singles = [], batch
            yield from zip(batch, found)
            yield from ((ino, self._describe_or_error(ino)) for ino in singles)
            batch = batch[len(found) + len(singles) :]

    def extents(self, ino: int, offset: int = 0, *, committed: bool = False) -> Iterator[DataExtent]:
        """Yield the extents of a file that end after `offset`, with their flags; all else is a hole.

        If the file changes meanwhile, later extents may overlap earlier ones.
        """
        after = fs_key(ino, FsType.DATA_EXTENT, offset // BLOCK_SIZE)
        for pair in self._items(ino, committed * abi.ITEMS_COMMITTED, after, FsType.DATA_EXTENT):
            yield from read_extents(self._as_items(iter([pair])), ino, NUMBER_MAX)

    def open(self, ino: int, flags: int = os.O_RDONLY) -> int:
        """Return a new descriptor of an inode other than the root; ESTALE if it has no name."""
        try:
            return linux.open_by_handle(self._fd, 0x81, struct.pack("<Q8x", ino), flags | os.O_CLOEXEC)
        except OSError as error:
            raise ScoutfsError(f"inode {ino}: {error.strerror}", error.errno or errno.EIO) from error

    def set_hidden(self, ino: int, xattrs: Mapping[bytes, bytes | None], data_version: int = 0) -> None:
        """Set up to 15 KiB of hidden attributes at once, and keep the ctime; None removes one.

        ESTALE if a `data_version` is given, and the file has another one.
        """
        data = abi.build_pairs(xattrs.items())
        if len(data) > ROOM:
            raise ScoutfsError(f"{len(data)} bytes of attributes do not fit one request", errno.E2BIG)
        self._call(abi.SET_HIDDEN, os.O_RDONLY, data, ino=ino, data_version=data_version, room=len(data))

    def set_attributes(self, ino: int, *, size_offline: bool = False, **new: int) -> None:
        """Set `ctime`, `crtime`, `retention` or `project_id`; of a new file also `data_version` and `size`."""
        self._call(abi.SET_INODE_ATTR_X, ino=ino, flags=size_offline, **abi.attribute_fields(new))

    def release(self, ino: int, offset: int, length: int, data_version: int) -> None:
        """Take whole blocks offline, losing any data that has no copy; ESTALE if the file has another version."""
        self._call(abi.RELEASE_INODE, ino=ino, offset=offset, length=length, data_version=data_version)

    def stage(self, ino: int, offset: int, data: bytes, data_version: int) -> None:
        """Bring whole blocks, or the end of the file, online; ESTALE if the file has another version."""
        self._mount.stage(offset, data, data_version, ino)

    def punch_offline(self, ino: int, offset: int, length: int, data_version: int) -> None:
        """Turn offline blocks into a hole, even in a retained file; EINVAL if one is allocated."""
        self._call(abi.PUNCH_INODE, ino=ino, offset=offset, length=length, data_version=data_version)

    # -- waiters -------------------------------------------------------------------------------------------------------

    def waiters(self) -> list[BlockedCall]:
        """Return the calls that wait for an archiver, as soon as there is a new one, and at the latest after a second.

        A mount that is asked all the time also lists the calls of read-only mounts, and of nodes without an archiver.
        """
        reply = self._call(abi.LISTEN, serial=self._serial, room=ROOM // abi.ListenEntry.sizeof())
        self._serial = reply.fields["serial"]
        return [
            BlockedCall(
                it["ino"], it["block"] * BLOCK_SIZE, it["uid"], op == abi.WAITS_FOR_SPACE, op == abi.WAITS_REMOTELY
            )
            for it in reply.entries(abi.ListenEntry)
            if (op := it["op"])
        ]

    def fail_waiters(self, ino: int, error: int, *, for_space: bool = False) -> None:
        """End the calls that wait for the data of a file, or for space for it, with an errno."""
        self._call(abi.FAIL_WAITERS, ino=ino, error=error, ops=abi.WAITS_FOR_SPACE if for_space else _OFFLINE_WAITS)

    def _describe_first(self, inos: list[int]) -> list[Description | None]:
        """Return the descriptions of as many inodes as one request yields."""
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
        """Return the description in the items of an inode; `extents` is an empty list if they include its extents."""
        found = None
        for type, group in groupby(pairs, lambda pair: pair[0][_TYPE_AT]):
            if type == _INODE:
                found = Description(self._inode(ino, *next(group)), {}, [], b"", False, extents)
            elif found is None:
                break
            elif type == _XATTR:
                room = USER_XATTRS_MAX
                for name, value in read_xattrs(self._as_items(group), ino):
                    if not name.startswith(b"user.") or (room := room - len(name) - len(value)) >= 0:
                        found.xattrs[name] = value
                found = found._replace(lacks_xattrs=True) if room < 0 else found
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
                yield (after := key), value
            else:
                return

    def _as_items(self, pairs: Iterator[tuple[bytes, bytes]]) -> Items:
        """Return the items of one type in the form that the decoders of `scoutfs.files` take."""
        return cast(Items, SimpleNamespace(items=lambda first, last: pairs, blocks=self._blocks))
