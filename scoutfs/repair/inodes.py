"""Items of each inode: their own contradictions are mended, and names and extents are collected (spec 06 §2 to §5)."""

from __future__ import annotations

import stat
import struct
from collections.abc import Container, Mapping
from operator import attrgetter
from types import MappingProxyType

from scoutfs.files.inode import SIZE_MAX, Inode, decode_inode, encode_inode
from scoutfs.files.outdated import is_truncated
from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError, FormatError
from scoutfs.format.btree import BlockItem
from scoutfs.format.dirent import DirentType, type_of_mode
from scoutfs.format.extent import data_extent
from scoutfs.format.inode import FIRST_READDIR_POS, known_flags
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.format.parts import split_target
from scoutfs.host.sorter import Sorter
from scoutfs.repair.archived import ArchiveEvidence, without_gaps
from scoutfs.repair.attributes import AttributeMender
from scoutfs.repair.entries import Copy, Entries
from scoutfs.repair.extents import Extents, FileExtent, without_overlaps
from scoutfs.repair.output import NEW_SEQ, NewItems
from scoutfs.repair.suspect_inodes import Named, Reason
from scoutfs.repair.table import ROOT, InodeTable

_FORMATS: Mapping[DirentType, int] = MappingProxyType(
    {
        DirentType.FIFO: stat.S_IFIFO,
        DirentType.CHR: stat.S_IFCHR,
        DirentType.DIR: stat.S_IFDIR,
        DirentType.BLK: stat.S_IFBLK,
        DirentType.REG: stat.S_IFREG,
        DirentType.LNK: stat.S_IFLNK,
        DirentType.SOCK: stat.S_IFSOCK,
    }
)
_PERMISSIONS, _SET_IDS, _FOR_OTHERS = 0o7777, 0o6000, 0o077
_NO_OWNER = 0xFFFFFFFF
_COUNTER_MAX = 1 << 63
_NANOSECONDS = struct.Struct("<96x" + "8xI4x" * 4)
_NANOSECONDS_MAX = 999_999_999
_TYPE_OFFSET = 24
_VISIBLE = attrgetter("mode", "uid", "gid", "flags", "size")


