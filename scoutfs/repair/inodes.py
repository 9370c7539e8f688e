"""Repair of inconsistencies within each inode, and collection of its entries and extents (spec 06 §2 to §5)."""

import stat
import struct
from collections.abc import Container, Mapping
from operator import attrgetter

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
from scoutfs.repair.suspect_inodes import AffectedFiles, Reason
from scoutfs.repair.table import ROOT, InodeTable

_FORMATS: Mapping[DirentType, int] = frozendict(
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
_PERMISSIONS = 0o7777
_SET_IDS = 0o6000
_FOR_OTHERS = 0o077
_NO_OWNER = 0xFFFFFFFF
_COUNTER_MAX = 1 << 63
_NANOSECONDS = struct.Struct("<96x" + "8xI4x" * 4)
_NANOSECONDS_MAX = 999_999_999
_TYPE_OFFSET = 24
_VISIBLE = attrgetter("mode", "uid", "gid", "flags", "size")


class InodeMender:
    """Repairer for inodes, which consumes the surviving items of all inodes in key order.

    A lost inode item is recreated if the inode's other items reveal its type.  Because the old owner and mode are
    unknown, the new inode belongs to root and gives no access to other users.
    """

    def __init__(
        self,
        table: InodeTable,
        output: NewItems,
        entries: Entries,
        extents: Extents,
        archive: ArchiveEvidence,
        doubts: Container[int],
        named: AffectedFiles,
        fmt_vers: int,
        now: int,
    ) -> None:
        self._table = table
        self._output = output
        self._entries = entries
        self._extents = extents
        self._doubts = doubts
        self._named = named
        self._fmt_vers = fmt_vers
        self._now = now
        self._archive = archive
        self._records = Sorter()
        self._begin(0)

    def _begin(self, ino: int) -> None:
        """Reset the per-inode state for the items of inode `ino`."""
        self._ino = ino
        self._inode: Inode | None = None  # None if the inode item is lost or cannot be decoded
        self._stored: BlockItem | None = None  # the item that `_inode` was decoded from
        self._kind: DirentType | None = DirentType.DIR if ino == ROOT else None  # None until an item reveals the type
        self._attributes = AttributeMender(ino, self._output)
        self._target: list[BlockItem] = []  # the parts of a symlink's target
        self._file: list[FileExtent] = []  # a regular file's valid extents, which may still overlap
        self._online_blocks = 0
        self._offline_blocks = 0
        self._last_with_data = -1  # the last logical block that is online or offline
        self._has_invalid_extents = False

    def take(self, item: BlockItem) -> None:
        """Process the next item.  If it belongs to a new inode, finish the previous inode first."""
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
        """Return True if the inode's file type is `kind`.  If the type is still unknown, set it to `kind` first."""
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
        blkno = int.from_bytes(item.value[:8], "little")
        flags = item.value[8]
        extent = self._extents.placed(FileExtent(place.start, place.length, blkno, flags, item.seq))
        if extent is not None:
            self._file.append(extent)
        self._has_invalid_extents |= extent is None or extent.flags != flags

    def _write_extent(self, extent: FileExtent) -> None:
        if extent.is_online:
            self._online_blocks += extent.length
        if extent.is_offline:
            self._offline_blocks += extent.length
        if extent.is_online or extent.is_offline:
            self._last_with_data = extent.end - 1
        self._extents.add(self._ino, extent)

    def finish(self) -> None:
        """Repair and record the current inode.  Call this after the last item."""
        if not self._ino:
            return
        self._attributes.finish()
        if self._inode and self._stored and self._ino in self._doubts:
            later = self._inode, self._stored.seq
            self._file = [one for one in self._file if not is_truncated(*later, one.end, one.flags, one.seq)]
        extents = without_overlaps(self._file)
        xattrs = self._attributes.of_archiver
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
        """Write the file's surviving extents, and add the file to the report if it has lost any."""
        online = sum(extent.length for extent in extents if extent.is_online)
        offline = sum(extent.length for extent in extents if extent.is_offline)
        is_short = inode.is_regular and online + offline < inode.online_blocks + inode.offline_blocks
        # For an inode that may be outdated, overlaps are just superseded versions of extents, so nothing was lost.
        is_cut = extents != self._file and self._ino not in self._doubts
        has_lost = is_short or is_cut or self._has_invalid_extents
        # Stale extents can resurface and make up for the blocks of lost ones, so even a surplus is suspicious.
        is_counted = self._inode is not None and (online, offline) == (inode.online_blocks, inode.offline_blocks)
        kept = list(without_gaps(extents, inode.size)) if has_copy and (has_lost or not is_counted) else extents
        if kept != extents:
            self._named.add(self._ino, Reason.OFFLINE)
        elif inode.nlink and has_lost:
            self._named.add(self._ino, Reason.LOST_DATA)
        for extent in kept:
            self._write_extent(extent)

    def _is_changed(self, stored: Inode, mended: Inode, target: bytes) -> bool:
        """Return True if the repair changes the inode's attributes or symlink target in a way that programs can see."""
        assert self._stored is not None
        if max(_NANOSECONDS.unpack_from(self._stored.value)) > _NANOSECONDS_MAX:
            return True
        if mended.is_symlink and b"".join(part.value for part in self._target) != target + b"\0":
            return True
        return _VISIBLE(stored) != _VISIBLE(mended)

    def new_inode(self, ino: int, kind: DirentType) -> Inode:
        """Return a new inode with default attributes, for a number that has no inode item."""
        if ino == ROOT:
            permissions = 0o755
        elif kind is DirentType.DIR:
            permissions = 0o700
        else:
            permissions = 0o600
        numbers = dict.fromkeys(Inode._fields, 0)
        times = dict.fromkeys(("atime", "ctime", "mtime", "crtime"), self._now)
        fields = {"ino": ino, "nlink": 1, "mode": _FORMATS[kind] | permissions, "next_readdir_pos": FIRST_READDIR_POS}
        inode = Inode(**(numbers | times | fields))
        # The impossible size makes `_mended` derive the size of a regular file from its extents.
        return inode._replace(size=SIZE_MAX + 1) if kind is DirentType.REG else inode

    def record(self, inode: Inode, stored: BlockItem | None = None) -> None:
        """Add an inode to `records`, to be written once its link count is known.

        stored: the inode's item on disk, which is reused if the inode has not changed
        """
        old_value, old_seq = (stored.value, stored.seq) if stored else (b"", 0)
        value, seq = self._encoded(inode, old_value, old_seq)
        self._records.add(inode.ino.to_bytes(8, "big") + seq.to_bytes(8, "big") + value)

    def write(self, inode: Inode, value: bytes, seq: int) -> None:
        """Write an inode's item to the new tree.  `value` and `seq` come from its entry in `records`."""
        self._output.item(Key(Zone.FS, inode.ino, FsType.INODE), *self._encoded(inode, value, seq))

    def _encoded(self, inode: Inode, value: bytes, seq: int) -> tuple[bytes, int]:
        """Return the (value, seq) of the item to write for `inode`.

        The stored `value` and `seq` are reused if they are still correct.  Otherwise the inode is encoded with
        `NEW_SEQ`.
        """
        is_valid = value and max(_NANOSECONDS.unpack_from(value)) <= _NANOSECONDS_MAX
        if is_valid and decode_inode(inode.ino, value, self._fmt_vers) == inode:
            return value, seq
        return encode_inode(inode, self._fmt_vers), NEW_SEQ

    @property
    def records(self) -> Sorter:
        """The recorded inodes, sorted by number.  Each record holds the number, the seq and the item's value."""
        return self._records

    def _whole_target(self) -> bytes | None:
        """Write a symlink's items, and return its target up to the first null byte; None if the target is lost."""
        parts = self._target
        if not parts or [part.key.second for part in parts] != list(range(len(parts))):
            return None
        joined = b"".join(part.value for part in parts)
        target = joined.partition(b"\0")[0]
        if len(target) == len(joined):
            # The terminating null was overwritten.
            target = joined[:-1]
        try:
            values = split_target(target)
        except FormatError:
            return None
        for part, value in zip(parts, values):
            self._output.item(part.key, value, part.seq if part.value == value else NEW_SEQ)
        return target

    def _mended(self, inode: Inode, kind: DirentType, target: bytes) -> Inode:
        """Return the inode with its fields corrected to match its own items.  The link count is corrected later."""
        mode = _FORMATS[kind] | (inode.mode & _PERMISSIONS)
        flags = 0
        uid, gid = (0 if owner == _NO_OWNER else owner for owner in (inode.uid, inode.gid))
        if (uid, gid) != (inode.uid, inode.gid):
            mode &= ~_SET_IDS
        if self._attributes.lost_acl:
            # Without the ACL, the group and other bits might grant more access than the ACL did.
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
            online_blocks=self._online_blocks,
            offline_blocks=self._offline_blocks,
            next_xattr_id=next_id,
        )
