"""Cython type declarations for `attempts.py`."""

cimport cython

from scoutfs.client.volume.item_cache cimport ItemCache
from scoutfs.client.volume.lock_client cimport LockClient
from scoutfs.client.volume.mutex cimport MetadataMutex
from scoutfs.files.batch cimport WriteBatch
from scoutfs.storage.lease cimport Lease


@cython.final
cdef class Attempts:
    cdef public bint is_leaving
    cdef LockClient _locks
    cdef ItemCache _cache
    cdef MetadataMutex _mutex
    cdef Lease _lease
    cdef object _transactions, _quotas, _fmt_vers, _context, _waiting, _held, _held_context
    cdef long long _unchecked_runs, _check_at

    cpdef bint holds(self, request) except -1
    cdef _ask_at_once(self, request, question, tuple arguments)

    # If `batch` is declared with its real type, Cython compiles `batch.run` into an invalid function pointer.
    @cython.locals(batch=object)
    cdef _run_at_once(self, operation, tuple a, dict k)
