"""Volumes with a very large directory, written without a mount: about thirty times as fast as creating the files."""

import secrets
import stat
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from scoutfs.files.inode import Inode, decode_inode, encode_inode
from scoutfs.files.items import fs_key, key_of
from scoutfs.format.dirent import DirEntry, type_of_mode
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.inode import FIRST_READDIR_POS
from scoutfs.format.keys import FsType, InodeIndexType, Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Leaf
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.storage.volume import Volume

AT_ONCE = 50_000
"""Number of items in one commit; limited by the free list that the previous commit has filled."""

Item = tuple[bytes, bytes]


def fill(device: Path, directory: bytes, count: int, meta: Path | None = None) -> None:
    """Create `directory` with `count` empty files file-0, file-1 and so on, in a new volume that was never mounted.

    The result is the same as after a mount has created the files and all logs are merged: `fsck.scoutfs` finds nothing.

    meta: the metadata device, if the volume has two
    """
    with Volume.open(device, meta) as volume:
        reader = BlockReader(volume.meta, volume.fsid)
        server = ServerVolume(reader, volume.super, lambda: secrets.randbits(64))
        ino, seq = server.next_ino, server.next_seq()
        server.next_ino += 1 + count
        server.inode_count += 1 + count
        items = _items(server, volume.fmt_vers, ino, seq, directory, count)
        while some := list(islice(items, AT_ONCE)):
            keys, values = zip(*some)
            server.fs_root.insert_list(Leaf(keys, [seq] * len(some), [0] * len(some), values))
            server.commit(0)


def _items(server: ServerVolume, version: int, ino: int, seq: int, directory: bytes, count: int) -> Iterator[Item]:
    """Yield all items, sorted by key."""
    files = range(ino + 1, ino + 1 + count)
    for index, inos in ((InodeIndexType.META_SEQ, range(ino, files.stop)), (InodeIndexType.DATA_SEQ, files)):
        yield from ((key_of(Zone.INODE_INDEX, 0, index, seq, one, 0), b"") for one in inos)

    root_key = fs_key(ROOT_INO, FsType.INODE)
    found = server.fs_root.lookup(root_key)
    assert found is not None
    root = decode_inode(ROOT_INO, found.value, version)
    own = _entry(ino, root.next_readdir_pos, directory, stat.S_IFDIR)
    size, after = root.size + len(directory), root.next_readdir_pos + 1
    yield root_key, encode_inode(root._replace(size=size, next_readdir_pos=after, nlink=root.nlink + 1), version)
    yield fs_key(ROOT_INO, FsType.DIRENT, own.hash, own.pos), own.build()
    yield fs_key(ROOT_INO, FsType.READDIR, own.pos), own.build()

    entries = [
        _entry(one, pos, b"file-%d" % (pos - FIRST_READDIR_POS), stat.S_IFREG)
        for pos, one in enumerate(files, FIRST_READDIR_POS)
    ]
    size = sum(len(entry.name) for entry in entries)
    inode = new_inode(ino, seq, stat.S_IFDIR | 0o755)._replace(size=size, next_readdir_pos=FIRST_READDIR_POS + count)
    yield fs_key(ino, FsType.INODE), encode_inode(inode, version)
    for entry in sorted(entries, key=lambda entry: (entry.hash, entry.pos)):
        yield fs_key(ino, FsType.DIRENT, entry.hash, entry.pos), entry.build()
    for entry in entries:
        yield fs_key(ino, FsType.READDIR, entry.pos), entry.build()
    yield fs_key(ino, FsType.LINK_BACKREF, ROOT_INO, own.pos), own.build()

    value = encode_inode(new_inode(0, seq, stat.S_IFREG | 0o644), version)
    for entry in entries:
        yield fs_key(entry.ino, FsType.INODE), value
        yield fs_key(entry.ino, FsType.LINK_BACKREF, ino, entry.pos), entry.build()


def _entry(ino: int, pos: int, name: bytes, mode: int) -> DirEntry:
    return DirEntry(ino, dirent_name_hash(name), pos, type_of_mode(mode), name)


def new_inode(ino: int, seq: int, mode: int) -> Inode:
    """Return the inode of an empty file or directory of root, as created by the transaction `seq`."""
    is_file, now = stat.S_ISREG(mode), time.time_ns()
    return Inode(
        ino=ino,
        size=0,
        meta_seq=seq,
        data_seq=seq if is_file else 0,
        data_version=0,
        online_blocks=0,
        offline_blocks=0,
        next_readdir_pos=FIRST_READDIR_POS,
        next_xattr_id=0,
        version=1,
        nlink=1 if is_file else 2,
        uid=0,
        gid=0,
        mode=mode,
        rdev=0,
        flags=0,
        atime=now,
        ctime=now,
        mtime=now,
        crtime=now,
        proj=0,
    )
