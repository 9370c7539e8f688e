"""Sorting and column formatting for the output of `scoutfs ls`."""

import argparse
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from scoutfs.files.inode import Inode
from scoutfs.host.quoting import Quote
from scoutfs.host.sorter import sorted_values
from scoutfs.tools.reading.describe import group_name, human_size, size_text, time_text, user_name

_KEY_OFFSET = 1 << 127
_KEY_SIZE = 16
_COMPLEMENT = bytes(range(255, -1, -1))
_SUFFIXES = {stat.S_IFDIR: b"/", stat.S_IFLNK: b"@", stat.S_IFIFO: b"|", stat.S_IFSOCK: b"="}


class Row(NamedTuple):
    """One file in a listing.  `inode` is None if the output needs only the name."""

    name: bytes
    path: bytes
    ino: int
    inode: Inode | None


def sorted_rows(rows: Iterable[Row], order: str | None, *, reverse: bool = False) -> Iterator[Row]:
    """Sort the rows of a listing.

    order: None to sort by name, "size" for largest first, "time" for newest first, "none" to keep the order

    Very large listings are sorted in temporary files.
    """
    if order == "none":
        return iter(rows)
    return sorted_values((_key(row, order, reverse), row) for row in rows)


def format_rows(
    rows: Sequence[Row], args: argparse.Namespace, quote: Quote, target: Callable[[Row], bytes], now_ns: int
) -> Iterator[bytes]:
    """Yield a line for each row, with columns aligned across the rows.

    args: the parsed options of `scoutfs ls`
    target: a function that returns the target of a symbolic link
    """
    columns = [list(_columns(row, args, now_ns)) for row in rows]
    widths = [max(len(cell) for cell, _ in column) for column in zip(*columns)]
    for row, cells in zip(rows, columns):
        aligned = [
            cell.rjust(width) if to_the_right else cell.ljust(width)
            for (cell, to_the_right), width in zip(cells, widths)
        ]
        line = " ".join([*aligned, ""]).encode() + quote(row.name)
        if row.inode is not None:
            if args.classify:
                line += _suffix(row.inode, args)
            if args.long and row.inode.is_symlink:
                line += b" -> " + quote(target(row))
        yield line


def _key(row: Row, order: str | None, reverse: bool) -> bytes:
    """Return the sort key of a row, which is unique within a directory."""
    number = 0
    if order and row.inode is not None:
        number = row.inode.posix_size if order == "size" else row.inode.mtime
    key = (_KEY_OFFSET - number).to_bytes(_KEY_SIZE, "big") + row.name + b"\0"
    return key.translate(_COMPLEMENT) if reverse else key


def _columns(row: Row, args: argparse.Namespace, now_ns: int) -> Iterator[tuple[str, bool]]:
    """Yield (text, right_aligned) for each column that precedes the file name."""
    inode = row.inode
    if args.inode:
        yield str(row.ino), True
    if inode is None:
        return
    if args.size:
        kib = inode.blocks // 2
        yield (human_size(kib * 1024) if args.human_readable else str(kib)), True
    if args.long:
        numeric = args.numeric_uid_gid
        yield stat.filemode(inode.mode), False
        yield str(inode.nlink), True
        yield (str(inode.uid) if numeric else user_name(inode.uid)), numeric
        yield (str(inode.gid) if numeric else group_name(inode.gid)), numeric
        yield size_text(inode, human=args.human_readable), True
        yield time_text(inode.mtime, args.time_style, now_ns), False


def _suffix(inode: Inode, args: argparse.Namespace) -> bytes:
    kind = stat.S_IFMT(inode.mode)
    if kind == stat.S_IFLNK and args.long:
        return b""
    if kind == stat.S_IFREG:
        return b"*" if inode.mode & 0o111 else b""
    return _SUFFIXES.get(kind, b"")
