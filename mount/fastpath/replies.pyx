# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True, auto_pickle=False
"""Replies of the fast path, and the record of what the kernel caches from them.

This is the second implementation of `FileLookup` and `KernelInodeCache` for the most frequent cases.  It works on the
containers of `KernelInodeCache`, which that class never replaces.
"""

cimport cython
from libc.stdint cimport INT64_MAX
from posix.fcntl cimport O_ACCMODE, O_APPEND, O_RDONLY, O_RDWR, O_WRONLY
from posix.stat cimport S_ISDIR, S_ISGID, S_ISREG, S_ISUID

from scoutfs.format.layout cimport LOCK_BITS, Time
from scoutfs.mount.fuse.protocol cimport Entry, OpenReply, fuse_attr
from scoutfs.mount.kernel_cache.inode_state cimport FileState

from scoutfs.files.inode import Inode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.fastpath.items import Unusual
from scoutfs.mount.kernel_cache.inodes import CONTENDED, KEPT, KNOWN_MAX, NEVER
from scoutfs.mount.readwrite.open_file import ReadWriteOpenFile

cdef enum:
    BLOCK = 4096
    SECTORS = 8  # units of st_blocks in a block
    NANOSECONDS = 1000000000

cdef uint64_t FIRST_CONTROL_INO = FIRST_INO
cdef double KEPT_FOR = KEPT, CONTENDED_FOR = CONTENDED, NEVER_AT = NEVER


