"""Fast path: compiled handlers for the most frequent requests.

A create takes 220 calls through 29 modules of Python.  The modules here answer it in one compiled function, in a fifth
of the time.  They are written in Cython, like the FUSE binding, which calls them first.  Mounts also work without them,
but more slowly.

* The general code in Python is the reference, and handles all requests that the fast path does not.  The tests send the
  same random requests to both, and compare replies, items and cached state.
* The fast path handles a request only if no lock is missing, its btree blocks are cached or read within milliseconds,
  and no rare rule applies, such as quotas or access control lists.  Otherwise it returns None, and has changed nothing.
* It uses the objects of the general code, private attributes included.  A change of their classes that it does not
  follow fails the comparison.

`format/layout.pxd` has the structures of keys and items.  `trees.pyx` reads btrees, with missing blocks from
`quick_reads.py`.  `items.pyx` reads and changes items under cluster locks, `replies.pyx` builds replies and records
what the kernel caches, and `requests.pyx` has the handlers.
"""

from __future__ import annotations

import logging
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from scoutfs.client.volume.volume_client import KERNEL_CLOCK
from scoutfs.log import Log
from scoutfs.mount.fuse.binding import KNOWS_IMMEDIATE
from scoutfs.mount.readwrite.files import ReadWriteFiles

if TYPE_CHECKING:
    from scoutfs.mount.fastpath.requests import FastPath

REQUESTS = frozenset(
    {"lookup", "getattr", "getxattr", "release", "forget"}
    | {"create", "mkdir", "unlink", "rmdir", "rename", "setattr", "write_with_flags"}
)
"""Names of the requests that have a compiled handler."""


def fast_path(operations: Any, files: ReadWriteFiles, log: Log) -> FastPath | None:
    """Return the compiled handlers for a mount, None if they were not built or the binding cannot call them.

    operations: the general handlers, `scoutfs.mount.session.dispatch.Operations`
    """
    if not KNOWS_IMMEDIATE:
        log(logging.INFO, "requests take longer than necessary: pyfuse3 lacks the current patch of this project")
        return None
    try:
        from scoutfs.mount.fastpath.requests import FastPath
    except (ImportError, AttributeError, KeyError, ValueError) as error:
        # Cython raises the last three if it finds a Python class in place of a compiled one
        log(logging.INFO, f"requests take longer than necessary: the compiled modules are missing: {error}")
        return None
    return FastPath(operations, files, partial(time.clock_gettime_ns, KERNEL_CLOCK), time.monotonic)
