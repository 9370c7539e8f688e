"""Checks of each inode and the items that belong to it (spec 06 §2 to §5, §12)."""

import stat
import struct
from collections.abc import Callable, Mapping
from typing import ClassVar

from scoutfs.files.inode import SIZE_MAX, Inode, decode_inode
from scoutfs.format.block import DATA_START_BLKNO, SMALL_BLOCK_SIZE, BlockError, FormatError
from scoutfs.format.btree import BlockItem
from scoutfs.format.dirent import LINK_MAX, DirentType, is_possible_name, type_of_mode
from scoutfs.format.extent import Extent, ExtentFlag, data_extent
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.inode import InodeFlag, known_flags
from scoutfs.format.keys import FsType, Key
from scoutfs.format.parts import join_target
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.links import Links
from scoutfs.fsck.report import Report
from scoutfs.fsck.space import DataOwners
from scoutfs.fsck.text import dirent_type_text, extent_text, mode_text, name_text
from scoutfs.fsck.xattrs import CheckedXattr, XattrChecker

_DIRENT = struct.Struct("<QQQB7x")
_EXTENT = struct.Struct("<QB7x")
_BLOCKS_MAX = 1 << 52
_TYPE_MAX = max(DirentType)
_FIRST_POS = 2
_COUNTER_MAX = 1 << 63
"""Limit for counters that start near zero. A value this large can only be corruption."""
_MODE_MAX = 0o177777
_NANOSECONDS_MAX = 999_999_999
_NO_OWNER = 0xFFFFFFFF
_TIMES = struct.Struct("<96x" + "8xI4x" * 4)
_TIME_NAMES = ("atime", "ctime", "mtime", "crtime")
_ROOT = 1
_SYMLINK_PARTS_MAX = 6
_LEGAL_FLAGS = {
    True: (0, ExtentFlag.UNWRITTEN, ExtentFlag.UNWRITTEN | ExtentFlag.OFFLINE),
    False: (ExtentFlag.OFFLINE,),
}
"""The valid extent flags, keyed by whether the extent has device blocks (spec 06 §5.1)."""
_COMMON_TYPES = frozenset({FsType.INODE, FsType.XATTR, FsType.LINK_BACKREF})
_ITEM_TYPES = frozendict(
    {
        stat.S_IFDIR: _COMMON_TYPES | {FsType.DIRENT, FsType.READDIR},
        stat.S_IFREG: _COMMON_TYPES | {FsType.DATA_EXTENT},
        stat.S_IFLNK: _COMMON_TYPES | {FsType.SYMLINK},
    }
)
"""The types of items that an inode may have, by file type.  Other file types have only `_COMMON_TYPES`."""
_ITEM_NAMES: Mapping[int, str] = frozendict(
    {
        FsType.XATTR: "attributes",
        FsType.DIRENT: "entries",
        FsType.READDIR: "entries",
        FsType.LINK_BACKREF: "links",
        FsType.SYMLINK: "a target",
        FsType.DATA_EXTENT: "extents",
    }
)


