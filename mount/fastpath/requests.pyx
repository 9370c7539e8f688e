# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True, auto_pickle=False
"""Frequent FUSE requests, each answered from memory by one compiled function.

The package's docstring has the rules.  The methods have the names and arguments of the handlers in
`scoutfs.mount.session.dispatch`.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport UINT32_MAX, uint32_t, uint64_t
from libc.string cimport memset

from scoutfs.client.volume.item_map cimport IS_DELETION
from scoutfs.format.layout cimport LOCK_BITS, NO_SEQ, EntryHeader, InodeItem, Time, key_of, sort_form
from scoutfs.mount.fastpath.items cimport Change, Entry, Extent, Held, Items
from scoutfs.mount.fastpath.replies cimport Replies, check_usual, inode_of
from scoutfs.mount.fuse.protocol cimport Request
from scoutfs.mount.kernel_cache.inode_state cimport CachedInode

import errno

from scoutfs.files.namespace.rename import RenameFlag
from scoutfs.files.store import ChangeKind
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME
from scoutfs.format.dirent import DirentType
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.hashes import xattr_name_hash
from scoutfs.format.inode import FIRST_READDIR_POS, InodeFlag
from scoutfs.format.keys import FsType, InodeIndexType, Zone
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control import tree
from scoutfs.mount.fastpath.items import GENERAL, Unusual
from scoutfs.mount.kernel_cache.inodes import KEPT, NEVER
from scoutfs.mount.readwrite.open_file import ReadWriteOpenFile

cdef extern from "<fcntl.h>":
    int O_APPEND, O_DSYNC, O_DIRECT

cdef enum:
    BLOCK = 4096
    EXTENTS = 8  # maximum number of extents of a file that is deleted at once
    NANOSECONDS = 1000000000
    S_IFMT = 0o170000
    S_IFDIR = 0o040000
    S_IFREG = 0o100000
    S_IFLNK = 0o120000
    S_ISUID = 0o4000
    S_ISGID = 0o2000
    S_ISVTX = 0o1000
    S_IXGRP = 0o010
    PERMISSIONS = 0o7777

cdef int FS = Zone.FS
cdef int INODE = FsType.INODE, DIRENT = FsType.DIRENT, READDIR = FsType.READDIR, LINK_BACKREF = FsType.LINK_BACKREF
cdef int DATA_EXTENT = FsType.DATA_EXTENT
cdef int META_SEQ = InodeIndexType.META_SEQ, DATA_SEQ = InodeIndexType.DATA_SEQ
cdef int REGULAR = DirentType.REG, DIRECTORY = DirentType.DIR, NOREPLACE = RenameFlag.NOREPLACE
cdef uint64_t UNWRITTEN = ExtentFlag.UNWRITTEN
cdef uint32_t RETENTION = InodeFlag.RETENTION
cdef uint64_t ROOT = ROOT_INO, FIRST_CONTROL_INO = tree.FIRST_INO, FIRST_POS = FIRST_READDIR_POS
cdef uint64_t POS_END = 0x8000000000000000
cdef double KEPT_FOR = KEPT, NEVER_AT = NEVER
cdef object READ = LockMode.READ, WRITE = LockMode.WRITE
cdef object CONTROL_NAME = tree.NAME, ACL_NAMES = (ACCESS_NAME, DEFAULT_NAME)
cdef uint64_t ACCESS_HASH = xattr_name_hash(ACCESS_NAME), DEFAULT_HASH = xattr_name_hash(DEFAULT_NAME)
cdef uint64_t CAPABILITY_HASH = xattr_name_hash(b"security.capability")


@cython.final
cdef class FastPath:
    """Handlers of frequent requests, for `Dispatcher.try_first`.

    They return None, with nothing changed, if the general code has to handle the request.

    operations: the general handlers, `scoutfs.mount.session.dispatch.Operations`
    files: its handlers for files of the volume, `ReadWriteFiles`
    now: returns the time of changes, in nanoseconds since the epoch
    clock: returns the monotonic time in seconds
    """

    cdef Items _items
    cdef Replies _replies
    cdef object _operations, _files, _client, _cache, _groups, _directories
    cdef dict _inodes, _cached_directories, _open

    def __init__(self, operations, files, now, clock):
        cache = files._cache
        self._operations, self._open, self._files, self._client = operations, operations._open, files, files._client
        self._items, self._replies = Items(files._client, now), Replies(files, clock)
        self._cache, self._inodes, self._groups = cache, cache._inodes, cache._groups
        self._directories, self._cached_directories = cache.directories, cache.directories._cached

    # -- requests that change nothing ----------------------------------------------------------------------------------

    def lookup(self, uint64_t dir_ino, bytes name, Request request):
        cdef Items items = self._items
        cdef InodeItem inode
        cdef Entry entry
        cdef Held lock, own
        cdef CachedInode known
        if _is_control(dir_ino, name) or name == b"." or name == b"..":
            return None
        try:
            items.begin()
            lock = items.inode_lock(dir_ino, READ)
            entry = items.find_entry(dir_ino, name)
            if not entry.ino:
                return self._replies.negative_entry(dir_ino, name, lock)
            own = items.inode_lock(entry.ino, READ)
            if not items.read_inode(entry.ino, &inode) or self._groups[dir_ino >> LOCK_BITS].taken_at != NEVER_AT:
                return None
            known = self._inodes.get(entry.ino)
            if known is not None and known._file is not None:
                if known._file.lookers is not None or _is_doubted(known, &inode):
                    return None
            check_usual(entry.ino, &inode)
            return self._replies.entry(dir_ino, name, lock, entry.ino, &inode, own)
        except GENERAL:
            return None

    def getattr(self, uint64_t ino, Request request):
        cdef Items items = self._items
        cdef InodeItem inode
        cdef CachedInode known = self._inodes.get(ino)
        if known is None:
            return None
        try:
            items.begin()
            if not items.inode_lock(ino, READ).generation or not items.read_inode(ino, &inode):
                return None
            check_usual(ino, &inode)
        except GENERAL:
            return None
        if ino == ROOT:
            self._files._root = inode_of(ino, &inode)
        if known._file is not None and _is_doubted(known, &inode):
            # the kernel may need another size
            return None
        known.proved = known.kept = True
        return self._replies.attributes(known, ino, &inode, KEPT_FOR)

    def getxattr(self, uint64_t ino, bytes name, Request request):
        """Report a missing attribute.  The kernel requests many that files do not have."""
        cdef Items items = self._items
        cdef InodeItem inode
        if ino == ROOT or not (name.startswith(b"security.") or name in ACL_NAMES and self._files._acl):
            return None
        try:
            items.begin()
            items.inode_lock(ino, READ)
            if not items.read_inode(ino, &inode) or items.has_xattr(ino, &inode, xattr_name_hash(name)):
                return None
        except GENERAL:
            return None
        raise OSError(errno.ENODATA, "no such attribute")

    def release(self, fh, request):
        file = self._open.pop(fh, None)
        if file is not None:
            self._replies.close(file)
        return True

    def forget(self, list inode_list, request):
        for ino, count in inode_list:
            if <uint64_t>ino >= FIRST_CONTROL_INO:
                self._operations._control.forget(ino, count)
            else:
                self._replies.forget(ino, count)
        return True

    # -- changes -------------------------------------------------------------------------------------------------------

    def create(self, uint64_t dir_ino, bytes name, uint32_t mode, int flags, Request request):
        cdef InodeItem inode
        try:
            ino, lock, own = self._create(dir_ino, name, S_IFREG | mode & PERMISSIONS, request, &inode)
        except GENERAL:
            return None
        attributes = self._replies.entry(dir_ino, name, lock, ino, &inode, own)
        file, info = self._replies.opened(ino, &inode, flags)
        return file, info, attributes

    def mkdir(self, uint64_t dir_ino, bytes name, uint32_t mode, Request request):
        cdef InodeItem inode
        try:
            ino, lock, own = self._create(dir_ino, name, S_IFDIR | mode & PERMISSIONS, request, &inode)
        except GENERAL:
            return None
        return self._replies.entry(dir_ino, name, lock, ino, &inode, own)

    def unlink(self, uint64_t dir_ino, bytes name, Request request):
        return self._remove(dir_ino, name, False, request)

    def rmdir(self, uint64_t dir_ino, bytes name, Request request):
        return self._remove(dir_ino, name, True, request)

    def rename(self, names, flags, Request request):
        """Rename within a directory, to a name that is free."""
        cdef Items items = self._items
        cdef InodeItem directory, inode
        cdef Entry entry, target
        cdef Held lock, own
        cdef uint64_t dir_ino, new_dir
        cdef bytes name, new_name
        dir_ino, name, new_dir, new_name = names
        if dir_ino != new_dir or _is_control(dir_ino, name) or _is_control(dir_ino, new_name) or flags & ~NOREPLACE:
            return None
        try:
            context = items.begin_change()
            lock = items.inode_lock(dir_ino, WRITE)
            self._read_directory(dir_ino, &directory)
            entry, target = items.find_entry(dir_ino, name), items.find_entry(dir_ino, new_name)
            if not entry.ino or target.ino or context.transaction.low:
                return None
            own = items.inode_lock(entry.ino, WRITE)
            self._read_entry(&directory, entry.ino, &inode, request)
            target.ino, target.type = entry.ino, entry.type
            self._add_entry(dir_ino, new_name, &target, lock, own, &directory, False)
            self._remove_entry(dir_ino, name, &entry, lock, own, &directory)
            self._update(dir_ino, &directory, lock, entry.ino, &inode, own)
        except GENERAL:
            return None
        self._apply()
        return True

    def delete_inode(self, uint64_t ino):
        """Delete an unlinked inode that has few items; return False if the general code has to do it.

        No mount may have the inode open, see `scoutfs.client.background.deletion`.
        """
        cdef Items items = self._items
        cdef InodeItem inode
        cdef Held own
        cdef Extent extent
        cdef uint64_t end = 0
        freed = []
        try:
            context = items.begin_change()
            own = items.inode_lock(ino, WRITE)
            if not items.read_inode(ino, &inode) or inode.nlink or items.has_any(ino, INODE + 1, DATA_EXTENT - 1):
                return False
            while items.find_extent(ino, end, context.space.total_blocks, &extent):
                if extent.start < end or len(freed) == EXTENTS:
                    return False
                items.delete_extent(own, ino, &extent)
                freed.append((extent.item.blkno, extent.length))
                end = extent.start + extent.length
            items.set_orphan(own, ino, False)
            items.delete(own, key_of(FS, ino, INODE, 0, 0), True)
            items.index(META_SEQ, own, ino, inode.meta_seq, NO_SEQ)
            if inode.mode & S_IFMT == S_IFREG:
                items.index(DATA_SEQ, own, ino, inode.data_seq, NO_SEQ)
            elif freed:
                return False
        except GENERAL:
            return False
        self._apply()
        for blkno, count in freed:
            context.space.free(blkno, count)
        context.transaction.inodes -= 1
        return True

    def setattr(self, uint64_t ino, new, size, Request request):
        """Set mode, owner and times.  Only root may change the owner here."""
        cdef Items items = self._items
        cdef InodeItem inode
        cdef Held lock
        mode, uid, gid, atime, mtime = new
        cdef bint changes_mode = mode is not None, changes_owner = uid is not None or gid is not None
        if ino >= FIRST_CONTROL_INO or size is not None or changes_owner and request.uid:
            return None
        if not (changes_mode or changes_owner or atime is not None or mtime is not None):
            return None
        known = self._inodes.get(ino)
        if known is None or mtime is not None and known.has_writers:
            return None
        try:
            items.begin_change()
            lock = items.inode_lock(ino, WRITE)
            if not items.read_inode(ino, &inode) or inode.flags & RETENTION or request.uid and request.uid != inode.uid:
                return None
            if (<CachedInode>known)._file is not None:
                known.file.write_ended()
                if _is_doubted(known, &inode):
                    return None
            if changes_mode:
                if inode.mode & S_IFMT == S_IFLNK or items.has_xattr(ino, &inode, ACCESS_HASH):
                    return None
                inode.mode = inode.mode & S_IFMT | mode & PERMISSIONS
            elif changes_owner and inode.mode & S_IFMT != S_IFDIR:
                inode.mode &= ~S_ISUID
                if inode.mode & S_IXGRP:
                    inode.mode &= ~S_ISGID
            if uid is not None:
                inode.uid = uid
            if gid is not None:
                inode.gid = gid
            if atime is not None:
                inode.atime = _time_of(atime)
            if mtime is not None:
                inode.mtime = _time_of(mtime)
            inode.ctime = items.now
            inode.version += 1
            items.update_inode(lock, ino, &inode)
            check_usual(ino, &inode)
        except GENERAL:
            return None
        self._apply()
        return self._replies.attributes(known, ino, &inode, self._cache.setattr_timeout(ino, request.pid))

    def write(self, fh, uint64_t offset, data, Request request):
        """Write at the end of a file that has no holes, perhaps to preallocated blocks."""
        cdef Items items = self._items
        cdef InodeItem inode
        cdef Held lock
        cdef uint64_t size = len(data), end = offset + size, ino
        cdef uint64_t old = (offset + BLOCK - 1) // BLOCK, new = (end + BLOCK - 1) // BLOCK - old  # numbers of blocks
        if not size or type(data) is not bytes or request.pages or request.flags & (O_APPEND | O_DSYNC | O_DIRECT):
            return None
        file = self._open.get(fh)
        if type(file) is not ReadWriteOpenFile or not self._client.has_room() or self._cache.pages.past._newer:
            return None
        ino = file.ino
        known = self._cache.known(ino)
        pages = known.contents()
        if pages.provisional or (file.direct_io and pages.page_end):
            return None
        try:
            context = items.begin_change()
            lock = items.inode_lock(ino, WRITE)
            if not items.read_inode(ino, &inode) or inode.mode & (S_IFMT | S_ISUID | S_ISGID) != S_IFREG:
                return None
            if inode.size != offset or inode.online_blocks != old or inode.offline_blocks or inode.flags:
                return None
            if not context.quotas.no_rules or context.transaction.low or items.has_xattr(ino, &inode, CAPABILITY_HASH):
                return None
            if inode.data_seq != items.seq:
                items.index(DATA_SEQ, lock, ino, inode.data_seq, items.seq)
                inode.data_seq = items.seq
            inode.size, inode.online_blocks = end, old + new
            inode.data_version += 1
            inode.version += 1
            inode.mtime = inode.ctime = items.now
            items.update_inode(lock, ino, &inode)
            writes = self._append(file, context.space, lock, offset % BLOCK, old, new, data)
        except GENERAL:
            return None
        for blkno, contents in writes:
            context.space.write(blkno, contents)
        self._apply()
        known.expect_size(offset)
        pages.resizes += 1
        known.size, pages.write_start, pages.write_end, pages.writer = end, offset, end, request.pid
        pages.extends, pages.resizer = file.direct_io, 0
        if not file.direct_io:
            pages.add_pages(offset // BLOCK * BLOCK, (old + new) * BLOCK)
        return size

    # -- parts of changes, see `scoutfs.files.namespace` ---------------------------------------------------------------

    cdef tuple _create(self, uint64_t dir_ino, bytes name, uint32_t mode, Request request, InodeItem* inode):
        """Create a regular file or a directory; return its number, the lock of the directory, and its own."""
        cdef Items items = self._items
        cdef InodeItem directory
        cdef Entry entry
        cdef Held lock, own
        cdef bint is_directory = mode & S_IFMT == S_IFDIR
        if _is_control(dir_ino, name):
            raise Unusual
        context = items.begin_change()
        lock = items.inode_lock(dir_ino, WRITE)
        self._read_directory(dir_ino, &directory)
        entry = items.find_entry(dir_ino, name)
        number = self._client.ino_pools.peek(directory=is_directory)
        if entry.ino or number is None or context.transaction.low or not context.quotas.no_rules:
            raise Unusual
        if directory.nlink == UINT32_MAX or items.has_xattr(dir_ino, &directory, DEFAULT_HASH):
            raise Unusual
        entry.ino, entry.type = number, DIRECTORY if is_directory else REGULAR
        own = items.inode_lock(entry.ino, WRITE)
        memset(inode, 0, sizeof(InodeItem))
        inode.uid, inode.gid, inode.proj = request.uid, request.gid, directory.proj
        if directory.mode & S_ISGID:
            if is_directory:
                mode |= S_ISGID
            elif mode & S_ISGID:
                raise Unusual
            inode.gid = directory.gid
        inode.mode = mode & ~<uint32_t>request.umask
        inode.meta_seq = inode.data_seq = items.seq
        inode.next_readdir_pos, inode.version, inode.nlink = FIRST_POS, 1, 2 if is_directory else 1
        inode.atime = inode.ctime = inode.mtime = inode.crtime = items.now
        items.create_inode(own, entry.ino, inode)
        if not is_directory:
            items.index(DATA_SEQ, own, entry.ino, NO_SEQ, items.seq)
        self._add_entry(dir_ino, name, &entry, lock, own, &directory, True)
        directory.nlink += is_directory
        self._changed_directory(&directory)
        items.update_inode(lock, dir_ino, &directory)
        self._client.ino_pools.take(directory=is_directory)
        self._apply()
        context.transaction.inodes += 1
        return number, lock, own

    cdef object _remove(self, uint64_t dir_ino, bytes name, bint is_directory, Request request):
        """Remove an empty directory, or a name of another inode; return the reply."""
        cdef Items items = self._items
        cdef InodeItem directory, inode
        cdef Entry entry
        cdef Held lock, own
        if _is_control(dir_ino, name):
            return None
        try:
            items.begin_change()
            lock = items.inode_lock(dir_ino, WRITE)
            self._read_directory(dir_ino, &directory)
            entry = items.find_entry(dir_ino, name)
            if not entry.ino:
                return None
            own = items.inode_lock(entry.ino, WRITE)
            self._read_entry(&directory, entry.ino, &inode, request)
            if (inode.mode & S_IFMT == S_IFDIR) != is_directory:
                return None
            if is_directory:
                if items.has_any(entry.ino, DIRENT, READDIR):
                    return None
                directory.nlink = max(directory.nlink - 1, 2)
            if is_directory or inode.nlink <= 1:
                inode.nlink = 0
                items.set_orphan(own, entry.ino, True)
            else:
                inode.nlink -= 1
            self._remove_entry(dir_ino, name, &entry, lock, own, &directory)
            self._update(dir_ino, &directory, lock, entry.ino, &inode, own)
        except GENERAL:
            return None
        self._apply()
        if not inode.nlink:
            self._replies.lost_a_name(entry.ino)
        return True

    cdef int _read_directory(self, uint64_t ino, InodeItem* directory) except -1:
        """Read a directory whose entries are to change."""
        if not self._items.read_inode(ino, directory) or directory.mode & S_IFMT != S_IFDIR or not directory.nlink:
            raise Unusual
        return 0

    cdef int _read_entry(self, InodeItem* directory, uint64_t ino, InodeItem* inode, request) except -1:
        """Read an inode that is to lose a name in a directory, if the caller may do that."""
        cdef uint32_t uid = request.uid
        if not self._items.read_inode(ino, inode) or inode.flags & RETENTION:
            raise Unusual
        if directory.mode & S_ISVTX and uid and uid != inode.uid and uid != directory.uid:
            raise Unusual
        return 0

    cdef int _add_entry(
        self, uint64_t dir_ino, bytes name, Entry* entry, Held lock, Held own, InodeItem* directory, bint is_new
    ) except -1:
        """Add an entry at the next position of a directory.  `is_new`: its inode is created by the same request."""
        cdef EntryHeader header
        cdef uint64_t pos = directory.next_readdir_pos
        if pos >= POS_END:
            raise Unusual
        memset(&header, 0, sizeof(header))
        header.ino, header.hash, header.pos, header.type = entry.ino, entry.hash, pos, entry.type
        value = PyBytes_FromStringAndSize(<char*>&header, sizeof(header)) + name
        self._items.create(lock, key_of(FS, dir_ino, DIRENT, entry.hash, pos), value, True)
        self._items.create(lock, key_of(FS, dir_ino, READDIR, pos, 0), value, False)
        self._items.create(own, key_of(FS, entry.ino, LINK_BACKREF, dir_ino, pos), value, is_new)
        directory.next_readdir_pos += 1
        directory.size += <uint64_t>PyBytes_GET_SIZE(name)
        return 0

    cdef int _remove_entry(
        self, uint64_t dir_ino, bytes name, Entry* entry, Held lock, Held own, InodeItem* directory
    ) except -1:
        cdef uint64_t size = PyBytes_GET_SIZE(name)
        self._items.delete(lock, key_of(FS, dir_ino, DIRENT, entry.hash, entry.pos), True)
        self._items.delete(lock, key_of(FS, dir_ino, READDIR, entry.pos, 0), False)
        self._items.delete(own, key_of(FS, entry.ino, LINK_BACKREF, dir_ino, entry.pos), False)
        directory.size -= min(size, directory.size)
        return 0

    cdef int _update(
        self, uint64_t dir_ino, InodeItem* directory, Held lock, uint64_t ino, InodeItem* inode, Held own
    ) except -1:
        """Write a directory and the inode of the entry that has changed."""
        self._changed_directory(directory)
        self._items.update_inode(lock, dir_ino, directory)
        inode.ctime = self._items.now
        inode.version += 1
        self._items.update_inode(own, ino, inode)
        return 0

    cdef void _changed_directory(self, InodeItem* directory) noexcept:
        directory.mtime = directory.ctime = self._items.now
        directory.version += 1

    cdef int _apply(self) except -1:
        cdef Change change
        self._items.apply()
        if not self._cached_directories:
            return 0
        for change in self._items.changes[: self._items.change_count]:
            if change.key.zone != FS:
                continue
            if change.key.type == INODE:
                self._directories.outdate(change.key.first)
            elif change.key.first in self._cached_directories:
                kind = ChangeKind.DELETE if change.flags & IS_DELETION else ChangeKind.CREATE
                self._directories.changed([(kind, sort_form(&change.key), change.value)])
        return 0

    cdef list _append(
        self, object file, object space, Held lock, uint64_t kept, uint64_t old, uint64_t new, bytes data
    ):
        """Add blocks to a file; return the writes for them, as block numbers of the device and contents.

        kept: number of bytes in the last block that stay, 0 if it is full
        old, new: number of blocks that the file has, and of those to add
        """
        cdef Items items = self._items
        cdef uint64_t ino = file.ino, end = 0, total = space.total_blocks, blkno
        cdef Extent before, added, rest
        cdef bint has_rest
        if old:
            if not items.find_extent(ino, old - 1, total, &before):
                raise Unusual
            if before.start + before.length != old or before.item.flags:
                raise Unusual
            end = before.item.blkno + before.length
        writes = []
        if kept:
            if space.is_moved(end - 1, 1):
                # until the commit, a crash gives the block back to another file, see `WriteBatch.write`
                raise Unusual
            last = items.read_block(space, end - 1)[:kept] + data[: BLOCK - kept]
            writes.append((end - 1, last + bytes(BLOCK - len(last))))
            data = data[BLOCK - kept :]
        if not new:
            return writes
        has_rest = items.find_extent(ino, old, total, &rest)
        if not has_rest:
            if old > 1 and old > new or old and not file._preallocation().contig_only:
                # the general code preallocates more
                raise Unusual
            blkno = items.allocate(space, new)
        elif (
            rest.start != old
            or rest.length <= new
            or rest.item.flags != UNWRITTEN
            or space.is_moved(rest.item.blkno, new)
        ):
            raise Unusual
        else:
            blkno = rest.item.blkno
        writes.append((blkno, data + bytes(new * BLOCK - len(data)) if len(data) % BLOCK else data))
        added.start, added.length, added.item.blkno, added.item.flags = old, new, blkno, 0
        try:
            if has_rest:
                items.delete_extent(lock, ino, &rest)
                rest.start += new
                rest.length -= new
                rest.item.blkno += new
                items.create_extent(lock, ino, &rest)
            if old and blkno == end:
                # one extent with the blocks before
                items.delete_extent(lock, ino, &before)
                added.start, added.length, added.item.blkno = before.start, before.length + new, before.item.blkno
            items.create_extent(lock, ino, &added)
        except GENERAL:
            if not has_rest:
                space.give_back(blkno, new)
            raise
        return writes


cdef bint _is_control(uint64_t dir_ino, bytes name) except -1:
    """Return True for the name of a control file, and for that of their directory."""
    return dir_ino >= FIRST_CONTROL_INO or dir_ino == ROOT and name == CONTROL_NAME


cdef Time _time_of(object nanoseconds) except *:
    cdef Time time
    time.seconds, time.nanoseconds = divmod(nanoseconds, <object>NANOSECONDS)
    time.padding = 0
    return time


cdef bint _is_doubted(CachedInode known, InodeItem* inode) except -1:
    """Return True for a regular file of which the kernel may have another size, see `kernel_cache.file_size`."""
    if known._file.extends and known.is_extending:
        return True
    return known.size >= 0 and (known.doubts != 0 or known.size != <long long>inode.size)
