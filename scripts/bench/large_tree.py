"""Volumes with millions of empty files, written without a mount by the tree builder of fsck's repair.

The root has a project directory for every 10,000 files, and each project has 100 directories of 100 files.  As in a
mount, the directories and the files of a project get their inode numbers from separate lock groups.  The result is a
volume whose log trees are all merged, and whose leaves are 90% full.
"""

import stat
import struct
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from filling import Item, new_inode

from scoutfs.files.inode import encode_inode
from scoutfs.format.block import DATA_START_BLKNO
from scoutfs.format.dirent import FIRST_POS, DirentType, build_entry
from scoutfs.format.extent import Extent
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.keys import FsType, InodeIndexType, Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.check import Evidence
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.btree import NO_ROOT
from scoutfs.repair.free_space import free_metadata, free_tree
from scoutfs.repair.new_blocks import NewBlocks
from scoutfs.repair.transaction import counted
from scoutfs.repair.tree import TreeBuilder
from scoutfs.storage.volume import SUPER_OFFSET, Volume

PER_DIRECTORY = 100
PER_PROJECT = 10_000
"""Number of files in a project.  The size of a tree must be a multiple of it."""

_DIRECTORIES = tuple(b"set-%d" % number for number in range(PER_PROJECT // PER_DIRECTORY))
_FILES = tuple(b"scan-%05d-original.tiff" % number for number in range(PER_DIRECTORY))
_PROJECT_INOS = (2 + PER_PROJECT // LOCK_GROUP) * LOCK_GROUP
"""Inode numbers of a project: one lock group for its directories, and whole groups for its files."""

# A key's sort form (zone, first, type, second, third).  `Key` would be too slow for 60 million items.
_key = struct.Struct(">BQBQQx").pack
_FS, _INDEX = int(Zone.FS), int(Zone.INODE_INDEX)
_INODE, _BACKREF = int(FsType.INODE), int(FsType.LINK_BACKREF)
_DIRENT, _READDIR = int(FsType.DIRENT), int(FsType.READDIR)
_hash = cache(dirent_name_hash)


def path_of(number: int) -> str:
    """Return the path of the file with this number, relative to the root."""
    project, within = divmod(number, PER_PROJECT)
    directory, file = divmod(within, PER_DIRECTORY)
    return f"project-{project}/{_DIRECTORIES[directory].decode()}/{_FILES[file].decode()}"


def build(data: Path, meta: Path, files: int, owner: int) -> None:
    """Replace the metadata of a new volume with a tree of `files` files; `owner` is their user and group ID."""
    assert files % PER_PROJECT == 0
    projects = [_Project(number) for number in range(files // PER_PROJECT)]
    with Volume.open(data, meta) as volume:
        total = volume.super.total_meta_blocks
        nothing_used = Evidence(total, Bitmap(total), Bitmap(total), lost=0, knows_free=True)
        blocks = NewBlocks(volume.meta, volume.fsid, nothing_used)
        builder = TreeBuilder(volume.fsid, blocks)
        for key, value in _Tree(projects, owner, volume.fmt_vers).items():
            builder.add(key, 1, value)
        free_data = Extent(DATA_START_BLKNO, volume.super.total_data_blocks - DATA_START_BLKNO)
        fields = {
            "fs_root": builder.finish().fields(),
            "data_alloc": free_tree(volume.fsid, blocks, [free_data]).fields(),
            "next_ino": projects[-1].ino + _PROJECT_INOS,
            "inode_count": 1 + len(projects) * (1 + len(_DIRECTORIES)) + files,
            "seq": projects[-1].seq + 1,
            **dict.fromkeys(("logs_root", "log_merge", "mounted_clients", "srch_root"), NO_ROOT.fields()),
        }
        super_block = counted(volume.super)
        super_block.raw.update(fields | free_metadata(volume.fsid, blocks))
        volume.meta.flush()
        volume.meta.write(SUPER_OFFSET, super_block.build(), durable=True)


class _Project:
    """Inode numbers of a top-level directory and of its contents, and the seq of the transaction that created them."""

    def __init__(self, number: int) -> None:
        self.name = b"project-%d" % number
        self.seq = 1 + number
        self.ino = LOCK_GROUP + number * _PROJECT_INOS
        self.directories = range(self.ino + 1, self.ino + 1 + len(_DIRECTORIES))
        self.files = range(self.ino + LOCK_GROUP, self.ino + LOCK_GROUP + PER_PROJECT)


class _Link(NamedTuple):
    """Directory entry; `value` is its encoded form."""

    hash: int
    pos: int
    parent: int
    ino: int
    value: bytes


def _links(parent: int, inos: Sequence[int], names: Sequence[bytes], kind: int) -> list[_Link]:
    """Return the entries of a directory in the order of their positions."""
    return [
        _Link(_hash(name), pos, parent, ino, build_entry(ino, _hash(name), pos, kind, name))
        for pos, (ino, name) in enumerate(zip(inos, names, strict=True), FIRST_POS)
    ]


class _Tree:
    """Source of the items of all projects; `version` is the format version of the volume."""

    def __init__(self, projects: list[_Project], owner: int, version: int) -> None:
        self._projects = projects
        self._owner = owner
        self._version = version

    def items(self) -> Iterator[Item]:
        """Yield all items, sorted by key."""
        by_meta, by_data = int(InodeIndexType.META_SEQ), int(InodeIndexType.DATA_SEQ)
        yield _key(_INDEX, 0, by_meta, 0, ROOT_INO), b""
        for project in self._projects:
            for ino in (project.ino, *project.directories, *project.files):
                yield _key(_INDEX, 0, by_meta, project.seq, ino), b""
        for project in self._projects:
            for ino in project.files:
                yield _key(_INDEX, 0, by_data, project.seq, ino), b""
        names = [project.name for project in self._projects]
        links = _links(ROOT_INO, [project.ino for project in self._projects], names, DirentType.DIR)
        yield from self._directory(ROOT_INO, 0, links, names, subdirectories=len(links))
        for project, link in zip(self._projects, links):
            yield from self._project(project, link)

    def _project(self, project: _Project, own: _Link) -> Iterator[Item]:
        directories = _links(project.ino, project.directories, _DIRECTORIES, DirentType.DIR)
        yield from self._directory(project.ino, project.seq, directories, _DIRECTORIES, len(directories))
        yield _backref(own)
        files = []
        for directory in directories:
            inos = project.files[len(files) : len(files) + PER_DIRECTORY]
            links = _links(directory.ino, inos, _FILES, int(DirentType.REG))
            yield from self._directory(directory.ino, project.seq, links, _FILES, subdirectories=0)
            yield _backref(directory)
            files += links
        inode = self._inode(project.seq, stat.S_IFREG | 0o644)
        for link in files:
            yield _key(_FS, link.ino, _INODE, 0, 0), inode
            yield _backref(link)

    def _directory(
        self, ino: int, seq: int, links: list[_Link], names: Sequence[bytes], subdirectories: int
    ) -> list[Item]:
        fields = {"size": sum(map(len, names)), "next_readdir_pos": FIRST_POS + len(links), "nlink": 2 + subdirectories}
        return [
            (_key(_FS, ino, _INODE, 0, 0), self._inode(seq, stat.S_IFDIR | 0o755, **fields)),
            *[(_key(_FS, ino, _DIRENT, link.hash, link.pos), link.value) for link in sorted(links)],
            *[(_key(_FS, ino, _READDIR, link.pos, 0), link.value) for link in links],
        ]

    def _inode(self, seq: int, mode: int, **fields: int) -> bytes:
        inode = new_inode(0, seq, mode)._replace(uid=self._owner, gid=self._owner, **fields)
        return encode_inode(inode, self._version)


def _backref(link: _Link) -> Item:
    return _key(_FS, link.ino, _BACKREF, link.parent, link.pos), link.value
