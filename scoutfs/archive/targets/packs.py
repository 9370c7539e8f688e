"""Format of packs, which are pax archives, and of the records that point into them (spec 08 §2, §3).  Pure."""

import hashlib
import re
import stat
import struct
import tarfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from scoutfs.api import Inode

BLOCK_SIZE = 4096
PIECE_SIZE = 1 << 20
"""Maximum size of a piece, the unit of file data that has its own checksum."""
OBJECT_SIZE = 1 << 30
"""Maximum size of an object on the target.  A larger pack is split over several objects."""
LINE_SIZE = 106
"""Length in bytes of each line of a checksum list."""
SECTION_LINES_MIN, SECTIONS_MAX = 1024, 256
"""Bounds on the sections into which an `Outline` divides a checksum list."""
END = bytes(2 * tarfile.BLOCKSIZE)

Segment = tuple[int, int]
"""Byte range of a file as (start, end), with the end exclusive."""

_SECTION = struct.Struct("<Q32s")
_RECORD = re.compile(
    rb"(?P<names>[0-9a-f]{16} [0-9a-f]{32} [0-9a-f]{64})"
    rb"(?P<numbers>(?: [0-9]{1,20}){7} -?[0-9]{1,30})"
    rb"(?: (?P<fsid>[0-9a-f]{16}) (?P<ino>[0-9]{1,20}))?"
)
_LABEL = re.compile(rb"(?P<id>[0-9a-f]{16}|[0-9a-f]{32}:[0-9]{1,20}) (?P<digest>[0-9a-f]{8})")


class CopyRecord(NamedTuple):
    """Location and identity of a file's copy, stored in an xattr of the file and in its catalog row.

    digest: SHA-256 of the copy's checksum list
    offset, stored: position of the data in the pack, and its length without holes
    list_offset, pieces: position of the checksum list in the pack, and its number of lines
    size, version, data_seq, mtime: the file's attributes when it was copied
    fsid, ino: the only volume and inode for which the record is valid; "" and 0 in records of version 0.2.0
    copy_id: the ID from the copy's *label*, or "" without one.  Version 0.4.0 refuses a record with more words, so the
        label is an xattr of its own.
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
    copy_id: str = ""

    @classmethod
    def parse(cls, data: bytes, label: bytes = b"") -> CopyRecord | None:
        """Decode a record, or return None if it is malformed.

        label: ignored if it is that of other contents, as when version 0.4.0 has copied the file again
        """
        found = _RECORD.fullmatch(data)
        if found is None:
            return None
        names = found["names"].decode().split()
        numbers = map(int, found["numbers"].split())
        fsid = (found["fsid"] or b"").decode()
        labeled = _LABEL.fullmatch(label)
        copy_id = labeled["id"].decode() if labeled and names[2].startswith(labeled["digest"].decode()) else ""
        return cls._make([*names, *numbers, fsid, int(found["ino"] or 0), copy_id])

    def build(self) -> bytes:
        """Encode the record."""
        words = self[:-1] if self.fsid else self[:-3]
        return " ".join(map(str, words)).encode()

    def label(self) -> bytes:
        """Encode the label, or return b"" if the copy has none."""
        return f"{self.copy_id} {self.digest[:8]}".encode() if self.copy_id else b""

    @property
    def identity(self) -> str:
        """ID of the copy, wherever it is stored.  That of a copy without a label is derived from its place."""
        return self.copy_id or f"{self.pack}:{self.offset}"

    @property
    def original_id(self) -> str:
        """ID that the copy got when it was first made, or "" if its ID is derived."""
        return "" if ":" in self.copy_id else self.copy_id

    def moved_to(self, pack: str, offset: int, list_offset: int) -> CopyRecord:
        """Return this record with another place.  It keeps its ID, by which a restore finds its owner."""
        return self._replace(pack=pack, offset=offset, list_offset=list_offset, copy_id=self.identity)

    def bound(self, fsid: str, inode: Inode) -> CopyRecord:
        """Return a copy of this record that is valid for `inode` on the volume `fsid`.

        The inode must have the same contents as the file that was archived.
        """
        return self._replace(version=inode.data_version, data_seq=inode.data_seq, fsid=fsid, ino=inode.ino)

    def sections(self) -> list[range]:
        """Return the line numbers in each section of the checksum list."""
        lines = max(SECTION_LINES_MIN, -(-self.pieces // SECTIONS_MAX))
        return [range(first, min(first + lines, self.pieces)) for first in range(0, self.pieces, lines)]

    def objects(self) -> list[str]:
        """Return the names of the objects that the copy needs."""
        return list(self.min_object_sizes())

    def min_object_sizes(self) -> dict[str, int]:
        """Return {object name: minimum size in bytes} for the objects that hold the copy."""
        end = self.list_offset + self.pieces * LINE_SIZE
        numbers = range(self.offset // OBJECT_SIZE, end // OBJECT_SIZE + 1)
        return {object_name(self.pack, number): min(end - number * OBJECT_SIZE, OBJECT_SIZE) for number in numbers}

    def is_complete_in(self, stored: Mapping[str, int]) -> bool:
        """Return True if the listing `stored`, {object name: size}, has each object of the copy, and none is short."""
        return all(stored.get(name, -1) >= size for name, size in self.min_object_sizes().items())


class Checksum(NamedTuple):
    """Line of a checksum list, which describes one piece of a file.

    offset, length: byte range of the piece in the file
    position: offset of the piece in the stored data, which omits holes
    digest: SHA-256 of the piece, in hexadecimal
    """

    offset: int
    length: int
    position: int
    digest: str

    @classmethod
    def of(cls, offset: int, position: int, data: bytes) -> Checksum:
        """Compute the checksum line for a piece of data."""
        return cls(offset, len(data), position, hashlib.sha256(data).hexdigest())

    @classmethod
    def parse(cls, line: bytes) -> Checksum:
        """Decode a line without validating it.  The list's digest must already have been verified."""
        offset, length, position, digest = line.decode().split()
        return cls(int(offset, 16), int(length, 16), int(position, 16), digest)

    def build(self) -> bytes:
        """Encode the line."""
        return f"{self.offset:016x} {self.length:06x} {self.position:016x} {self.digest}\n".encode()


