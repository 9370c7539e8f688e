# cython: language_level=3, auto_pickle=False
"""Counters of the requests that a mount answers: in total, and by caller while somebody watches.

Any thread may count, with or without the GIL.  Counting allocates nothing, and never waits for a caller.
"""

cimport cython
from libc.string cimport memcpy, memset

cdef extern from "<pthread.h>" nogil:
    int pthread_mutex_init(pthread_mutex_t* mutex, void* attributes)
    int pthread_mutex_lock(pthread_mutex_t* mutex)
    int pthread_mutex_unlock(pthread_mutex_t* mutex)

cdef extern from "<sys/eventfd.h>" nogil:
    int eventfd_write(int fd, uint64_t value)

cdef extern from "<unistd.h>" nogil:
    int getpgid(int pid)
    int getsid(int pid)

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
        """Count by caller, and signal the non-blocking eventfd `wake_fd` for each new one.  -1 ends that."""
        pthread_mutex_lock(&self._mutex)
        self._wake_fd = wake_fd
        pthread_mutex_unlock(&self._mutex)

    def newcomers(self):
        """Return (thread ID, leader) for the callers that are new since the last call, or since `take`."""
        return [row[1:3] for row in self._copy(False)]

    def take(self):
        """Empty the table of callers.  Return its rows: user ID, thread ID, PID of the leader or 0, and sums.

        The leader is that of the thread's process group, or that of its session if the thread leads the group itself.
        It is usually the script or shell that has started a program, and outlives it.
        """
        return self._copy(True)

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
        row[0] = CallerRow(uid, tid, _leader_of(tid), Sums(0, 0, 0, 0))
        self._used += 1
        self._slots[slot] = self._used
        eventfd_write(self._wake_fd, 1)
        return row

    cdef list _copy(self, bint takes):
        # Python objects are made only after the unlock: a garbage collection could release the GIL.
        cdef CallerRow[THREAD_ROWS + USER_ROWS + 1] rows
        pthread_mutex_lock(&self._mutex)
        cdef int first = 0 if takes else self._announced
        cdef int count = self._used - first
        memcpy(rows, &self._rows[first], count * sizeof(CallerRow))
        if takes:
            self._used = 0
            memset(self._slots, 0, sizeof(self._slots))
        self._announced = self._used
        pthread_mutex_unlock(&self._mutex)
        return [(rows[at].uid, rows[at].tid, rows[at].leader, _as_tuple(&rows[at].sums)) for at in range(count)]


cdef inline void _add(Sums* total, Sums* more) noexcept nogil:
    total.requests += more.requests
    total.read_bytes += more.read_bytes
    total.written_bytes += more.written_bytes
    total.nanoseconds += more.nanoseconds


cdef tuple _as_tuple(Sums* sums):
    return sums.requests, sums.read_bytes, sums.written_bytes, sums.nanoseconds


cdef uint32_t _leader_of(uint32_t tid) noexcept nogil:
    """Return the leader that `Load.take` describes.  Linux takes no lock for either call."""
    if tid == 0 or tid == other:
        return 0
    cdef int leader = getpgid(tid)
    if leader == <int>tid:
        leader = getsid(tid)
    return max(leader, 0)
