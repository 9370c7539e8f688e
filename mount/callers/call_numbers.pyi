"""System call numbers, taken from the C headers.  A call that is absent or unknown has a number that matches none."""

ARE_KNOWN: bool
"""False in a 32-bit build, which recognizes no call.

Its callers may be 64-bit programs with other numbers, and its own calls split a file size over two arguments.
"""
UTIMENSAT: int
MSYNC: int
OPEN: int
OPENAT: int
IO_URING_ENTER: int
LISTINGS: tuple[int, ...]
"""The calls that read a directory."""
TRUNCATES: tuple[int, ...]
"""The calls whose second argument is a new file size."""
WRITES: tuple[int, ...]
"""The calls that can write to a file."""
SILENT_SYNCS: tuple[int, ...]
"""The calls that sync a filesystem but ignore errors."""
POPULATING: tuple[int, ...]
"""The calls that can prefault pages."""
UNDER_INODE_LOCK: tuple[int, ...]
"""The calls that request the attributes of their descriptor's file only under its inode lock.

lseek(2) needs the size for SEEK_END.  fsetxattr(2) and fremovexattr(2) need the mode.  utimensat(2) is like them if it
has no path.
"""
