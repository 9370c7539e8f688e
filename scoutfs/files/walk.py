"""Traversal of a directory tree, parents before children; memory use depends only on the depth."""

import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import DamagedItem
from scoutfs.files.file_objects import Name
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.namespace.directory import Listed
from scoutfs.format.dirent import LAST_POS

Report = Callable[[bytes, ScoutfsError], None]
"""Callback for a path that could not be read, with the error."""

_CHUNK = 512
_CHUNK_DEEP = 32
_DEEP = 16
"""Depth beyond which the walk buffers fewer entries per directory, to bound memory use."""
_POS = attrgetter("pos")


class Visited(NamedTuple):
    """File that the walk visits.

    name: last component of `path`
    depth: 0 for the start of the walk
    leaving: True for the second visit of a directory, after its contents
    """

    path: bytes
    name: bytes
    inode: Inode
    depth: int
    leaving: bool = False


@dataclass(slots=True)
class _Frame:
    """Directory on the walk's stack.

    pos: position of the next batch of entries, or -1 if there are no more
    pending: entries of the current batch that are not yet visited, in reverse order
    """

    visited: Visited
    pos: int = 0
    pending: list[tuple[Listed, Inode]] = field(default_factory=list)


def join(directory: bytes, name: bytes) -> bytes:
    """Return the path of `name` in a directory."""
    return directory + name if directory.endswith(b"/") else directory + b"/" + name


def raise_error(path: bytes, error: ScoutfsError) -> None:
    """Raise `error`.  This is the default `Report`, which ends the walk at the first unreadable file."""
    raise error


def walk(
    files: Filesystem,
    start: Inode,
    path: Name,
    report: Report = raise_error,
    *,
    descend: Callable[[Visited], bool] = lambda visited: True,
    leaving: bool = False,
) -> Iterator[Visited]:
    """Yield `start` and everything below it.

    path: path of `start`
    report: called for files that cannot be read, which are skipped; by default the error is raised
    descend: callback that returns False for directories to skip
    leaving: True to yield each directory again after its contents
    """
    path = os.fsencode(path)
    first = Visited(path, path.rstrip(b"/").rpartition(b"/")[2], start, 0)
    yield first
    stack: list[_Frame] = []
    above: set[int] = set()

    def enter(visited: Visited) -> None:
        if visited.inode.is_directory and descend(visited):
            if visited.inode.ino in above:
                report(visited.path, DamagedItem("the directory contains itself"))
                return
            above.add(visited.inode.ino)
            stack.append(_Frame(visited))
        elif leaving and visited.inode.is_directory:
            stack.append(_Frame(visited, -1))

    enter(first)
    while stack:
        frame = stack[-1]
        depth = len(stack)
        if not frame.pending and frame.pos >= 0:
            limit = _CHUNK if depth < _DEEP else _CHUNK_DEEP
            frame.pending, frame.pos = _more(files, frame, limit, report)
            frame.pending.reverse()
        if not frame.pending:
            if frame.pos >= 0:
                continue
            stack.pop()
            above.discard(frame.visited.inode.ino)
            if leaving:
                yield frame.visited._replace(leaving=True)
            continue
        base = frame.visited.path
        prefix = base if base.endswith(b"/") else base + b"/"
        while frame.pending:
            listed, inode = frame.pending.pop()
            visited = Visited(prefix + listed.name, listed.name, inode, depth)
            yield visited
            if inode.is_directory:
                enter(visited)
                break


def entries(files: Filesystem, ino: int, path: bytes, report: Report) -> Iterator[Listed]:
    """Yield the entries of a directory in the order of their positions; errors go to `report`."""
    pos = 0
    while pos >= 0:
        batch, pos = _next_entries(files, ino, path, pos, _CHUNK, report)
        yield from batch


def with_inodes(
    files: Filesystem, directory: int, path: bytes, batch: Iterable[Listed], report: Report
) -> list[tuple[Listed, Inode]]:
    """Return the entries of a directory with their inodes; entries without a readable inode go to `report`."""
    batch = list(batch)
    found = files.inodes(listed.ino for listed in batch)
    pairs = []
    for listed in batch:
        inode = found.get(listed.ino)
        if isinstance(inode, Inode):
            pairs.append((listed, inode))
        elif inode is not None:
            report(join(path, listed.name), inode)
        else:
            late = _retry_lookup(files, directory, join(path, listed.name), listed, report)
            if late is not None:
                pairs.append((listed, late))
    return pairs


def _more(files: Filesystem, frame: _Frame, limit: int, report: Report) -> tuple[list[tuple[Listed, Inode]], int]:
    """Read the next batch of a directory's entries, together with their inodes.

    Returns the (entry, inode) pairs, and the position of the next batch, which is -1 at the end of the directory.
    """
    ino = frame.visited.inode.ino
    path = frame.visited.path
    batch, pos = _next_entries(files, ino, path, frame.pos, limit, report)
    return with_inodes(files, ino, path, batch, report), pos


def _next_entries(
    files: Filesystem, ino: int, path: bytes, pos: int, limit: int, report: Report
) -> tuple[list[Listed], int]:
    """Read a batch of a directory's entries, starting at position `pos`.

    Returns the entries, and the position of the next batch, which is -1 at the end of the directory.

    If a range of positions is unreadable, the error goes to `report`, and its entries are recovered from the items that
    are sorted by hash.
    """
    try:
        batch = files.list_batch(ino, pos, limit)
        return batch, batch[-1].pos + 1 if batch else -1
    except ScoutfsError as error:
        report(path, error)
    readable = _readable_position(files, ino, pos)
    found = []
    try:
        for listed in files.list_by_hash(ino):
            if pos <= listed.pos and (readable < 0 or listed.pos < readable):
                found.append(listed)
    except ScoutfsError as error:
        report(path, error)
    return sorted(found, key=_POS), readable


def _readable_position(files: Filesystem, ino: int, pos: int) -> int:
    """Return the first readable position after the unreadable position `pos`, -1 if there is none."""

    def is_readable(candidate: int) -> bool:
        try:
            files.list_batch(ino, candidate, 1)
        except ScoutfsError:
            return False
        return True

    step = 1
    while not is_readable(min(pos + step, LAST_POS)):
        if pos + step >= LAST_POS:
            return -1
        step *= 2
    low = pos + step // 2
    high = min(pos + step, LAST_POS)
    while low + 1 < high:
        middle = (low + high) // 2
        if is_readable(middle):
            high = middle
        else:
            low = middle
    return high


def _retry_lookup(files: Filesystem, directory: int, path: bytes, listed: Listed, report: Report) -> Inode | None:
    """Look up an entry's missing inode again with fresh roots.  Return None if the file was removed or is damaged."""
    try:
        files.refresh()
        entry = files.entry(directory, listed.name)
        if entry is None or entry.ino != listed.ino:
            return None
        return files.inode(listed.ino)
    except ScoutfsError as error:
        report(path, error)
        return None
