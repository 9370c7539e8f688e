# cython: language_level=3, auto_pickle=False
"""Counters of the requests that a mount answers: in total, and by caller while there is a viewer.

Any thread may count, with or without the GIL.  Counting allocates nothing, and never waits for a caller.
A program may exit a millisecond after its request, so each new thread is named at once.  That reads only files of /proc
that no caller can block.
"""

cimport cython
from libc.errno cimport ESRCH, errno
from libc.stdio cimport snprintf
from libc.stdlib cimport atoi
from libc.string cimport memcpy, memset
from posix.fcntl cimport O_CLOEXEC, O_RDONLY, open as c_open
from posix.unistd cimport close, read as c_read

cdef extern from "<pthread.h>" nogil:
    int pthread_mutex_init(pthread_mutex_t* mutex, void* attributes)
    int pthread_mutex_lock(pthread_mutex_t* mutex)
    int pthread_mutex_unlock(pthread_mutex_t* mutex)

cdef extern from "<sys/eventfd.h>" nogil:
    int eventfd_write(int fd, uint64_t value)

cdef extern from "<unistd.h>" nogil:
    int getpgid(int pid)
    int getsid(int pid)
    long syscall(long number, ...)

cdef extern from "<sys/syscall.h>":
    long SYS_getdents64, SYS_tgkill

cdef struct Dirent:  # struct linux_dirent64
    uint64_t ino, offset
    uint16_t length
    char kind
    char[5] name

cdef uint32_t other = 0xFFFFFFFF

OTHER = other
"""The thread ID, and then also the user ID, under which requests are counted when the table is full."""
THREADS_MAX = THREAD_ROWS
"""Number of threads that the table tells apart."""


@cython.final
cdef class Load:
    """The counters of one mount.  Sums are tuples of requests, bytes read, bytes written and nanoseconds."""

    def __cinit__(self):
        pthread_mutex_init(&self._mutex, NULL)
        self._wake_fd = -1

    cdef void add(self, uint32_t uid, uint32_t tid, uint64_t read, uint64_t written, double seconds) noexcept nogil:
        """Count one answered request.  `tid` is 0 if Linux has sent it on its own behalf."""
        cdef Sums sums = Sums(1, read, written, <uint64_t>(seconds * 1e9))
        cdef CallerRow* row
        pthread_mutex_lock(&self._mutex)
        _add(&self._totals, &sums)
        if self._wake_fd >= 0:
            row = self._row(uid, tid, THREAD_ROWS)
            if row == NULL:
                row = self._row(uid, other, THREAD_ROWS + USER_ROWS)
            if row == NULL:
                row = self._row(other, other, THREAD_ROWS + USER_ROWS + 1)
            _add(&row.sums, &sums)
        pthread_mutex_unlock(&self._mutex)

    def totals(self):
        """Return the sums of all requests so far."""
        pthread_mutex_lock(&self._mutex)
        cdef Sums sums = self._totals
        pthread_mutex_unlock(&self._mutex)
        return _as_tuple(&sums)

    def watch(self, int wake_fd):
        """Count by caller, and signal the non-blocking eventfd `wake_fd` when the table is half full.  -1 ends that."""
        pthread_mutex_lock(&self._mutex)
        self._wake_fd = wake_fd
        pthread_mutex_unlock(&self._mutex)

    def take(self):
        """Empty the table of callers.  Return its rows: user ID, thread ID, program, parent, and sums.

        The parent is the leader of the program's process group, or that of its session if it leads the group itself.
        It is usually the script or shell that has started the program.  A name that is unknown is empty.
        """
        # Python objects are made only after the unlock: a garbage collection could release the GIL.
        cdef CallerRow[THREAD_ROWS + USER_ROWS + 1] rows
        pthread_mutex_lock(&self._mutex)
        cdef int count = self._used
        memcpy(rows, self._rows, count * sizeof(CallerRow))
        self._used = self._leader = 0
        memset(self._slots, 0, sizeof(self._slots))
        pthread_mutex_unlock(&self._mutex)
        return [_row_as_tuple(&rows[at]) for at in range(count)]

    cdef CallerRow* _row(self, uint32_t uid, uint32_t tid, int limit) noexcept nogil:
        """Return the row of a caller, or NULL if it is new and `limit` rows are in use."""
        cdef uint32_t slot = (tid * 40503U + uid * 30011U) & (LOAD_SLOTS - 1)
        cdef CallerRow* row
        while self._slots[slot]:
            row = &self._rows[self._slots[slot] - 1]
            if row.tid == tid and row.uid == uid:
                return row
            slot = (slot + 1) & (LOAD_SLOTS - 1)
        if self._used >= limit:
            return NULL
        row = &self._rows[self._used]
        memset(row, 0, sizeof(CallerRow))
        row.uid = uid
        row.tid = tid
        if tid != 0 and tid != other:
            self._name(row)
        self._used += 1
        self._slots[slot] = self._used
        if self._used == THREAD_ROWS // 2:
            eventfd_write(self._wake_fd, 1)
        return row

    cdef void _name(self, CallerRow* row) noexcept nogil:
        cdef int pid = _process_of(row.tid)
        cdef int leader = getpgid(pid)
        if leader == pid:
            leader = getsid(pid)
        _read_name(pid, &row.program)
        if leader <= 0 or leader == pid:
            return
        if leader != self._leader:
            self._leader = leader
            _read_name(leader, &self._leader_name)
        row.parent = self._leader_name


cdef inline void _add(Sums* total, Sums* more) noexcept nogil:
    total.requests += more.requests
    total.read_bytes += more.read_bytes
    total.written_bytes += more.written_bytes
    total.nanoseconds += more.nanoseconds


cdef tuple _as_tuple(Sums* sums):
    return sums.requests, sums.read_bytes, sums.written_bytes, sums.nanoseconds


cdef tuple _row_as_tuple(CallerRow* row):
    program, parent = row.program.text[: row.program.length], row.parent.text[: row.parent.length]
    return row.uid, row.tid, program, parent, _as_tuple(&row.sums)


cdef int _process_of(int tid) noexcept nogil:
    """Return the PID of a thread's process, or `tid` if it has exited.  Many programs give their threads other names."""
    if syscall(SYS_tgkill, tid, tid, 0) == 0 or errno != ESRCH:  # it is the main thread; signal 0 sends nothing
        return tid
    cdef uint64_t[16] entries  # room for ".", ".." and the first thread, which is the main one
    cdef long size = 0, at = 0
    cdef Dirent* entry
    cdef int fd = _open_of(tid, "task")
    if fd >= 0:
        size = syscall(SYS_getdents64, fd, entries, sizeof(entries))
        close(fd)
    while at < size:
        entry = <Dirent*>(<char*>entries + at)
        if entry.name[0] != c".":
            return atoi(entry.name)
        at += entry.length
    return tid


cdef void _read_name(int pid, Name* name) noexcept nogil:
    name.length = 0
    cdef int fd = _open_of(pid, "comm")
    if fd >= 0:
        name.length = max(c_read(fd, name.text, NAME_SIZE) - 1, 0)  # without the newline
        close(fd)


cdef int _open_of(int tid, const char* file) noexcept nogil:
    cdef char[32] path
    snprintf(path, sizeof(path), "/proc/%d/%s", tid, file)
    return c_open(path, O_RDONLY | O_CLOEXEC)
