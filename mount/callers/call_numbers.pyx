# cython: language_level=3
"""System call numbers, taken from the C headers.  `call_numbers.pyi` documents the interface."""

cdef extern from "<sys/syscall.h>":
    """
    /* Not -1, which /proc shows for a page fault. */
    #define NO_CALL (-2)

    #define ARE_KNOWN (__SIZEOF_LONG__ == 8)
    #if ARE_KNOWN
    #define NUMBER(name) __NR_##name
    #else
    #define NUMBER(name) NO_CALL
    #endif

    /* Most 64-bit architectures lack this call, but the C library uses it on PowerPC. */
    #ifndef __NR__llseek
    #define __NR__llseek NO_CALL
    #endif

    /* Newer architectures have only getdents64 and openat. */
    #ifndef __NR_open
    #define __NR_open NO_CALL
    #endif
    #ifndef __NR_getdents
    #define __NR_getdents NO_CALL
    #endif

    /* The headers may be older than Linux 5.2, although the running kernel is not. */
    #ifndef __NR_fsconfig
    #define __NR_fsconfig 431
    #endif
    #ifndef __NR_io_uring_enter
    #define __NR_io_uring_enter 426
    #endif
    """
    const bint are_known "ARE_KNOWN"
    const int _llseek "NUMBER(_llseek)"
    const int copy_file_range "NUMBER(copy_file_range)"
    const int fremovexattr "NUMBER(fremovexattr)"
    const int fsconfig "NUMBER(fsconfig)"
    const int fsetxattr "NUMBER(fsetxattr)"
    const int ftruncate "NUMBER(ftruncate)"
    const int getdents "NUMBER(getdents)"
    const int getdents64 "NUMBER(getdents64)"
    const int io_submit "NUMBER(io_submit)"
    const int io_uring_enter "NUMBER(io_uring_enter)"
    const int lseek "NUMBER(lseek)"
    const int mlock "NUMBER(mlock)"
    const int mlock2 "NUMBER(mlock2)"
    const int mlockall "NUMBER(mlockall)"
    const int mmap "NUMBER(mmap)"
    const int mount "NUMBER(mount)"
    const int mremap "NUMBER(mremap)"
    const int msync "NUMBER(msync)"
    const int open "NUMBER(open)"
    const int openat "NUMBER(openat)"
    const int pwrite64 "NUMBER(pwrite64)"
    const int pwritev "NUMBER(pwritev)"
    const int pwritev2 "NUMBER(pwritev2)"
    const int remap_file_pages "NUMBER(remap_file_pages)"
    const int sendfile "NUMBER(sendfile)"
    const int splice "NUMBER(splice)"
    const int sync "NUMBER(sync)"
    const int truncate "NUMBER(truncate)"
    const int umount2 "NUMBER(umount2)"
    const int utimensat "NUMBER(utimensat)"
    const int write "NUMBER(write)"
    const int writev "NUMBER(writev)"

ARE_KNOWN = are_known
UTIMENSAT = utimensat
MSYNC = msync
OPEN = open
OPENAT = openat
IO_URING_ENTER = io_uring_enter
LISTINGS = getdents, getdents64
TRUNCATES = truncate, ftruncate
WRITES = write, pwrite64, writev, pwritev, pwritev2, io_submit, sendfile, splice, copy_file_range
SILENT_SYNCS = sync, mount, umount2, fsconfig
POPULATING = mmap, mremap, mlock, mlockall, mlock2, remap_file_pages
UNDER_INODE_LOCK = lseek, _llseek, fsetxattr, fremovexattr
