"""Format of catalog objects: a header line and one row per inode, as gzipped JSON lines (spec 08 §6).  Pure."""

import errno
import gzip
import io
import json
import re
import stat
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive.files import marks
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.targets.packs import CopyRecord

BODY_MAX = 8 << 20
"""Uncompressed size at which a catalog object is closed.  Counting rows is not enough: users control their size."""

_LABEL = marks.LABEL.decode()


class DamagedCatalog(ScoutfsError):
    """Error for a catalog object that is missing or cannot be decoded (EBADMSG)."""

    def __init__(self, number: int, reason: object) -> None:
        super().__init__(f"{object_name(number)} of the archive is unusable: {reason}", errno.EBADMSG)
        self.reason = reason


class CatalogHeader(NamedTuple):
    """First line of a catalog object.

    base: start of the latest full catalog, from which a restore reads; 0 until a full catalog is complete
    volume: random name of the writing volume, which qualifies the inode numbers in the rows
    token: random value by which the volume recognizes an object that it wrote
    time: seconds since 1970 by the host's clock; 0 in objects of version 0.2.0
    """

    number: int = 0
    base: int = 0
    volume: str = ""
    token: str = ""
    policy: str = ""
    quota_rules: list[str] = []
    time: int = 0


class CatalogRow(NamedTuple):
    """Catalog entry for one inode, with times in nanoseconds.  The row of a deleted inode has only `ino`.

    names: [parent inode number, name] for each hard link
    xattrs: {name: value in base64}
    is_current: True if `record` describes the current contents
    in_conflict: True if the file differs from the copy in `record`; its `size` may then be wrong too
    is_changed_in_conflict: True if a program also wrote to it after the conflict arose
    label: that of the copy.  It is stored among the `xattrs`, because version 0.4.0 refuses a row with another field.
    """

    ino: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0
    size: int = 0
    rdev: int = 0
    atime: int = 0
    mtime: int = 0
    ctime: int = 0
    crtime: int = 0
    project: int = 0
    retention: bool = False
    names: list[list[Any]] = []
    target: str = ""
    xattrs: dict[str, str] = {}
    lacks_xattrs: bool = False
    record: str = ""
    is_current: bool = False
    lacks_names: bool = False
    in_conflict: bool = False
    is_changed_in_conflict: bool = False
    label: str = ""

    @classmethod
    def of(cls, file: Description, policy: Policy) -> CatalogRow:
        """Return the row of an inode."""
        inode = file.inode
        record = file.xattrs.get(marks.RECORD, b"")
        own = marks.own_record(file, policy)
        if CopyRecord.parse(record) and not own:
            record = b""  # duplicated from another file, whose contents a restore would otherwise put here
        in_conflict = own is not None and bool(marks.conflict(file))
        kept = (name for name in file.xattrs if name == marks.RULE or not marks.is_own(name))
        return cls(
            **{name: getattr(inode, name) for name in cls._fields if name != "rdev" and hasattr(inode, name)},
            rdev=inode.device_number,
            project=inode.proj,
            lacks_names=file.lacks_names,
            names=[[parent, to_text(name)] for parent, name in file.names],
            target=to_text(file.target),
            xattrs={to_text(name): b64encode(file.xattrs[name]).decode() for name in kept},
            lacks_xattrs=file.lacks_xattrs,
            record=to_text(record),
            is_current=marks.current_record(file, policy) is not None and not marks.is_changed_in_conflict(file),
            in_conflict=in_conflict,
            is_changed_in_conflict=marks.is_changed_in_conflict(file),
            label=to_text(own.label()) if own else "",
        )

    @property
    def copy(self) -> CopyRecord | None:
        """The decoded copy record, or None if there is none."""
        return CopyRecord.parse(to_bytes(self.record), to_bytes(self.label))

    def with_copy(self, record: CopyRecord) -> CatalogRow:
        """Return this row with another copy record."""
        return self._replace(record=to_text(record.build()), label=to_text(record.label()))

    @property
    def has_contents(self) -> bool:
        """True for a regular file that needs a copy: it has data, or is in conflict and may have lost its data."""
        return stat.S_ISREG(self.mode) and (self.size > 0 or self.in_conflict)

    @property
    def is_edited(self) -> bool:
        """True if a program has changed the file since its last copy was made."""
        return self.is_changed_in_conflict or not (self.is_current or self.in_conflict)

    def attributes(self) -> dict[bytes, bytes]:
        """Return the decoded `xattrs`."""
        return {to_bytes(name): b64decode(value) for name, value in self.xattrs.items()}