class InodeMender:
    """Takes the surviving items of all inodes in key order.

    An inode whose own item is lost gets a new one if other items tell its type: an owner of 0 and no permissions for
    others, because the old ones are unknown.
    """

    def __init__(
        self,
        table: InodeTable,
        output: NewItems,
        entries: Entries,
        extents: Extents,
        archive: ArchiveEvidence,
        doubts: Container[int],
        named: Named,
        fmt_vers: int,
        now: int,
    ) -> None:
        self._table, self._output, self._entries, self._extents = table, output, entries, extents
        self._doubts, self._named, self._fmt_vers, self._now = doubts, named, fmt_vers, now
        self._archive = archive
        self._records = Sorter()
        self._begin(0)

    def _begin(self, ino: int) -> None:
        self._ino = ino
        self._inode: Inode | None = None
        self._stored: BlockItem | None = None
        self._kind: DirentType | None = DirentType.DIR if ino == ROOT else None
        self._attributes = AttributeMender(ino, self._output)
        self._target: list[BlockItem] = []
        self._file: list[FileExtent] = []
        self._blocks = [0, 0]
        self._last_with_data = -1
        self._has_invalid_extents = False

    def take(self, item: BlockItem) -> None:
        """Take the next item."""
        key = item.key
        if key.first != self._ino:
            self.finish()
            self._begin(key.first)
        match key.type:
            case FsType.INODE:
                self._take_inode(item)
            case FsType.XATTR:
                self._attributes.holds = self._inode is None or self._kind in (None, DirentType.LNK)
                self._attributes.take(item)
            case FsType.DIRENT if self._is(DirentType.DIR):
                self._entries.add(key.first, key.third, Copy.NAME, item)
            case FsType.READDIR if self._is(DirentType.DIR):
                self._entries.add(key.first, key.second, Copy.LISTING, item)
            case FsType.LINK_BACKREF:
                if self._kind is None and item.value[_TYPE_OFFSET] in (DirentType.REG, DirentType.DIR):
                    self._kind = DirentType(item.value[_TYPE_OFFSET])
                self._entries.add(key.second, key.third, Copy.LINK, item)
            case FsType.SYMLINK if self._is(DirentType.LNK):
                self._target.append(item)
            case FsType.DATA_EXTENT if self._is(DirentType.REG):
                self._take_extent(item)

    def _is(self, kind: DirentType) -> bool:
        """Return True if the inode has this type; if its item is lost, the first of the other items tells the type."""
        if self._kind is None:
            self._kind = kind
        return self._kind is kind

    def _take_inode(self, item: BlockItem) -> None:
        try:
            self._inode = decode_inode(self._ino, item.value, self._fmt_vers)
        except BlockError:
            return
        self._stored = item
        if self._ino == ROOT:
            return
        try:
            self._kind = type_of_mode(self._inode.mode & 0o177777)
        except FormatError:
            self._kind = None

    def _take_extent(self, item: BlockItem) -> None:
        place = data_extent(item.key)
        blkno, flags = int.from_bytes(item.value[:8], "little"), item.value[8]
        extent = self._extents.placed(FileExtent(place.start, place.length, blkno, flags, item.seq))
        if extent is not None:
            self._file.append(extent)
        self._has_invalid_extents |= extent is None or extent.flags != flags

    def _write_extent(self, extent: FileExtent) -> None:
        self._blocks[0] += extent.length if extent.is_online else 0
        self._blocks[1] += extent.length if extent.is_offline else 0
        if extent.is_online or extent.is_offline:
            self._last_with_data = extent.end - 1
        self._extents.add(self._ino, extent)

    def finish(self) -> None:
        """End the last inode."""
        if not self._ino:
            return
        self._attributes.finish()
        if self._inode and self._stored and self._ino in self._doubts:
            later = self._inode, self._stored.seq
            self._file = [one for one in self._file if not is_truncated(*later, one.end, one.flags, one.seq)]
        extents, xattrs = without_overlaps(self._file), self._attributes.of_archiver
        self._archive.take(self._ino, xattrs)
        if self._kind is None:
            return
        inode = self._inode or self.new_inode(self._ino, self._kind)
        has_copy = False
        if self._kind is DirentType.REG:
            inode = self._inode or self._archive.as_recorded(inode, xattrs, extents)
            has_copy = bool(inode.nlink) and inode.size <= SIZE_MAX and self._archive.has_copy(inode, xattrs, extents)
        self._write_extents(inode, extents, has_copy=has_copy)
        target = self._whole_target() if self._kind is DirentType.LNK else b""
        if target is None:
            return
        self._attributes.release()
        if self._inode is None:
            self._named.add(self._ino, Reason.LOST_ATTRIBUTES)
        mended = self._mended(inode, self._kind, target)
        if self._attributes.is_incomplete or (self._stored and self._is_changed(inode, mended, target)):
            self._named.add(self._ino, Reason.CHANGED_ATTRIBUTES)
        self._table.add(self._ino, self._kind, unlinked=not inode.nlink, has_copy=has_copy)
        self.record(mended, self._stored)

    def _write_extents(self, inode: Inode, extents: list[FileExtent], *, has_copy: bool) -> None:
        """Write the extents that count, and name the file if others are lost."""
        online = sum(extent.length for extent in extents if extent.is_online)
        offline = sum(extent.length for extent in extents if extent.is_offline)
        is_short = inode.is_regular and online + offline < inode.online_blocks + inode.offline_blocks
        # Older versions of extents are no loss.
        is_cut = extents != self._file and self._ino not in self._doubts
        has_lost = is_short or is_cut or self._has_invalid_extents
        # Older extents that show through can make up for the blocks of lost ones, so any other count is suspect.
        is_counted = self._inode is not None and (online, offline) == (inode.online_blocks, inode.offline_blocks)
        kept = list(without_gaps(extents, inode.size)) if has_copy and (has_lost or not is_counted) else extents
        if kept != extents:
            self._named.add(self._ino, Reason.OFFLINE)
        elif inode.nlink and has_lost:
            self._named.add(self._ino, Reason.LOST_DATA)
        for extent in kept:
            self._write_extent(extent)

    def _is_changed(self, stored: Inode, mended: Inode, target: bytes) -> bool:
        """Return True if programs may see other attributes or another target than before the damage."""
        assert self._stored is not None
        if max(_NANOSECONDS.unpack_from(self._stored.value)) > _NANOSECONDS_MAX:
            return True
        if mended.is_symlink and b"".join(part.value for part in self._target) != target + b"\0":
            return True
        return _VISIBLE(stored) != _VISIBLE(mended)

    def new_inode(self, ino: int, kind: DirentType) -> Inode:
        """Return an inode for which no item exists."""
        permissions = 0o755 if ino == ROOT else 0o700 if kind is DirentType.DIR else 0o600
        numbers = dict.fromkeys(Inode._fields, 0)
        times = dict.fromkeys(("atime", "ctime", "mtime", "crtime"), self._now)
        fields = {"ino": ino, "nlink": 1, "mode": _FORMATS[kind] | permissions, "next_readdir_pos": FIRST_READDIR_POS}
        inode = Inode(**(numbers | times | fields))
        return inode._replace(size=SIZE_MAX + 1) if kind is DirentType.REG else inode

    def record(self, inode: Inode, stored: BlockItem | None = None) -> None:
        """Keep an inode for `records`.

        stored: its item on disk, which is kept if it has the same contents
        """
        value, seq = self._encoded(inode, *(stored.value, stored.seq) if stored else (b"", 0))
        self._records.add(inode.ino.to_bytes(8, "big") + seq.to_bytes(8, "big") + value)

    def write(self, inode: Inode, value: bytes, seq: int) -> None:
        """Write the item of an inode; `value` and `seq` are those of `records`."""
        self._output.item(Key(Zone.FS, inode.ino, FsType.INODE), *self._encoded(inode, value, seq))

    def _encoded(self, inode: Inode, value: bytes, seq: int) -> tuple[bytes, int]:
        """Return `value` and `seq` if they are valid for `inode`, else new ones."""
        is_valid = value and max(_NANOSECONDS.unpack_from(value)) <= _NANOSECONDS_MAX
        if is_valid and decode_inode(inode.ino, value, self._fmt_vers) == inode:
            return value, seq
        return encode_inode(inode, self._fmt_vers), NEW_SEQ

    @property
    def records(self) -> Sorter:
        """Inodes in order: ino, seq, value of the item."""
        return self._records

    def _whole_target(self) -> bytes | None:
        """Return the target of a symbolic link up to its first zero byte, write its items; None if it is lost."""
        parts = self._target
        if not parts or [part.key.second for part in parts] != list(range(len(parts))):
            return None
        joined = b"".join(part.value for part in parts)
        target = joined.partition(b"\0")[0]
        if len(target) == len(joined):
            # The byte that ends the target was overwritten.
            target = joined[:-1]
        try:
            values = split_target(target)
        except FormatError:
            return None
        for part, value in zip(parts, values):
            self._output.item(part.key, value, part.seq if part.value == value else NEW_SEQ)
        return target

    def _mended(self, inode: Inode, kind: DirentType, target: bytes) -> Inode:
        """Return the inode with all fields that its own items determine; links and directories follow later."""
        online, offline = self._blocks
        mode, flags = _FORMATS[kind] | (inode.mode & _PERMISSIONS), 0
        uid, gid = (0 if owner == _NO_OWNER else owner for owner in (inode.uid, inode.gid))
        if (uid, gid) != (inode.uid, inode.gid):
            mode &= ~_SET_IDS
        if self._attributes.lost_acl:
            # Without the list, the permissions of the group and of others may allow more than it did.
            mode &= ~_FOR_OTHERS
        if kind is DirentType.REG:
            flags = inode.flags & known_flags(self._fmt_vers)
        size = inode.size
        if kind is DirentType.LNK:
            size = len(target) + 1
        elif kind is not DirentType.REG:
            size = 0 if kind is not DirentType.DIR else size
        elif size > SIZE_MAX:
            size = (self._last_with_data + 1) * SMALL_BLOCK_SIZE
        next_id = inode.next_xattr_id
        if next_id >= _COUNTER_MAX or next_id <= self._attributes.greatest_id:
            next_id = self._attributes.greatest_id + 1
        return inode._replace(
            mode=mode,
            flags=flags,
            uid=uid,
            gid=gid,
            size=size,
            online_blocks=online,
            offline_blocks=offline,
            next_xattr_id=next_id,
        )
