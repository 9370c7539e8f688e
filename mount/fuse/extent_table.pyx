# cython: language_level=3, auto_pickle=False
"""The known part of a file's extents, as a search tree in C.  `extent_table.pyi` documents the interface."""

cimport cython
from libc.stdint cimport uint64_t
from libc.stdlib cimport free, malloc

ctypedef int (*Compare)(const void*, const void*) noexcept nogil

cdef extern from "<search.h>":
    void* tsearch(const void* key, void** root, Compare compare)
    void* tfind(const void* key, void** root, Compare compare)
    void* tdelete(const void* key, void** root, Compare compare)
    void tdestroy(void* root, void (*release)(void*) noexcept nogil)

cdef struct Run:
    uint64_t start, end, blkno


@cython.final
cdef class ExtentTable:
    cdef public object inode, generation, serial, overwritten_in
    cdef readonly Py_ssize_t count
    cdef void* _root

    def __init__(self, inode, generation):
        self.inode, self.generation, self.serial = inode, generation, 0

    def __dealloc__(self):
        tdestroy(self._root, free)

    def pieces(self, uint64_t start, uint64_t end):
        cdef Run* run
        pieces = []
        while start < end:
            run = self._find(start, start + 1)
            if run == NULL:
                return None
            pieces.append((_blkno_at(run, start), min(run.end, end) - start))
            start = run.end
        return pieces

    def knows(self, uint64_t block):
        return self._find(block, block + 1) != NULL

    def put(self, uint64_t start, uint64_t end, blkno):
        cdef Run new = Run(start, end, blkno or 0)
        cdef Run* run
        cdef Run tail
        cdef uint64_t shared
        cdef bint displaces = False
        while (run := self._find(start, end)) != NULL:
            shared = max(start, run.start)
            displaces |= run.blkno != 0 and _blkno_at(run, shared) != _blkno_at(&new, shared)
            tail = Run(end, run.end, _blkno_at(run, end))
            if run.start < start:
                run.end = start
            else:
                tdelete(run, &self._root, _compare)
                free(run)
                self.count -= 1
            self._add(tail)
        if blkno is not None:
            self._add(new)
        return displaces

    cdef Run* _find(self, uint64_t start, uint64_t end) noexcept:
        """Return any run that overlaps a range."""
        cdef Run wanted = Run(start, end, 0)
        cdef Run** node = <Run**>tfind(&wanted, &self._root, _compare)
        return NULL if node == NULL else node[0]

    cdef void _add(self, Run new) noexcept:
        """Insert a run that overlaps no other.  Without memory its blocks stay unknown, which is always safe."""
        cdef Run* run = <Run*>malloc(sizeof(Run)) if new.start < new.end else NULL
        if run == NULL:
            return
        run[0] = new
        if tsearch(run, &self._root, _compare) == NULL:
            free(run)
        else:
            self.count += 1


cdef inline uint64_t _blkno_at(Run* run, uint64_t block) noexcept:
    return run.blkno + block - run.start if run.blkno else 0


cdef int _compare(const void* one, const void* other) noexcept nogil:
    """Order two runs.  Those that overlap are equal."""
    return ((<Run*>one).start >= (<Run*>other).end) - ((<Run*>one).end <= (<Run*>other).start)