def object_name(number: int) -> str:
    """Return the name on the target of the catalog object with this number."""
    return f"catalog/{number:012}.json.gz"


def number_of(name: str) -> int:
    """Return the number in the name of a catalog object, or 0 for any other name."""
    found = re.fullmatch(r"catalog/([0-9]{12})\.json\.gz", name)
    return int(found[1]) if found else 0


def build_lines(lines: Iterable[CatalogHeader | CatalogRow]) -> bytes:
    """Encode lines as one gzip member.  An object has two: its header, and its rows terminated by an empty row."""
    data = io.BytesIO()
    with gzip.GzipFile(fileobj=data, mode="wb", compresslevel=3) as file:
        for line in lines:
            file.write(_build_line(line))
    return data.getvalue()


def build_body(rest: Iterator[CatalogRow]) -> bytes:
    """Consume rows up to about `BODY_MAX` bytes, and return them encoded as the body of a catalog object."""
    lines = []
    size = 0
    while size < BODY_MAX and (row := next(rest, None)):
        lines.append(_build_line(row))
        size += len(lines[-1])
    return gzip.compress(b"".join([*lines, _build_line(CatalogRow())]), compresslevel=3)


def _build_line(line: CatalogHeader | CatalogRow) -> bytes:
    if isinstance(line, CatalogRow) and line.label:
        line = line._replace(xattrs=line.xattrs | {_LABEL: b64encode(to_bytes(line.label)).decode()}, label="")
    return json.dumps({name: value for name, value in zip(line._fields, line) if value}).encode() + b"\n"


def parse_object(number: int, data: bytes) -> tuple[CatalogHeader, Iterator[CatalogRow]]:
    """Validate a catalog object and return its header and an iterator over its rows.

    Raises DamagedCatalog, either immediately or during the iteration.
    """
    file = gzip.GzipFile(fileobj=io.BytesIO(data))
    last = b""
    try:
        while chunk := file.read(1 << 20):  # the checksum is at the end
            last = (last + chunk)[-4:]
    except (OSError, EOFError, zlib.error) as error:
        raise DamagedCatalog(number, error) from error
    file.seek(0)
    header = _parse(CatalogHeader, number, file.readline()) if last == b"\n{}\n" else None
    if header is None or header.number != number:
        raise DamagedCatalog(number, "it is incomplete, or has the wrong number")
    return header, (_parse(CatalogRow, number, line) for line in file if line != b"{}\n")


def to_text(name: bytes) -> str:
    """Convert bytes to a string for JSON, losslessly and regardless of the locale."""
    return name.decode(errors="surrogateescape")


def to_bytes(text: str) -> bytes:
    """Undo `to_text`."""
    return text.encode(errors="surrogateescape")


def _parse[Line: (CatalogHeader, CatalogRow)](kind: type[Line], number: int, line: bytes) -> Line:
    try:
        fields = json.loads(line)
        if label := fields.get("xattrs", {}).pop(_LABEL, ""):
            fields["label"] = to_text(b64decode(label))
        found = kind(**fields)
        if list(map(type, found)) != list(map(type, kind())):
            raise TypeError("a field has the wrong type")
        if isinstance(found, CatalogRow):
            found.attributes()
            for parent, name in found.names:
                if not isinstance(parent, int) or not re.fullmatch(rb"(?!\.\.?\Z)[^/\0]+", to_bytes(name)):
                    raise ValueError(f"inode {found.ino} has an invalid name")
    except (ValueError, TypeError, AttributeError) as error:
        raise DamagedCatalog(number, error) from error
    return found