class Outline(NamedTuple):
    """Digests of the sections of a checksum list.  The list of a terabyte has 106 MiB, too much to fetch for one read.

    ends: for each section, the offset in the file at which its last piece ends
    digests: SHA-256 of each section
    """

    ends: Sequence[int]
    digests: Sequence[bytes]

    @classmethod
    def parse(cls, data: bytes, record: CopyRecord) -> Outline | None:
        """Decode an outline, or return None if it is malformed or does not belong to the list in `record`."""
        body = data[32:]
        if not body or data[:32].hex() != record.digest or len(body) != len(record.sections()) * _SECTION.size:
            return None
        return cls._make(zip(*_SECTION.iter_unpack(body)))

    def build(self, record: CopyRecord) -> bytes:
        """Encode the outline of the list in `record`."""
        return bytes.fromhex(record.digest) + b"".join(map(_SECTION.pack, self.ends, self.digests))


def object_name(pack: str, number: int) -> str:
    """Return the name of a pack's object with this number.  `cat PACK.tar*` joins them in the right order."""
    return f"packs/{pack}.tar" + (f".{number:07}" if number else "")


def pack_of(name: str) -> str | None:
    """Return the pack that an object or a leftover temporary file belongs to, or None for any other name."""
    found = re.fullmatch(r"packs/([0-9a-f]{32})\.tar(\.[0-9]{7})?(\.[0-9a-f]{8}\.tmp)?", name)
    return found[1] if found else None


def whole_blocks(size: int) -> int:
    """Round a byte count up to a multiple of the block size."""
    return size + -size % BLOCK_SIZE


def joined(segments: Iterable[Segment]) -> list[Segment]:
    """Merge adjacent and overlapping segments.  The input must be sorted."""
    found: list[Segment] = []
    for start, end in segments:
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((start, end))
    return found


def pieces(segments: Iterable[Segment]) -> Iterator[Segment]:
    """Split segments into pieces at each 1 MiB boundary of the file."""
    for start, end in segments:
        while start < end:
            stop = min(end, start - start % PIECE_SIZE + PIECE_SIZE)
            yield start, stop
            start = stop


def file_header(path: bytes, inode: Inode, segments: Sequence[Segment]) -> bytes:
    """Return the tar header that precedes a file's data.  A file with holes uses GNU tar's sparse format 1.0."""
    info = tarfile.TarInfo(path.decode(errors="surrogateescape"))
    info.mode = stat.S_IMODE(inode.mode)
    info.uid = inode.uid
    info.gid = inode.gid
    info.mtime = inode.mtime // 10**9
    holes = b""
    info.size = sum(end - start for start, end in segments)
    if info.size < inode.size:
        entries = [b"%d\n%d\n" % (start, end - start) for start, end in (*segments, (inode.size, inode.size))]
        holes = b"%d\n" % len(entries) + b"".join(entries)
        holes += padding(len(holes))
        fields = {"major": "1", "minor": "0", "name": info.name, "realsize": str(inode.size)}
        info.pax_headers = {f"GNU.sparse.{name}": value for name, value in fields.items()}
        info.name = f"GNUSparseFile.0/{inode.ino}"
        info.size += len(holes)
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8") + holes


def sparse_map_tail(data: bytes) -> bytes:
    """Return the trailing tar blocks of `data` that could be part of a sparse map.

    A map contains only digits, newlines and padding, whereas the header before it contains letters.
    """
    header_end = len(data.rstrip(b"0123456789\n\0"))
    return data[header_end + len(padding(header_end)) :]


def parse_sparse_map(data: bytes) -> list[Segment]:
    """Return the segments in a sparse map written by `file_header`, or [] if the map is malformed."""
    words = data.rstrip(b"\0").split()[1:]
    if not all(word.isdigit() and len(word) <= 19 for word in words):
        return []
    return [(int(start), int(start) + int(length)) for start, length in zip(words[::2], words[1::2])]


def lists_header(pack: str, size: int) -> bytes:
    """Return the tar header of a pack's last member, which holds the checksum lists of all its files."""
    info = tarfile.TarInfo(f".scoutfs-archive/{pack}.sums")
    info.size = size
    info.mode = 0o600
    return info.tobuf(tarfile.PAX_FORMAT)


def padding(size: int) -> bytes:
    """Return the zeros that pad a tar member of this size to a whole tar block."""
    return bytes(-size % tarfile.BLOCKSIZE)
