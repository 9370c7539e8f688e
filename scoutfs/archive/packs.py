"""Format of packs, which are pax archives, and of the records that point into them (spec 08 §2, §3).  Pure."""

from __future__ import annotations

import hashlib
import re
import stat
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from scoutfs.api import Inode

BLOCK_SIZE, PIECE_SIZE = 4096, 1 << 20
OBJECT_SIZE = 1 << 30
"""Bytes after which a pack continues in another object."""
LINE_SIZE = 106
"""Bytes of one line of a list of checksums."""
END = bytes(2 * tarfile.BLOCKSIZE)

Segment = tuple[int, int]
"""First byte of a part of a file, and the byte after it."""

_RECORD = re.compile(
    rb"(?P<names>[0-9a-f]{16} [0-9a-f]{32} [0-9a-f]{64})"
    rb"(?P<numbers>(?: [0-9]{1,20}){7} -?[0-9]{1,30})"
    rb"(?: (?P<fsid>[0-9a-f]{16}) (?P<ino>[0-9]{1,20}))?"
)


class CopyRecord(NamedTuple):
    """Place and identity of the copy of a file.

    digest: SHA-256 of its list of checksums
    offset, stored: position in the pack and length of its data, without holes
    list_offset, pieces: position in the pack and number of lines of its list
    size, version, data_seq, mtime: those of the file when it was copied
    fsid, ino: volume and inode on which alone the record counts; empty and 0 in a record of version 0.2.0
    """

    archive: str
    pack: str
    digest: str
    offset: int
    stored: int
    list_offset: int
    pieces: int
    size: int
    version: int
    data_seq: int
    mtime: int
    fsid: str = ""
    ino: int = 0

    @classmethod
    def parse(cls, data: bytes) -> CopyRecord | None:
        """Decode a record; None if it is not valid."""
        found = _RECORD.fullmatch(data)
        if found is None:
            return None
        names = found["names"].decode().split()
        numbers = map(int, found["numbers"].split())
        fsid = (found["fsid"] or b"").decode()
        return cls._make([*names, *numbers, fsid, int(found["ino"] or 0)])

    def build(self) -> bytes:
        """Encode the record."""
        words = self if self.fsid else self[:-2]
        return " ".join(map(str, words)).encode()

    def bound(self, fsid: str, inode: Inode) -> CopyRecord:
        """Return the record for an inode that has the contents of this copy, on the volume `fsid`."""
        return self._replace(version=inode.data_version, data_seq=inode.data_seq, fsid=fsid, ino=inode.ino)

    def objects(self) -> list[str]:
        """Return the names of the objects that the copy needs."""
        return list(self.least_sizes())

    def least_sizes(self) -> dict[str, int]:
        """Return the bytes that each object of the copy must have at least, by its name."""
        end = self.list_offset + self.pieces * LINE_SIZE
        numbers = range(self.offset // OBJECT_SIZE, end // OBJECT_SIZE + 1)
        return {object_name(self.pack, number): min(end - number * OBJECT_SIZE, OBJECT_SIZE) for number in numbers}


class Checksum(NamedTuple):
    """Line of a list: `length` bytes from `offset` of the file on, which begin `position` bytes into its data."""

    offset: int
    length: int
    position: int
    digest: str

    @classmethod
    def of(cls, offset: int, position: int, data: bytes) -> Checksum:
        """Return the line for a piece."""
        return cls(offset, len(data), position, hashlib.sha256(data).hexdigest())

    @classmethod
    def parse(cls, line: bytes) -> Checksum:
        """Decode a line of a list whose digest was checked."""
        offset, length, position, digest = line.decode().split()
        return cls(int(offset, 16), int(length, 16), int(position, 16), digest)

    def build(self) -> bytes:
        """Encode the line."""
        return f"{self.offset:016x} {self.length:06x} {self.position:016x} {self.digest}\n".encode()


def object_name(pack: str, number: int) -> str:
    """Return the name of an object of a pack; `cat PACK.tar*` joins them."""
    return f"packs/{pack}.tar" + (f".{number:07}" if number else "")


def pack_of(name: str) -> str | None:
    """Return the pack of an object, or of the remains of an interrupted write; None for a foreign object."""
    found = re.fullmatch(r"packs/([0-9a-f]{32})\.tar(\.[0-9]{7})?(\.[0-9a-f]{8}\.tmp)?", name)
    return found[1] if found else None


def whole_blocks(size: int) -> int:
    """Return a number of bytes, rounded up to blocks."""
    return size + -size % BLOCK_SIZE


def joined(segments: Iterable[Segment]) -> list[Segment]:
    """Return ascending segments with those that touch as one."""
    found: list[Segment] = []
    for start, end in segments:
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((start, end))
    return found


def pieces(segments: Iterable[Segment]) -> Iterator[Segment]:
    """Yield the segments, cut at each MiB of the file."""
    for start, end in segments:
        while start < end:
            stop = min(end, start - start % PIECE_SIZE + PIECE_SIZE)
            yield start, stop
            start = stop


def file_header(path: bytes, inode: Inode, segments: Sequence[Segment]) -> bytes:
    """Return the bytes before the data of a file; one with holes is in GNU tar's sparse format 1.0."""
    info, holes = tarfile.TarInfo(path.decode(errors="surrogateescape")), b""
    info.mode, info.uid, info.gid, info.mtime = stat.S_IMODE(inode.mode), inode.uid, inode.gid, inode.mtime // 10**9
    info.size = sum(end - start for start, end in segments)
    if info.size < inode.size:
        entries = [b"%d\n%d\n" % (start, end - start) for start, end in (*segments, (inode.size, inode.size))]
        holes = b"%d\n" % len(entries) + b"".join(entries)
        holes += padding(len(holes))
        fields = {"major": "1", "minor": "0", "name": info.name, "realsize": str(inode.size)}
        info.pax_headers = {f"GNU.sparse.{name}": value for name, value in fields.items()}
        info.name, info.size = f"GNUSparseFile.0/{inode.ino}", info.size + len(holes)
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8") + holes


def sparse_map_tail(data: bytes) -> bytes:
    """Return the blocks at the end of `data` that can belong to a sparse map; the header before that has letters."""
    header_end = len(data.rstrip(b"0123456789\n\0"))
    return data[header_end + len(padding(header_end)) :]


def parse_sparse_map(data: bytes) -> list[Segment]:
    """Return the segments in a map of `file_header`; none if it is not valid."""
    words = data.rstrip(b"\0").split()[1:]
    if not all(word.isdigit() and len(word) <= 19 for word in words):
        return []
    return [(int(start), int(start) + int(length)) for start, length in zip(words[::2], words[1::2])]


def lists_header(pack: str, size: int) -> bytes:
    """Return the bytes before the last member, which has the lists of all files."""
    info = tarfile.TarInfo(f".scoutfs-archive/{pack}.sums")
    info.size, info.mode = size, 0o600
    return info.tobuf(tarfile.PAX_FORMAT)


def padding(size: int) -> bytes:
    """Return the bytes after a member."""
    return bytes(-size % tarfile.BLOCKSIZE)
