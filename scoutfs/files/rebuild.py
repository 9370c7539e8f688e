"""Reconstruction of lost names and directories on a damaged volume, from the items that are still readable.

A *hole* is a key range whose metadata block is unreadable.  Each name is stored three times: twice with its directory
and once with its inode (spec 06 §3.1).  Any one of these is enough to rebuild the others.
"""

import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from operator import attrgetter, itemgetter

from scoutfs.files.inode import Inode, decode_inode, encode_inode
from scoutfs.files.items import NUMBER_MAX, fs_key, fs_range, key_fields, key_of
from scoutfs.files.outdated import outdated_extents
from scoutfs.format.block import BlockError, FormatError
from scoutfs.format.btree import ItemFlag
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.dirent import FIRST_POS, DirEntry, DirentType, type_of_mode
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.keys import FsType, Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.metadata.damaged import DamagedSnapshot

LOST_FOUND = b"lost+found"
"""Name of the directory, created in the root, that collects inodes without a known name."""
LOST_FOUND_INO = 2**63 - 1
"""Inode number of `LOST_FOUND`.  It is higher than any number that a volume will ever allocate."""
_LOST_FOUND_POS = 2**62
_FS_FIRST = key_of(Zone.FS, 0, 0, 0, 0, 0)
_FS_LAST = key_of(Zone.FS, NUMBER_MAX, 255, NUMBER_MAX, NUMBER_MAX, 255)
_TYPE_AT = 9
"""Offset of the type in the sort form of a key."""
_INO_SIZE = 8
"""Size of the inode number at the start of the value of a directory entry."""
_POS = attrgetter("pos")
_LINK = FsType.LINK_BACKREF
_NAMES = (FsType.DIRENT, FsType.READDIR, FsType.LINK_BACKREF)


def rebuild(snapshot: DamagedSnapshot, fmt_vers: int) -> Leaf:
    """Return a leaf of reconstructed items.  They take precedence over surviving items.

    This reads all file items, and adds:
    - directory entries, from the back references of their inodes
    - back references, from directory entries
    - replacements for lost directory inodes, accessible only to root
    - the directory `LOST_FOUND`, which lists every inode without a known name as #NUMBER

    It also deletes stale items: entries that were removed, and extents whose blocks are free or have a newer owner.
    """
    return _Rebuilder(snapshot, fmt_vers).run()


