"""Read-only access to the files of a volume: by path, by inode number, and by the indexes."""

import os
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any, Self

from scoutfs.errors import ScoutfsError
from scoutfs.files.data import extents as data
from scoutfs.files.data.extent_map import ExtentMap
from scoutfs.files.errors import DamagedItem, NoAttribute, NotADirectory, NotFound, TooManyLinks, WrongType
from scoutfs.files.file_objects import ClassOrInstanceMethod, Name, file_object
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode, read_inodes
from scoutfs.files.items import NUMBER_MAX, key_of
from scoutfs.files.namespace import directory, links
from scoutfs.files.namespace.directory import DirectoryEntry, Listed
from scoutfs.files.namespace.links import Link, read_target
from scoutfs.files.quota_rules import Rule, read_rules
from scoutfs.files.rebuild import rebuild
from scoutfs.files.replayed import with_logs_replayed
from scoutfs.files.unlocked_reads import ATTEMPTS, ChangedWhileRead, CurrentRoots, DataLocation, has_same_contents
from scoutfs.files.xattr import indexes, reading, search
from scoutfs.files.xattr.indexes import FIRST_INDEXED, LAST_INDEXED, IndexedInode, Total
from scoutfs.files.xattr.reading import XattrName
from scoutfs.format.acl import ACCESS_NAME, AclEntry, parse_acl
from scoutfs.format.block import BlockError
from scoutfs.format.dirent import DirEntry
from scoutfs.format.keys import InodeIndexType, Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.format.xattr import IndxEntry, Xattr
from scoutfs.metadata.blocks import DEFAULT_CACHE_BYTES, BlockReader
from scoutfs.metadata.damaged import Damage, DamagedSnapshot, Report
from scoutfs.metadata.forest import Forest, super_roots
from scoutfs.metadata.free_space import Statfs, read_statfs
from scoutfs.metadata.snapshot import Roots, Snapshot
from scoutfs.metadata.stable_seq import read_stable_seq
from scoutfs.storage.damaged import RootlessVolume, open_readable
from scoutfs.storage.volume import Volume

SYMLINKS_MAX = 40
"""Maximum number of symbolic links followed in a path."""
READ_SIZE = 1 << 20
"""Bytes that `contents` reads per call."""


