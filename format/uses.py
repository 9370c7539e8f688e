"""Recent uses of files, as USES (spec 07 §3.12) and the ioctl GET_USES carry them."""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from scoutfs.format.block import FormatError

FILES_MAX = 32
"""Maximum number of files in one USES request, whose response is limited to 1,100 bytes."""
ENTRY = struct.Struct("<?3xIQQQ")
"""Encoding of a `FileUse`."""
_SCANNED_MAX = (1 << 32) - 1
_ID = struct.Struct("<Q")


class FileUse(NamedTuple):
    """Recent use of a regular file.  Times are seconds since 1970, or 0 if unknown.

    is_open: a program has the file open or mapped, in any mode
    began: start of the latest use
    ended: its last close, or its start if there was none yet
    previous: start of the use before it
    scanned: end of the latest scan of the volume, which is no use but has set the access times of files
    See docs/internals/design.md#access-times.
    """

    is_open: bool = False
    began: int = 0
    ended: int = 0
    previous: int = 0
    scanned: int = 0

    def merged(self, other: FileUse) -> FileUse:
        """Return the combination of what two nodes know about a file."""
        began = max(self.began, other.began)
        earlier = [start for start in (self.began, self.previous, other.began, other.previous) if start < began]
        ended, scanned = max(self.ended, other.ended), max(self.scanned, other.scanned)
        return FileUse(self.is_open or other.is_open, began, ended, max(earlier, default=0), scanned)


def build_entries(uses: Iterable[FileUse]) -> bytes:
    """Encode an array of uses."""
    return b"".join(ENTRY.pack(use.is_open, min(use.scanned, _SCANNED_MAX), *use[1:4]) for use in uses)


def parse_entries(data: bytes, count: int) -> list[FileUse]:
    """Decode an array of uses.  Raises FormatError unless there are exactly `count`."""
    if len(data) != count * ENTRY.size:
        raise FormatError(f"{len(data)} bytes for the uses of {count} files")
    return [
        FileUse(is_open, began, ended, previous, scanned)
        for is_open, scanned, began, ended, previous in ENTRY.iter_unpack(data)
    ]


def build_request(req_id: int, inos: Sequence[int]) -> bytes:
    """Encode a USES request."""
    return struct.pack(f"<Q{len(inos)}Q", req_id, *inos)


def parse_request(data: bytes) -> tuple[int, list[int]]:
    """Return the `req_id` and the inode numbers of a USES request.  Raises FormatError."""
    if len(data) % _ID.size or not 1 <= len(data) // _ID.size - 1 <= FILES_MAX:
        raise FormatError(f"invalid USES request of {len(data)} bytes")
    req_id, *inos = (number for (number,) in _ID.iter_unpack(data))
    return req_id, inos


def build_response(req_id: int, uses: Iterable[FileUse]) -> bytes:
    """Encode a response to USES."""
    return _ID.pack(req_id) + build_entries(uses)


def split_response(data: bytes) -> tuple[int, bytes]:
    """Return the `req_id` and the encoded entries of a response to USES.  Raises FormatError."""
    if len(data) < _ID.size:
        raise FormatError(f"invalid USES response of {len(data)} bytes")
    return _ID.unpack_from(data)[0], data[_ID.size :]