class _Rebuilder:
    def __init__(self, snapshot: DamagedSnapshot, fmt_vers: int) -> None:
        self._snapshot = snapshot
        self._fmt_vers = fmt_vers
        self._items: dict[bytes, bytes] = {}
        """Reconstructed items as {key: value}.  An empty value deletes the item."""
        self._replaced: list[tuple[int, DirEntry]] = []
        """(directory, entry) for stale entries, which reappeared because their deletion was lost in a hole."""
        self._places: dict[int, tuple[int, int, DirEntry]] = {}
        """(seq, parent, entry) of the newest entry for each directory.  The seq is `NUMBER_MAX` if it is certain."""

    def run(self) -> Leaf:
        # The search must come first, because it also discovers all holes.
        unnamed, parents = self._search()
        for ino in parents:
            if self._snapshot.version(fs_key(ino, FsType.INODE)) is None:
                self._add_directory(ino)
                if ino != ROOT_INO and not self._has_link(ino):
                    unnamed[ino] = DirentType.DIR
        previous = 0, DirEntry(0, 0, 0, 0, b"")
        for type, key, value in self._names():
            directory = key_fields(key)[3 if type == FsType.LINK_BACKREF else 1]
            with suppress(BlockError):
                entry = DirEntry.parse(value, "directory entry")
                if not self._add_entry(directory, entry, value):
                    continue
                unnamed.pop(entry.ino, None)
                if type == FsType.DIRENT:
                    if (directory, entry.name) == (previous[0], previous[1].name):
                        self._replaced.append(previous)
                    previous = directory, entry
        self._break_cycles()
        self._remove_replaced(unnamed)
        if unnamed:
            self._add_lost_found(unnamed)
        self._items |= dict.fromkeys(outdated_extents(self._snapshot, self._fmt_vers), b"")
        keys = sorted(self._items)
        values = [self._items[key] for key in keys]
        return Leaf(
            keys, [NUMBER_MAX] * len(keys), [0 if value else int(ItemFlag.DELETION) for value in values], values
        )

    def _search(self) -> tuple[dict[int, int], set[int]]:
        """Scan the surviving items for inodes that have no back reference, and thus no known name.

        Returns those inodes as {ino: `DirentType`}, and the set of all inodes that are referenced as parent
        directories.
        """
        unnamed: dict[int, int] = {}
        parents = {ROOT_INO}
        inode: tuple[int, bytes] | None = None
        for batch in self._snapshot.surviving(_FS_FIRST, _FS_LAST):
            for key, value in zip(batch.keys, batch.values):
                if key[_TYPE_AT] == FsType.INODE:
                    self._add_unnamed(unnamed, inode)
                    inode = key_fields(key)[1], value
                elif key[_TYPE_AT] == FsType.LINK_BACKREF:
                    _, ino, _, parent, _, _ = key_fields(key)
                    parents.add(parent)
                    if inode is not None and inode[0] == ino:
                        inode = None
        self._add_unnamed(unnamed, inode)
        return unnamed, parents

    def _add_unnamed(self, unnamed: dict[int, int], inode: tuple[int, bytes] | None) -> None:
        if inode is None or inode[0] == ROOT_INO:
            return
        with suppress(FormatError):
            found = decode_inode(*inode, self._fmt_vers)
            # An inode with nlink 0 was deleted while open, so it needs no name.
            if found.nlink:
                unnamed[inode[0]] = type_of_mode(found.mode)

    def _names(self) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (type, key, value) for all directory entry items and back references."""
        for batch in self._snapshot.surviving(_FS_FIRST, _FS_LAST):
            for key, value in zip(batch.keys, batch.values):
                if key[_TYPE_AT] in _NAMES:
                    yield key[_TYPE_AT], key, value

    def _has_link(self, ino: int) -> bool:
        return next(self._snapshot.surviving(*fs_range(ino, FsType.LINK_BACKREF)), None) is not None

    def _add_entry(self, directory: int, entry: DirEntry, value: bytes) -> bool:
        """Rebuild whichever of an entry's three items were lost in a hole.  Return False if the entry is stale.

        It is stale if one of its items is missing from an undamaged key range, or has since been deleted or exchanged,
        or if its directory was deleted.
        """
        snapshot = self._snapshot
        doubtful = {key: snapshot.is_doubtful(key, key) for key in _keys(directory, entry)}
        if not any(doubtful.values()):
            return self._place(NUMBER_MAX, directory, entry)
        versions = {key: snapshot.version(key) for key in doubtful}
        own = {key: item.seq for key, item in versions.items() if item and item.value[:_INO_SIZE] == value[:_INO_SIZE]}
        missing = {key: item for key, item in versions.items() if key not in own}
        seq = max(own.values(), default=0)
        is_stale = any(not doubtful[key] or (item and item.seq >= seq) for key, item in missing.items())
        parent = snapshot.version(fs_key(directory, FsType.INODE))
        if is_stale or (parent and parent.flags & ItemFlag.DELETION):
            self._replaced.append((directory, entry))
            return False
        self._items |= dict.fromkeys(missing, value)
        return self._place(seq if all(doubtful.values()) else NUMBER_MAX, directory, entry)

    def _place(self, seq: int, directory: int, entry: DirEntry) -> bool:
        """Of two entries for one directory, mark the older as stale.  Return False if that is this entry."""
        if entry.type != DirentType.DIR:
            return True
        place = seq, directory, entry
        older, newer = sorted((self._places.get(entry.ino, place), place), key=itemgetter(0))
        self._places[entry.ino] = newer
        if older[0] < newer[0]:
            self._replaced.append(older[1:])
        return seq == newer[0]

    def _break_cycles(self) -> None:
        """Mark the oldest doubtful entry in each cycle of directories as stale, because no path leads into a cycle."""
        while self._places:
            ino, place = self._places.popitem()
            path = {ino: place}
            while (ino := place[1]) in self._places:
                place = path[ino] = self._places.pop(ino)
            if ino in path:
                cycle = list(path.values())[list(path).index(ino) :]
                self._replaced.append(min(cycle, key=itemgetter(0))[1:])

    def _remove_replaced(self, unnamed: dict[int, int]) -> None:
        """Delete the stale entries in `_replaced`, and any entry whose name was reused by a later entry.

        An inode left without a link is added to `unnamed`, because it may have been renamed rather than deleted.
        """
        latest: dict[tuple[int, bytes], DirEntry] = {}
        for key, value in self._items.items():
            if key[_TYPE_AT] != FsType.DIRENT:
                continue
            _, directory, _, hash, _, _ = key_fields(key)
            batches = self._snapshot.surviving(*fs_range(directory, FsType.DIRENT, hash))
            for found in (value, *(found for batch in batches for found in batch.values)):
                with suppress(BlockError):
                    entry = DirEntry.parse(found, "directory entry")
                    older, newer = sorted((latest.get((directory, entry.name), entry), entry), key=_POS)
                    latest[directory, entry.name] = newer
                    if older.pos < newer.pos:
                        self._replaced.append((directory, older))
        for directory, entry in self._replaced:
            self._items |= {key: b"" for key in _keys(directory, entry) if self._leads_to(key, entry.ino)}
        linked = {key_fields(key)[1] for key, value in self._items.items() if value and key[_TYPE_AT] == _LINK}
        for _, entry in self._replaced:
            batches = self._snapshot.surviving(*fs_range(entry.ino, FsType.LINK_BACKREF))
            has_link = any(self._items.get(key) != b"" for batch in batches for key in batch.keys)
            key = fs_key(entry.ino, FsType.INODE)
            if not has_link and entry.ino not in linked:
                for batch in self._snapshot.surviving(key, key):
                    self._add_unnamed(unnamed, (entry.ino, batch.values[0]))

    def _leads_to(self, key: bytes, ino: int) -> bool:
        """Return True if the rebuilt or surviving entry with `key` is for this inode.  An exchange changes that."""
        item = self._snapshot.version(key)
        value = self._items.get(key, item.value if item else b"")
        return int.from_bytes(value[:_INO_SIZE], "little") == ino

    def _add_directory(self, ino: int) -> None:
        numbers = dict.fromkeys(Inode._fields, 0) | {"ino": ino, "nlink": 2, "mode": stat.S_IFDIR | 0o700}
        self._items[fs_key(ino, FsType.INODE)] = encode_inode(Inode(**numbers), self._fmt_vers)

    def _add_lost_found(self, unnamed: Mapping[int, int]) -> None:
        self._add_directory(LOST_FOUND_INO)
        self._add_made_up(ROOT_INO, _LOST_FOUND_POS, LOST_FOUND_INO, DirentType.DIR, LOST_FOUND)
        for pos, (ino, type) in enumerate(sorted(unnamed.items()), FIRST_POS):
            self._add_made_up(LOST_FOUND_INO, pos, ino, type, b"#%d" % ino)

    def _add_made_up(self, directory: int, pos: int, ino: int, type: int, name: bytes) -> None:
        entry = DirEntry(ino, dirent_name_hash(name), pos, type, name)
        value = entry.build()
        self._items |= dict.fromkeys(_keys(directory, entry), value)


def _keys(directory: int, entry: DirEntry) -> tuple[bytes, bytes, bytes]:
    """Return the keys of the three items of a directory entry."""
    return (
        fs_key(directory, FsType.DIRENT, entry.hash, entry.pos),
        fs_key(directory, FsType.READDIR, entry.pos),
        fs_key(entry.ino, FsType.LINK_BACKREF, directory, entry.pos),
    )