class Filesystem:
    """Read-only view of the files on an open volume, which other nodes may be writing to.

    It takes no cluster locks.  Each read sees the volume as of some commit since the last `refresh`, and two calls may
    see different commits.  Names and paths are returned as bytes, and accepted in any form that `os.fsencode` accepts.

    Every method does blocking I/O.  In addition to its documented errors, it raises DamagedBlock, DamagedItem,
    DeviceError or VolumeError if data cannot be read.  Iterators keep only a few blocks in memory, however many items
    they yield.  Not thread-safe.
    """

    def __init__(
        self,
        volume: Volume,
        *,
        get_roots: Callable[[], Roots] | None = None,
        cache_bytes: int = DEFAULT_CACHE_BYTES,
        report_damage: Report | None = None,
    ) -> None:
        """Wrap a volume that is already open.

        get_roots: function that requests the roots from a server; without it they are read from the superblock
        cache_bytes: size of the block cache
        report_damage: called for each damaged block.  If it is given, everything outside damaged blocks stays readable
            and lost names are reconstructed (see `rebuild`).  Otherwise damage raises an error.
        """
        self.volume = volume
        self.damage = None
        """Damage found so far, or None without `report_damage`."""
        if report_damage is not None:
            self.damage = Damage(volume.read_super, report_damage, lambda snapshot: rebuild(snapshot, volume.fmt_vers))
            if isinstance(volume, RootlessVolume):
                self.damage.lose_roots(volume.damage)
        self.blocks = BlockReader(volume.meta, volume.fsid, cache_bytes=cache_bytes)
        self.forest = Forest(self.blocks, get_roots or self._super_roots, self.damage)
        self._committed = Forest(self.blocks, self._super_roots)
        self._fmt_vers = volume.fmt_vers
        self._current_roots = CurrentRoots(volume)
        self._first_roots: Roots | None = None

    @classmethod
    def open_volume(
        cls,
        data_path: str | os.PathLike[str],
        metadata_path: str | os.PathLike[str] | None = None,
        *,
        cache_bytes: int = DEFAULT_CACHE_BYTES,
        report_damage: Report | None = None,
    ) -> Self:
        """Open a volume for reading, with the changes in its intent logs.  Raises VolumeError, DeviceError.

        Without `report_damage`, a log that cannot be replayed raises DamagedBlock.

        metadata_path: metadata device, or None if the volume is on one device
        report_damage: see `__init__`
        """
        if report_damage is None:
            volume = Volume.open(data_path, metadata_path, writable=False)
        else:
            volume = open_readable(data_path, metadata_path, report=report_damage)
        return cls(with_logs_replayed(volume, report_damage), cache_bytes=cache_bytes, report_damage=report_damage)

    def open_file(
        self,
        file: Name | int,
        mode: str = "rb",
        *,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> IO[Any]:
        """Return a seekable file object that reads a regular file, given by its path or its inode number.

        mode: "rb" for bytes; "r" or "rt" for text, with the other arguments as for the built-in `open`

        Raises the errors of `resolve`, IsADirectory, WrongType, and ValueError for other modes.  Reads raise the errors
        of `read`.
        """
        inode = self.inode(file) if isinstance(file, int) else self.resolve(file)
        return file_object(self, inode, file, mode, encoding, errors, newline)

    open = ClassOrInstanceMethod(open_volume, open_file)

    def close(self) -> None:
        """Close the volume."""
        self.volume.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def refresh(self) -> None:
        """Discard the cached roots, so that newer commits become visible.  Call it after a lock grant, or to poll."""
        self.forest.refresh()

    def inode(self, ino: int) -> Inode:
        """Return inode `ino`, even if it is unlinked.  Raises NotFound."""
        found = None
        if 0 < ino <= NUMBER_MAX:
            found = self.forest.run(lambda items: read_inode(items, ino, self._fmt_vers))
        if found is None:
            raise NotFound(f"inode {ino} does not exist")
        return found

    def inodes(self, inos: Iterable[int]) -> dict[int, Inode | ScoutfsError]:
        """Return {ino: inode} for the given inodes, omitting missing ones.  An unreadable inode maps to its error."""
        return read_inodes(self.forest, inos, self._fmt_vers)

    def entry(self, dir_ino: int, name: bytes) -> DirEntry | None:
        """Return the entry called `name` in a directory, or None if there is none.  Raises NameTooLong."""
        return self.forest.run(lambda items: directory.find_entry(items, dir_ino, name))

    def lookup(self, dir_ino: int, name: Name) -> Inode:
        """Return the inode called `name` in a directory, including `.` and `..`.  Raises NotFound, NameTooLong."""
        name = os.fsencode(name)
        if name == b".":
            return self.inode(dir_ino)
        if name == b"..":
            return self.inode(self.parent(dir_ino))
        entry = self.entry(dir_ino, name)
        if entry is None:
            raise NotFound(f"there is no {name!r} in directory {dir_ino}")
        return self.inode(entry.ino)

    def parent(self, ino: int) -> int:
        """Return the parent of a directory; the root and unlinked directories are their own parents."""
        if ino == ROOT_INO:
            return ino
        return self.forest.run(lambda items: links.parent(items, ino)) or ino

    def resolve(self, path: Name, *, follow: bool = True) -> Inode:
        """Return the inode at `path`, relative to the root of the volume, with or without a leading slash.

        Symbolic links are followed, and absolute targets start at the volume's root.  A link in the last component is
        followed only if `follow` is set.  Raises NotFound, NotADirectory, NameTooLong, TooManyLinks.
        """
        path = os.fsencode(path)
        inode = self.inode(ROOT_INO)
        names = path.split(b"/")[::-1]
        symlinks = 0
        while names:
            name = names.pop()
            if name in (b"", b"."):
                if not inode.is_directory:
                    raise NotADirectory(f"{path!r}: inode {inode.ino} is not a directory")
                continue
            if not inode.is_directory:
                raise NotADirectory(f"{path!r}: inode {inode.ino} is not a directory")
            found = self.lookup(inode.ino, name)
            if not found.is_symlink or (not names and not follow):
                inode = found
                continue
            symlinks += 1
            if symlinks > SYMLINKS_MAX:
                raise TooManyLinks(f"{path!r} leads through more than {SYMLINKS_MAX} symbolic links")
            target = self.readlink(found.ino)
            if target.startswith(b"/"):
                inode = self.inode(ROOT_INO)
            names += target.split(b"/")[::-1]
        return inode

    def readdir(self, ino: int, pos: int = 0) -> Iterator[DirectoryEntry]:
        """Yield the entries of a directory, starting at `pos`: `.` and `..`, then the others in order of creation.

        To continue a listing, pass the `next_pos` of its last entry.  Raises NotFound, NotADirectory.
        """
        if not self.inode(ino).is_directory:
            raise NotADirectory(f"inode {ino} is not a directory")
        return directory.list_directory(self.forest, ino, pos)

    def list_batch(self, ino: int, pos: int, limit: int) -> list[Listed]:
        """Return up to `limit` entries of a directory starting at position `pos`; see `directory.list_batch`."""
        return directory.list_batch(self.forest, ino, pos, limit)

    def list_by_hash(self, ino: int) -> Iterator[Listed]:
        """Yield the entries of a directory in hash order, from the lookup items; see `directory.list_by_hash`."""
        return directory.list_by_hash(self.forest, ino)

    def readlink(self, ino: int) -> bytes:
        """Return the target of a symbolic link.  Raises NotFound, WrongType."""
        inode = self.inode(ino)
        return self.forest.run(lambda items: read_target(items, inode))

    def getxattr(self, ino: int, name: str | bytes) -> bytes:
        """Return the value of an xattr, given its full name such as `user.x`.  Raises NoAttribute."""
        value = self.forest.run(lambda items: reading.find_xattr(items, ino, os.fsencode(name)))
        if value is None:
            raise NoAttribute(f"inode {ino} has no attribute {name!r}")
        return value

    def listxattr(self, ino: int, *, hidden: bool = False) -> list[bytes]:
        """Return the names of an inode's visible xattrs in hash order, or of its hidden xattrs if `hidden` is set."""
        return [found.name for found in self.xattr_names(ino) if found.hidden == hidden]

    def xattr_names(self, ino: int) -> list[XattrName]:
        """Return names and sizes of all attributes of an inode, including hidden ones, in hash order."""
        return self.forest.run(lambda items: list(reading.list_xattrs(items, ino)))

    def xattrs(self, ino: int) -> list[Xattr]:
        """Return all xattrs of an inode, including hidden ones, with their values of up to 64 KiB each."""
        return self.forest.run(lambda items: list(reading.read_xattrs(items, ino)))

    def acl(self, ino: int, name: str | bytes = ACCESS_NAME) -> tuple[AclEntry, ...] | None:
        """Return an access control list of an inode, or None if it has none.  Raises DamagedItem if it is invalid."""
        try:
            return parse_acl(self.getxattr(ino, name), f"inode {ino}")
        except NoAttribute:
            return None
        except BlockError as error:
            raise DamagedItem(f"{self.volume.metadata_path}: {error}") from error

    def read(self, ino: int, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of a regular file, fewer only at EOF; holes read as zeros.

        Raises NotFound, WrongType, OfflineError if a part is offline, and ChangedWhileRead if each commit changes it.
        """
        return self.read_with_inode(ino, offset, size)[1]

    def read_with_inode(self, ino: int, offset: int, size: int) -> tuple[Inode, bytes]:
        """Read like `read`, and return the state of the inode to which the bytes belong; see `unlocked_reads`."""

        def locate(snapshot: Snapshot) -> tuple[Roots, DataLocation]:
            return snapshot.roots, self._locate(snapshot, ino, offset, size)

        roots, location = self.forest.run(locate)
        for _ in range(ATTEMPTS):
            blocks = b"".join(
                self.volume.data.read(blkno * BLOCK_SIZE, count * BLOCK_SIZE) if blkno else bytes(count * BLOCK_SIZE)
                for blkno, count in location.pieces
            )
            used = location
            if self._current_roots() != roots:
                self.refresh()
                roots, location = self.forest.run(locate)
            if location == used:
                skipped = offset % BLOCK_SIZE
                return used.inode, blocks[skipped : skipped + min(size, used.inode.size - offset)]
        raise ChangedWhileRead

    def _locate(self, snapshot: Snapshot, ino: int, offset: int, size: int) -> DataLocation:
        inode = read_inode(snapshot, ino, self._fmt_vers) if 0 < ino <= NUMBER_MAX else None
        # A running node may have begun to free the blocks of an unlinked file, which would read as zeros.
        if inode is None or (not inode.nlink and snapshot.roots != self._first_roots):
            raise NotFound(f"inode {ino} does not exist")
        if not inode.is_regular:
            raise WrongType(f"inode {ino} is not a regular file")
        stop = min(offset + size, inode.size)
        if not 0 <= offset < stop:
            return DataLocation(inode, [])
        first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
        extents = list(data.read_extents(snapshot, ino, self._total_data_blocks, first, last))
        return DataLocation(inode, ExtentMap(ino, first, last, extents).pieces(first, last))

    def contents(self, ino: int) -> Iterator[tuple[int, bytes]]:
        """Yield (offset, bytes) of the data of a regular file, without holes, in pieces of at most 1 MiB.

        Raises the errors of `read`.  All pieces belong to one version of the file, or ChangedWhileRead is raised.
        """
        inode = self.inode(ino)
        for start, length in self.data_segments(ino):
            for offset in range(start, start + length, READ_SIZE):
                yield offset, self.read_version(inode, offset, min(READ_SIZE, start + length - offset))
        self.check_version(inode)

    def read_version(self, inode: Inode, offset: int, size: int) -> bytes:
        """Read like `read`, but raise ChangedWhileRead if the file has other contents than it had as `inode`."""
        found, contents = self.read_with_inode(inode.ino, offset, size)
        if not has_same_contents(inode, found):
            raise ChangedWhileRead
        return contents

    def check_version(self, inode: Inode) -> None:
        """Raise ChangedWhileRead or NotFound if a file has other contents than it had as `inode`."""
        found = self.inode(inode.ino)
        if not has_same_contents(inode, found) or (inode.nlink and not found.nlink):
            raise ChangedWhileRead

    def extents(self, ino: int) -> Iterator[data.DataExtent]:
        """Yield the extents of a file as stored, ascending, including those past EOF; holes have none."""
        return data.read_extents(self.forest, ino, self._total_data_blocks)

    def find_data(self, ino: int, offset: int) -> int | None:
        """Return the next offset with data, like SEEK_DATA, or None if there is none."""
        return data.find_data(self.forest, self.inode(ino), self._total_data_blocks, offset)

    def find_hole(self, ino: int, offset: int) -> int | None:
        """Return the next offset in a hole, like SEEK_HOLE, or None if `offset` is at or past EOF."""
        inode = self.inode(ino)
        return data.find_hole(self.forest, inode, self._total_data_blocks, offset) if offset < inode.size else None

    def data_segments(self, ino: int) -> Iterator[tuple[int, int]]:
        """Yield (offset, length) in bytes of the data segments that SEEK_DATA and SEEK_HOLE find.  Raises NotFound."""
        return data.data_segments(self.forest, self.inode(ino), self._total_data_blocks)

    def fiemap(self, ino: int) -> Iterator[data.Mapping]:
        """Yield the extents of a file as FS_IOC_FIEMAP reports them."""
        return data.fiemap(self.forest, ino, self._total_data_blocks)

    def links(self, ino: int, dir_ino: int = 0, pos: int = 0) -> Iterator[Link]:
        """Yield the links of an inode, ordered by directory and position, starting at (`dir_ino`, `pos`)."""
        return links.links(self.forest, ino, dir_ino, pos)

    def paths(self, ino: int, dir_ino: int = 0, pos: int = 0) -> Iterator[tuple[bytes, Link]]:
        """Yield the paths of an inode, without a leading slash, each with its link.  Raises TooManyLinks."""
        return links.paths(self.forest, ino, dir_ino, pos)

    def walk_inodes(
        self, index: InodeIndexType, first: IndexedInode = FIRST_INDEXED, last: IndexedInode = LAST_INDEXED
    ) -> Iterator[IndexedInode]:
        """Yield the entries of an inode index from `first` to `last`, ordered by (seq of last change, inode number).

        index: DATA_SEQ tracks changes to the contents or size of regular files; META_SEQ tracks any change to any inode

        If other nodes are writing, an inode may already have a newer seq or be deleted.  To resume later without
        missing changes, stop at `last_stable_seq`.
        """
        return indexes.walk_inodes(self.forest, index, first, last)

    def walk_inode_batches(
        self, index: InodeIndexType, first: tuple[int, int], last: tuple[int, int]
    ) -> Iterator[list[tuple[int, int]]]:
        """Yield lists of (seq, ino); see `indexes.walk_inode_batches`."""
        return indexes.walk_inode_batches(self.forest, index, first, last)

    def orphans(self, first: int = 0) -> Iterator[int]:
        """Yield the numbers of unlinked inodes that still exist, starting at `first`."""
        return indexes.orphans(self.forest, first)

    def totals(self, first: tuple[int, int, int] = (0, 0, 0)) -> Iterator[Total]:
        """Yield the totals of totl attributes starting at the name `first`, ordered by name, as of the last commit."""
        self._committed.refresh()
        return indexes.read_totals(self._committed, first)

    def xattr_index(
        self, first: IndxEntry = indexes.FIRST_INDX, last: IndxEntry = indexes.LAST_INDX
    ) -> Iterator[tuple[int, int, int]]:
        """Yield (major, minor, ino) of indx attributes from `first` to `last`, as of the last commit."""
        self._committed.refresh()
        return indexes.read_xattr_index(self._committed, first, last)

    def search_xattrs(self, name: str | bytes, first_ino: int = 0, last_ino: int = NUMBER_MAX) -> Iterator[int]:
        """Yield the inodes that have the xattr `name`, in ascending order.  The xattr may have been removed since.

        Raises BadTag for a name without the tag srch.
        """
        return search.search_xattrs(self.forest.run, os.fsencode(name), first_ino, last_ino)

    def quota_rules(self) -> Iterator[Rule]:
        """Yield all quota rules."""
        return read_rules(self.forest)

    def may_be_older(self, ino: int) -> bool:
        """Return True if an inode's items may be missing or outdated because of the damaged blocks found so far."""
        if self.damage is None or not (self.damage.holes or self.damage.logs_lost):
            return False
        keys = key_of(Zone.FS, ino, 0, 0, 0, 0), key_of(Zone.FS, ino, 255, 0, 0, 0)
        return self.forest.run(lambda items: isinstance(items, DamagedSnapshot) and items.is_doubtful(*keys))

    def statfs(self) -> Statfs:
        """Return the free space of the volume."""
        return read_statfs(self.volume)

    def last_stable_seq(self) -> int:
        """Return the stable seq.  No open transaction can still add index entries at or below this seq."""
        return read_stable_seq(self.volume)

    @property
    def _total_data_blocks(self) -> int:
        return self.volume.data.size // BLOCK_SIZE

    def _super_roots(self) -> Roots:
        roots = super_roots(self.volume)
        self._first_roots = self._first_roots or roots
        return roots
