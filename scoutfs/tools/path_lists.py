"""The lists of paths that `--files-from` reads.

An entry has one or more fields, of which the last is a path.  Fields are separated by tabs and entries by newlines.
With -0, every field is terminated by a zero byte instead, and every other byte belongs to it.
"""

import codecs
import errno
import os
import stat
from collections.abc import Iterator

from scoutfs.errors import ScoutfsError

_FIELD_MAX = 1 << 16
"""Limit on the bytes read without finding a terminator.  No valid entry is this long."""


def listed_rows(path: str, width: int, *, null: bool, discards_data: bool) -> Iterator[list[str]]:
    """Read a list ("-" for standard input) and yield the fields of each entry as it arrives.  Raises ScoutfsError.

    A list of lines may have a byte order mark, CRLF and blank lines, and may lack its last newline.

    width: the number of fields in an entry
    null: True if every field is terminated by a zero byte
    discards_data: a wrong name would cost data, so a pipe must end with a newline: if its writer was killed, the last
        name may be cut short, and be that of another file
    """
    terminator = b"\0" if null else b"\n"
    rest = b""
    row: list[str] = []
    try:
        with open(0 if path == "-" else path, "rb", buffering=0, closefd=path != "-") as source:
            must_end = null or (discards_data and not stat.S_ISREG(os.fstat(source.fileno()).st_mode))
            while len(rest) < _FIELD_MAX and (data := os.read(source.fileno(), _FIELD_MAX)):
                *pieces, rest = (rest + data).split(terminator)
                if not null:
                    yield from _lines(path, pieces, width)
                    continue
                for piece in pieces:
                    row.append(os.fsdecode(piece))
                    if len(row) == width:
                        yield row
                        row = []
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}", error.errno or errno.EIO) from error
    if not must_end and b"\0" not in rest and len(rest) < _FIELD_MAX:
        yield from _lines(path, [rest], width)
    elif rest or row:
        end = "a zero byte after each field" if null else "a newline, or the list needs -0"
        raise ScoutfsError(f"{path}: the last entry is incomplete, and was skipped: it lacks {end}", errno.EINVAL)


def _lines(path: str, lines: list[bytes], width: int) -> Iterator[list[str]]:
    """Yield the fields of each line that is not blank."""
    for line in lines:
        if line.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and b"\0" in line:
            raise ScoutfsError(f"{path}: the list is in UTF-16: save it in UTF-8", errno.EINVAL)
        text = os.fsdecode(line.removeprefix(codecs.BOM_UTF8))
        if not text.strip(" \t\r"):
            continue
        *fields, name = [text] if width == 1 else text.split("\t")
        # A name can end with a carriage return, like the `Icon` files of macOS.
        is_crlf = name.endswith("\r") and not os.path.lexists(name)
        yield [*fields, name[:-1] if is_crlf else name]
