"""Features of the patched binding (docs/decisions/patched-binding.md)."""

from __future__ import annotations

import pyfuse3

KNOWS_UNOPENED = hasattr(pyfuse3, "UnopenedDirectory")
"""True if requests name a directory that the kernel has opened without a request."""

KNOWS_PAGES = hasattr(pyfuse3.Operations, "write_pages")
"""True if write-back of dirty pages can be told from write(2)."""

KNOWS_SYNCFS = hasattr(pyfuse3.Operations, "syncfs")
"""True if the requests of sync(2) and for the end of umount(2) have handlers."""

KNOWS_NOFLUSH = hasattr(pyfuse3.FileInfo, "noflush")
"""True if a reply to open(2) can say that close(2) needs no FUSE_FLUSH."""

KNOWS_NAMES = hasattr(pyfuse3, "readdir_reply_names")
"""True if a listing may leave out attributes."""

KNOWS_IMMEDIATE = hasattr(pyfuse3, "attributes_from_stat")
"""True if the binding calls the fast path, and has everything that it needs."""
