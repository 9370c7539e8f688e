"""Temporary databases, for tables that may not fit into memory."""

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

from scoutfs.api import ScoutfsError

CACHE_KIB = 16 << 10


@contextmanager
def scratch_database() -> Iterator[sqlite3.Connection]:
    """Provide an empty SQLite database in an unlinked file in $TMPDIR or /var/tmp.  Raises ScoutfsError."""
    try:
        with closing(sqlite3.connect("", isolation_level=None)) as database:
            database.execute("PRAGMA journal_mode = OFF")
            database.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
            database.execute("BEGIN")  # never committed, so pages are written only when the cache is full
            yield database
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_FULL:
            remedy = "set TMPDIR to a directory with more space"
        elif error.sqlite_errorcode == sqlite3.SQLITE_CANTOPEN:
            remedy = "set TMPDIR to a writable directory, or raise the limit on open files with `ulimit -n`"
        else:
            remedy = "set TMPDIR to a directory on a working device with enough space"
        # Not EIO, which the archiver takes for a damaged inode, and skips.
        raise ScoutfsError(f"cannot use a temporary file: {error}; {remedy}, and try again", errno.ENOSPC) from error