@cython.final
cdef class Replies:
    """Replies for a mount.  Inodes must be new, or have passed `check_usual`.

    files: general handlers for files of the volume, `ReadWriteFiles`
    clock: returns the monotonic time in seconds
    """

    def __init__(self, files, clock):
        cache = files._cache
        self._files, self._clock, self._notifications = files, clock, cache._notifications
        self._cache, self._inodes, self._groups, self._names = cache, cache._inodes, cache._groups, cache._names
        self._directories, self._cached_directories = cache.directories, cache.directories._cached
        self._listings = cache._listings._handed_out
        self._open_inodes, self._dropped_inodes = files._client.open_inodes, files._client.dropped_inodes

    cdef object entry(self, uint64_t dir_ino, bytes name, Held lock, uint64_t ino, InodeItem* inode, Held own):
        """Return the reply that introduces an inode to the kernel, and count it.

        lock, own: locks of the directory and of the inode
        """
        cdef double timeout = 0, name_timeout = self._name_timeout(dir_ino, name, lock, S_ISDIR(inode.mode))
        cdef CachedInode known = self._known(ino)
        known.lookups += 1
        known.listed_in = dir_ino
        if own.generation and (known.proved or not self._is_contended(self._groups[ino >> LOCK_BITS].lost_at)):
            known.kept, timeout = True, KEPT_FOR
            if name_timeout > 0 and self._cached_directories:
                self._directories.settle(dir_ino, ino)
        reply = self.attributes(known, ino, inode, timeout)
        reply.entry_timeout = name_timeout
        return reply

    cdef object negative_entry(self, uint64_t dir_ino, bytes name, Held lock):
        """Return the reply for a name that does not exist."""
        return Entry(self._name_timeout(dir_ino, name, lock, False))

    cdef object attributes(self, CachedInode known, uint64_t ino, InodeItem* inode, double timeout):
        """Return the attributes of an inode, which the kernel may cache for `timeout` seconds, and record them."""
        cdef Entry reply = Entry.__new__(Entry)
        cdef fuse_attr* attr = &reply.out.attr
        known.unlinked = inode.nlink == 0
        known.set_ids = S_ISREG(inode.mode) and inode.mode & (S_ISUID | S_ISGID) != 0
        attr.ino, attr.mode, attr.nlink, attr.uid, attr.gid = ino, inode.mode, inode.nlink, inode.uid, inode.gid
        attr.size = known.replied_size(inode.size) if S_ISREG(inode.mode) else inode.size
        attr.blocks = (inode.online_blocks + inode.offline_blocks) * SECTORS
        attr.atime, attr.atimensec = inode.atime.seconds, inode.atime.nanoseconds
        attr.mtime, attr.mtimensec = inode.mtime.seconds, inode.mtime.nanoseconds
        attr.ctime, attr.ctimensec = inode.ctime.seconds, inode.ctime.nanoseconds
        reply.attr_timeout = timeout
        return reply

    cdef tuple opened(self, uint64_t ino, InodeItem* inode, int flags):
        """Open a file that was just created, as `ReadWriteFiles._opened` does."""
        cdef int access = flags & O_ACCMODE
        cdef bint appends = flags & O_APPEND != 0, changes = access != O_RDONLY
        cdef bint direct_io = appends or access == O_WRONLY, is_mapped = access == O_RDWR and not direct_io
        cdef CachedInode known = self._inodes[ino]
        cdef FileState state = FileState()
        known.proved, known._file = True, state
        state.opens, state.writers, state.changers = 1, is_mapped, changes
        file = ReadWriteOpenFile.__new__(ReadWriteOpenFile)
        file.ino, file._known, file._changes = ino, None, changes
        file._runner, file._buffers = self._files.runner, self._files._buffers
        file._prefetcher, file._preallocation = self._files._prefetcher, self._files._preallocation
        file.direct_io, file.may_be_mapped = direct_io, is_mapped
        return file, OpenReply(direct_io, True, not is_mapped)

    cdef int close(self, object file) except -1:
        """Close any open file, see `KernelInodeCache.closed`."""
        cdef CachedInode known = self._inodes.get(file.ino) if type(file) is ReadWriteOpenFile else None
        # a file that was read may have prefetched data
        if known is None or known.lookups <= 0 or known._file is None or file._known is not None:
            file.close()
            return 0
        known._file.opens -= 1
        known._file.writers -= <bint>file.may_be_mapped
        known._file.changers -= <bint>file._changes
        if not known._file.changers:
            known._file.write_end, known._file.resizer, known._file.extends = 0, 0, False
        return 0

    cdef int forget(self, object ino, long long count) except -1:
        """Subtract from the lookup count of an inode, as `KernelInodeCache.forget` does."""
        cdef CachedInode known = self._inodes.get(ino)
        if known is None or ino == ROOT_INO:
            return 0
        known.lookups -= count
        if known.lookups > 0 or known._file is not None and known._file.opens > 0:
            return 0
        if (
            self._names.has(ino)
            or ino in self._listings
            or known.listed_in in self._cached_directories
            or not known.unlinked and known.listed_in in self._listings
            or self._cache._drop_above != KNOWN_MAX
        ):
            self._cache._drop_if_unused(ino, known)
            return 0
        del self._inodes[ino]
        self._open_inodes.discard(ino)
        if known.unlinked:
            self._dropped_inodes.add(ino)
        return 0

    cdef int lost_a_name(self, object ino) except -1:
        """Record that an inode has lost its last link."""
        cdef CachedInode known = self._inodes.get(ino)
        if known is None:
            self._cache.lost_a_name(ino)
        else:
            known.unlinked = True
        return 0

    cdef CachedInode _known(self, object ino):
        """Return the state of an inode, as `KernelInodeCache.known` does."""
        cdef CachedInode known = self._inodes.get(ino)
        if known is not None:
            return known
        if len(self._inodes) >= <Py_ssize_t>self._cache._drop_above or ino in self._dropped_inodes.inos:
            return self._cache.known(ino)
        known = self._inodes[ino] = CachedInode()
        self._open_inodes.add(ino)
        return known

    cdef double _name_timeout(self, uint64_t dir_ino, bytes name, Held lock, bint is_directory) except -1:
        """Return the timeout of a dentry, as `KernelInodeCache.name_timeout` does."""
        if not lock.generation or not self._notifications.supports_epochs:
            return 0
        group = self._groups[dir_ino >> LOCK_BITS]
        if self._is_contended(group.lost_at) or self._is_contended(group.names_lost_at):
            return 0
        group.named_at = now = self._clock()
        return KEPT_FOR if self._names.hand_out(dir_ino, name, now, is_directory) else 0

    cdef bint _is_contended(self, double lost_at) except -1:
        return lost_at != NEVER_AT and <double>self._clock() - lost_at < CONTENDED_FOR


cdef int check_usual(uint64_t ino, InodeItem* inode) except -1:
    """Raise Unusual for a device, and for an inode with numbers that do not fit into a reply."""
    if ino >= FIRST_CONTROL_INO or inode.rdev or inode.size > <uint64_t>INT64_MAX:
        raise Unusual
    if (inode.online_blocks | inode.offline_blocks) > <uint64_t>INT64_MAX // BLOCK:
        raise Unusual
    if max(inode.atime.nanoseconds, inode.mtime.nanoseconds, inode.ctime.nanoseconds) >= NANOSECONDS:
        raise Unusual
    return 0


cdef object _nanoseconds(Time* time):
    return time.seconds * <object>NANOSECONDS + time.nanoseconds


cdef object inode_of(uint64_t ino, InodeItem* inode):
    """Return an inode as the general code has it."""
    return Inode(
        ino, inode.size, inode.meta_seq, inode.data_seq, inode.data_version, inode.online_blocks, inode.offline_blocks,
        inode.next_readdir_pos, inode.next_xattr_id, inode.version, inode.nlink, inode.uid, inode.gid, inode.mode,
        inode.rdev, inode.flags, _nanoseconds(&inode.atime), _nanoseconds(&inode.ctime), _nanoseconds(&inode.mtime),
        _nanoseconds(&inode.crtime), inode.proj,
    )
