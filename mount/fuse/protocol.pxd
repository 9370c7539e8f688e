"""Declarations for `protocol.pyx`, and the structures of <linux/fuse.h> up to protocol version 7.37."""

cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef extern from "<linux/fuse.h>":
    enum:
        FUSE_LOOKUP, FUSE_FORGET, FUSE_GETATTR, FUSE_SETATTR, FUSE_READLINK, FUSE_SYMLINK, FUSE_MKNOD, FUSE_MKDIR
        FUSE_UNLINK, FUSE_RMDIR, FUSE_RENAME, FUSE_LINK, FUSE_OPEN, FUSE_READ, FUSE_WRITE, FUSE_STATFS, FUSE_RELEASE
        FUSE_FSYNC, FUSE_SETXATTR, FUSE_GETXATTR, FUSE_LISTXATTR, FUSE_REMOVEXATTR, FUSE_INIT, FUSE_OPENDIR
        FUSE_RELEASEDIR, FUSE_FSYNCDIR, FUSE_CREATE, FUSE_INTERRUPT, FUSE_DESTROY, FUSE_BATCH_FORGET, FUSE_FALLOCATE
        FUSE_READDIRPLUS, FUSE_RENAME2, FUSE_LSEEK, FUSE_SYNCFS, FUSE_IOCTL
        FUSE_GETLK, FUSE_SETLK, FUSE_SETLKW, FUSE_FLUSH, FUSE_NOTIFY_REPLY, FUSE_LK_FLOCK
        FATTR_MODE, FATTR_UID, FATTR_GID, FATTR_SIZE, FATTR_ATIME, FATTR_MTIME, FATTR_KILL_SUIDGID
        FUSE_WRITE_CACHE, FUSE_WRITE_LOCKOWNER, FUSE_WRITE_KILL_SUIDGID, FUSE_READ_LOCKOWNER, FUSE_OPEN_KILL_SUIDGID
        FOPEN_DIRECT_IO, FOPEN_KEEP_CACHE, FOPEN_NOFLUSH, FUSE_COMPAT_SETXATTR_IN_SIZE, FUSE_NAME_OFFSET

    struct fuse_in_header:
        uint64_t unique, nodeid
        uint32_t len, opcode, uid, gid, pid
    struct fuse_forget_one:
        uint64_t nodeid, nlookup
    struct fuse_batch_forget_in:
        uint32_t count
    struct fuse_setattr_in:
        uint64_t size, atime, mtime
        uint32_t valid, atimensec, mtimensec, mode, uid, gid
    struct fuse_mknod_in:
        uint32_t mode, rdev, umask
    struct fuse_mkdir_in:
        uint32_t mode, umask
    struct fuse_rename2_in:
        uint64_t newdir
        uint32_t flags
    struct fuse_open_in:
        uint32_t flags, open_flags
    struct fuse_create_in:
        uint32_t flags, mode, umask, open_flags
    struct fuse_read_in:
        uint64_t fh, offset
        uint32_t size, read_flags, flags
    struct fuse_write_in:
        uint64_t fh, offset
        uint32_t size, write_flags, flags
    struct fuse_setxattr_in:
        uint32_t size, flags
    struct fuse_getxattr_in:
        uint32_t size
    struct fuse_fallocate_in:
        uint64_t fh, offset, length
        uint32_t mode
    struct fuse_lseek_in:
        uint64_t fh, offset
        uint32_t whence
    struct fuse_file_lock:
        uint64_t start, end
        uint32_t type, pid
    struct fuse_lk_in:
        uint64_t fh, owner
        fuse_file_lock lk
        uint32_t lk_flags
    struct fuse_flush_in:
        uint64_t lock_owner
    struct fuse_ioctl_in:
        uint64_t fh, arg
        uint32_t cmd, in_size

    struct fuse_out_header:
        uint32_t len
        int error
        uint64_t unique
    struct fuse_attr:
        uint64_t ino, size, blocks, atime, mtime, ctime
        uint32_t atimensec, mtimensec, ctimensec, mode, nlink, uid, gid, rdev, blksize
    struct fuse_entry_out:
        uint64_t nodeid, generation, entry_valid, attr_valid
        uint32_t entry_valid_nsec, attr_valid_nsec
        fuse_attr attr
    struct fuse_attr_out:
        uint64_t attr_valid
        uint32_t attr_valid_nsec, dummy
        fuse_attr attr
    struct fuse_open_out:
        uint64_t fh
        uint32_t open_flags
    struct fuse_write_out:
        uint32_t size, padding
    struct fuse_ioctl_out:
        int result
        uint32_t flags, in_iovs, out_iovs
    struct fuse_dirent:
        uint64_t ino, off
        uint32_t namelen, type


@cython.final
cdef class Request:
    cdef readonly uint64_t unique, ino
    cdef readonly uint32_t uid, gid, pid, umask, flags
    cdef readonly bint pages, kills_set_ids, wants_birth_time, is_queued
    cdef readonly str name
    cdef readonly tuple arguments
    cdef public uint64_t new_ino
    cdef public object scope, interruptible
    cdef uint32_t size
    cdef bint is_control


@cython.final
cdef class Entry:
    cdef fuse_entry_out out
    cdef public double entry_timeout, attr_timeout
    cdef public bint has_birth_time
    cdef int64_t birth_seconds
    cdef uint32_t birth_nanoseconds

    cdef fuse_entry_out* encoded(self) noexcept


@cython.final
cdef class OpenReply:
    cdef fuse_open_out out


cpdef uint64_t node_of(uint64_t ino) noexcept
cpdef uint64_t ino_of(uint64_t node) noexcept
cpdef Entry attributes_of(found, double timeout)