class InodeItems:
    """Checker for the items of inode `ino`. Pass them to `take` in key order, and then call `finish`.

    links: receives the cross-references to other inodes and to indexes
    space: receives the data blocks of the extents
    """

    def __init__(
        self, ino: int, report: Report, links: Links, space: DataOwners, data_total: int, fmt_vers: int
    ) -> None:
        self.ino = ino
        self.is_incomplete = False
        """True if some of the inode's items are unreadable, in which case missing items are not reported separately."""
        self.is_unfinished = False
        """True if `finish` found that the inode is left over from a failed create (spec 06 §2.3)."""
        self._where = f"inode {ino}"
        self._report = report
        self._links = links
        self._space = space
        self._data_total = data_total
        self._fmt_vers = fmt_vers
        self._inode: Inode | None = None
        self._nanoseconds: tuple[int, ...] = ()
        self._seen: dict[int, None] = {}  # the item types seen so far, as an ordered set
        self._attributes: XattrChecker | None = None
        # The current name hash and the names seen with it, for detecting duplicate entries.
        self._hash = -1
        self._names: set[bytes] = set()
        # For each of the two indexes of a directory: [number of entries, total name length, number of subdirectories].
        self._by_name = [0, 0, 0]
        self._by_position = [0, 0, 0]
        self._last_pos = 0  # the highest position of any entry
        self._backrefs = 0  # the number of links to this inode
        self._first_parent = 0  # the directory that contains the first link
        self._symlink: list[bytes] = []
        self._symlink_gap = False
        self._extent: Extent | None = None
        self._last_written = -1
        self._blocks = {"online_blocks": 0, "offline_blocks": 0}

    def take(self, item: BlockItem) -> None:
        """Check the inode's next item."""
        type_ = item.key.type
        self._seen[type_] = None
        self._TAKE[type_](self, item.key, item.value)

    def finish(self, is_indexed: Callable[[Inode], bool]) -> None:
        """Check the inode as a whole, after its last item.

        is_indexed: returns False if the meta_seq index is known to lack the inode
        """
        inode = self._inode
        if self.is_incomplete:
            return
        if self._attributes is not None:
            self._promise(self._attributes.finish())
        if inode is None:
            what = ", ".join(dict.fromkeys(_ITEM_NAMES[type_] for type_ in self._seen if type_ in _ITEM_NAMES))
            if what:
                self._add(Kind.INODE_MISSING, what=what)
            return
        if self._is_bare(inode) and not is_indexed(inode):
            self.is_unfinished = True
            self._add(Kind.INODE_UNFINISHED)
            return
        self._links.inode(inode)
        self._check_fields(inode)
        self._check_types(inode)
        if inode.is_directory:
            self._check_directory(inode)
        self._check_nlink(inode)
        if inode.is_symlink:
            self._check_symlink(inode)
        elif inode.size and not inode.is_directory and not inode.is_regular:
            self._add(Kind.INODE_SIZE, stored=inode.size, expected=0)
        if inode.nlink:
            self._check_blocks(inode)
        greatest = self._attributes.greatest_id if self._attributes is not None else -1
        if greatest >= inode.next_xattr_id:
            self._add(Kind.INODE_NEXT_XATTR, next_id=inode.next_xattr_id, id=greatest)

    def _is_bare(self, inode: Inode) -> bool:
        """Return True if the inode looks newly created, with no directory entry or data.

        A create leaves such an inode behind if it fails because the name already exists.
        """
        is_new = inode.nlink == 1 + inode.is_directory and not inode.data_version and self.ino != _ROOT
        return is_new and self._seen.keys() <= {FsType.INODE, FsType.XATTR, FsType.SYMLINK}

    def _add(self, kind: Kind, **details: object) -> None:
        self._report.add(kind, self._where, **details)

    def _take_inode(self, key: Key, value: bytes) -> None:
        try:
            self._inode = decode_inode(self.ino, value, self._fmt_vers)
            self._nanoseconds = _TIMES.unpack_from(value)
        except BlockError as error:
            self._add(Kind.INODE_FIELD, field="the length of the item", value=error.stored)

    def _take_xattr(self, key: Key, value: bytes) -> None:
        if self._attributes is None:
            self._attributes = XattrChecker(self.ino, self._report)
            self._attributes.are_incomplete = self._inode is not None and not self._inode.nlink
        self._attributes.are_incomplete |= self.is_incomplete
        self._promise(self._attributes.part(key, value))

    def _promise(self, attribute: CheckedXattr | None) -> None:
        if attribute is not None:
            self._links.attribute(self.ino, attribute)

    def _take_dirent(self, key: Key, value: bytes) -> None:
        _, hash_, pos, type_ = _DIRENT.unpack_from(value)
        name = value[_DIRENT.size :]
        self._links.entry(self.ino, key.third, value)
        self._count(self._by_name, name, type_)
        self._last_pos = max(self._last_pos, key.third)
        expected = dirent_name_hash(name)
        if key.second != expected:
            self._add(Kind.ENTRY_HASH, name=name_text(name), stored=key.second, expected=expected)
        for field, stored, wanted in (("hash", hash_, key.second), ("position", pos, key.third)):
            if stored != wanted:
                text = f"its value has the {field} {stored}, but its key has {wanted}"
                self._add(Kind.ENTRY_KEY, name=name_text(name), problem=text)
        if key.third < _FIRST_POS:
            text = f"position {key.third} is reserved for . and .."
            self._add(Kind.ENTRY_KEY, name=name_text(name), problem=text)
        if not is_possible_name(name):
            self._add(Kind.ENTRY_KEY, name=name_text(name), problem="the name is not valid")
        if type_ > _TYPE_MAX:
            self._add(Kind.ENTRY_KEY, name=name_text(name), problem=f"its type {type_} is unknown")
        if key.second != self._hash:
            self._hash = key.second
            self._names = set()
        if name in self._names:
            self._add(Kind.ENTRY_TWICE, name=name_text(name))
        self._names.add(name)

    def _take_readdir(self, key: Key, value: bytes) -> None:
        self._links.listing(self.ino, key.second, value)
        self._count(self._by_position, value[_DIRENT.size :], value[24])
        self._last_pos = max(self._last_pos, key.second)

    def _take_backref(self, key: Key, value: bytes) -> None:
        target, _, pos, type_ = _DIRENT.unpack_from(value)
        name = value[_DIRENT.size :]
        self._links.backref(key.second, key.third, value)
        if not self._backrefs:
            self._first_parent = key.second
        self._backrefs += 1
        for what, stored, wanted in (("inode", target, self.ino), ("position", pos, key.third)):
            if stored != wanted:
                text = f"its back-reference in directory {key.second} has {what} {stored}, but its key has {wanted}"
                self._add(Kind.ENTRY_KEY, name=name_text(name), problem=text)
        if self._inode is not None and type_ <= _TYPE_MAX:
            try:
                expected = type_of_mode(self._inode.mode)
            except FormatError:
                return
            if type_ != expected:
                details = {"stored": dirent_type_text(type_), "expected": expected.name}
                self._add(Kind.ENTRY_TYPE, name=name_text(name), dir=key.second, **details)

    def _take_symlink(self, key: Key, value: bytes) -> None:
        self._symlink_gap |= key.second != len(self._symlink)
        if len(self._symlink) < _SYMLINK_PARTS_MAX:
            self._symlink.append(value)

    def _take_extent(self, key: Key, value: bytes) -> None:
        extent = data_extent(key)
        blkno, flags = _EXTENT.unpack(value)
        place = extent_text(extent)
        if not extent.length or extent.start > extent.last or extent.last >= _BLOCKS_MAX:
            place = f"{extent.start}+{extent.length}"
            self._add(Kind.EXTENT_RANGE, extent=place, problem="it is empty or beyond the maximum file size")
            return
        if self._extent is not None and extent.start <= self._extent.last:
            self._add(Kind.EXTENT_OVERLAP, extent=extent_text(self._extent), other=place)
        self._extent = extent
        if flags not in _LEGAL_FLAGS[bool(blkno)]:
            problem = "with" if blkno else "without"
            self._add(Kind.EXTENT_FLAGS, extent=place, flags=flags, problem=f"{problem} blocks on the device")
        if blkno:
            stored = Extent(blkno, extent.length)
            if stored.start >= DATA_START_BLKNO and stored.last < self._data_total:
                self._space.claim(stored, f"{self._where}, its blocks {place}")
            else:
                text = f"it refers to device blocks {extent_text(stored)}; valid blocks are {DATA_START_BLKNO} to"
                self._add(Kind.EXTENT_RANGE, extent=place, problem=f"{text} {self._data_total - 1}")
        if blkno and not flags & ExtentFlag.UNWRITTEN:
            self._blocks["online_blocks"] += extent.length
            self._last_written = extent.last
        elif flags & ExtentFlag.OFFLINE:
            self._blocks["offline_blocks"] += extent.length

    # A table of bound methods would put each instance in a reference cycle, which only the garbage collector frees.
    _TAKE: ClassVar[Mapping[int, Callable[[InodeItems, Key, bytes], None]]] = frozendict(
        {
            FsType.INODE: _take_inode,
            FsType.XATTR: _take_xattr,
            FsType.DIRENT: _take_dirent,
            FsType.READDIR: _take_readdir,
            FsType.LINK_BACKREF: _take_backref,
            FsType.SYMLINK: _take_symlink,
            FsType.DATA_EXTENT: _take_extent,
        }
    )

    @staticmethod
    def _count(counts: list[int], name: bytes, type_: int) -> None:
        counts[0] += 1
        counts[1] += len(name)
        counts[2] += type_ == DirentType.DIR

    def _check_fields(self, inode: Inode) -> None:
        known = known_flags(self._fmt_vers)
        impossible: list[tuple[str, object]] = []
        try:
            type_of_mode(inode.mode)
        except FormatError:
            impossible.append(("mode", f"{inode.mode:#o}"))
        else:
            if inode.mode > _MODE_MAX:
                impossible.append(("mode", f"{inode.mode:#o}"))
        if inode.nlink > LINK_MAX:
            impossible.append(("nlink", inode.nlink))
        if inode.size > SIZE_MAX:
            impossible.append(("size", inode.size))
        if inode.flags & ~known or (inode.flags and not inode.is_regular):
            impossible.append(("flags", f"{inode.flags:#x}"))
        if inode.next_readdir_pos < _FIRST_POS:
            impossible.append(("next_readdir_pos", inode.next_readdir_pos))
        for name, owner in (("uid", inode.uid), ("gid", inode.gid)):
            if owner == _NO_OWNER:
                impossible.append((name, owner))
        for name, counter in (("next_readdir_pos", inode.next_readdir_pos), ("next_xattr_id", inode.next_xattr_id)):
            if counter >= _COUNTER_MAX:
                impossible.append((name, counter))
        for name, nanoseconds in zip(_TIME_NAMES, self._nanoseconds):
            if nanoseconds > _NANOSECONDS_MAX:
                impossible.append((f"{name}.nsec", nanoseconds))
        for field, value in impossible:
            self._add(Kind.INODE_FIELD, field=field, value=value)
        if inode.flags & InodeFlag.TRUNCATE:
            self._add(Kind.TRUNCATE_PENDING)

    def _check_blocks(self, inode: Inode) -> None:
        for field, found in self._blocks.items():
            stored = getattr(inode, field)
            expected = found if inode.is_regular else 0
            if stored != expected:
                self._add(Kind.INODE_BLOCKS, field=field, stored=stored, expected=expected)
        blocks = -(-inode.size // SMALL_BLOCK_SIZE)
        if inode.is_regular and self._last_written >= blocks and not inode.flags & InodeFlag.TRUNCATE:
            self._add(Kind.CONTENTS_BEHIND_END, blocks=blocks, last=self._last_written)

    def _check_types(self, inode: Inode) -> None:
        allowed = _ITEM_TYPES.get(stat.S_IFMT(inode.mode), _COMMON_TYPES)
        if not allowed.issuperset(self._seen):
            wrong = dict.fromkeys(_ITEM_NAMES[type_] for type_ in self._seen if type_ not in allowed)
            self._add(Kind.INODE_WRONG_ITEMS, type=mode_text(inode.mode), what=", ".join(wrong))

    def _check_directory(self, inode: Inode) -> None:
        by_name = self._by_name
        by_position = self._by_position
        # An entry that lacks one of its items is reported elsewhere, so accept counts that match either index.
        if inode.size not in (by_name[1], by_position[1]):
            self._add(Kind.INODE_SIZE, stored=inode.size, expected=by_name[1])
        if not inode.nlink and not by_name[0] and not by_position[0]:
            pass  # An unlinked directory that is not yet deleted.
        elif inode.nlink not in (2 + by_name[2], 2 + by_position[2]):
            self._add(Kind.INODE_NLINK, stored=inode.nlink, expected=2 + by_name[2])
        if self._last_pos >= inode.next_readdir_pos >= _FIRST_POS:
            self._add(Kind.INODE_NEXT_POS, next_pos=inode.next_readdir_pos, pos=self._last_pos)
        names = self._backrefs + (self.ino == _ROOT)
        if names > 1:
            self._add(Kind.DIRECTORY_PARENTS, count=names)
        if self._backrefs:
            self._links.directory(self.ino, self._first_parent)

    def _check_nlink(self, inode: Inode) -> None:
        if self.ino == _ROOT and inode.is_directory:
            return
        if not inode.nlink:
            if self._backrefs:
                self._add(Kind.INODE_NLINK, stored=0, expected=self._backrefs)
            else:
                self._add(Kind.ORPHAN)
        elif not self._backrefs:
            self._add(Kind.INODE_UNNAMED, nlink=inode.nlink)
        elif not inode.is_directory and inode.nlink != self._backrefs:
            self._add(Kind.INODE_NLINK, stored=inode.nlink, expected=self._backrefs)

    def _check_symlink(self, inode: Inode) -> None:
        try:
            if self._symlink_gap:
                raise BlockError("the numbers of its parts", "sequence")
            target = join_target(self._symlink, inode.size, "it")
        except BlockError as error:
            self._add(Kind.SYMLINK, problem=str(error))
            return
        if b"\0" in target:
            self._add(Kind.SYMLINK_ZERO, target=name_text(target))
