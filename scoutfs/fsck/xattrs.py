"""Checks of an inode's extended attributes, and of the index entries that their tags require (spec 06 §4, §8)."""

from dataclasses import dataclass

from scoutfs.files.xattr.tags import BadTag, indx_name, parse_number, parse_tags, totl_name
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME, parse_acl
from scoutfs.format.block import BlockError
from scoutfs.format.hashes import xattr_name_hash
from scoutfs.format.keys import Key
from scoutfs.format.xattr import IndxEntry, indx_key, join_xattr, xattr_name, xattr_size
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.fsck.text import name_text

_ACLS = (ACCESS_NAME, DEFAULT_NAME)
_PREFIXES = (b"user.", b"trusted.", b"security.", b"scoutfs.")


@dataclass(frozen=True, slots=True)
class CheckedXattr:
    """A checked xattr, with the index entries that its tags require.

    srch: True if it must appear in the search files
    total: name of the total to which it contributes
    value: amount that it adds to that total
    indx: its key in the attribute index
    """

    name: bytes
    id: int
    srch: bool = False
    total: tuple[int, int, int] | None = None
    value: int = 0
    indx: Key | None = None


class XattrChecker:
    """Checker for the xattrs of inode `ino`. Pass their items to `part` in key order, and then call `finish`.

    greatest_id: the highest attribute ID seen so far
    are_incomplete: True if missing parts are expected, and should not be reported
    """

    def __init__(self, ino: int, report: Report) -> None:
        self.greatest_id = -1
        self.are_incomplete = False
        self._ino = ino
        self._report = report
        self._place: tuple[int, int] | None = None  # the name hash and ID of the current attribute
        self._parts: list[bytes] = []
        self._numbers: list[int] = []
        self._hash = -1
        self._names: set[bytes] = set()

    def part(self, key: Key, value: bytes) -> CheckedXattr | None:
        """Add one part of an attribute. If it starts a new attribute, check and return the previous one."""
        previous = None
        if (key.second, key.third) != self._place:
            previous = self.finish()
            self._place = key.second, key.third
        self._parts.append(value)
        self._numbers.append(key.fourth)
        return previous

    def finish(self) -> CheckedXattr | None:
        """Check and return the current attribute. Return None if there is none, or if its name is unreadable."""
        if self._place is None:
            return None
        hash_, id_ = self._place
        parts = self._parts
        numbers = self._numbers
        self._place = None
        self._parts = []
        self._numbers = []
        self.greatest_id = max(self.greatest_id, id_)
        if numbers[0]:
            self._wrong(Kind.XATTR_PARTS, f"with id {id_}", problem="its first part is missing")
            return None
        try:
            name = xattr_name(parts[0], "part 0")
        except BlockError as error:
            # Part 0 always contains the whole header, so this is corruption even if later parts may be missing.
            self._report.add(Kind.XATTR_PARTS, f"inode {self._ino}", name=f"with id {id_}", problem=str(error))
            return None
        if not _is_possible(name):
            self._wrong(Kind.XATTR_NAME, name_text(name))
        self._check_parts(name, parts, numbers)
        expected = xattr_name_hash(name)
        if hash_ != expected:
            self._wrong(Kind.XATTR_HASH, name_text(name), stored=hash_, expected=expected)
        if hash_ != self._hash:
            self._hash = hash_
            self._names = set()
        if name in self._names:
            self._wrong(Kind.XATTR_TWICE, name_text(name))
        self._names.add(name)
        return self._tagged(name, id_, parts[0])

    def _check_parts(self, name: bytes, parts: list[bytes], numbers: list[int]) -> None:
        if self.are_incomplete:
            return
        try:
            if numbers != list(range(len(parts))):
                raise BlockError("the numbers of its parts", "sequence")
            value = join_xattr(parts, "it").value
        except BlockError as error:
            self._wrong(Kind.XATTR_PARTS, name_text(name), problem=str(error))
            return
        try:
            if name in _ACLS:
                parse_acl(value, "it")
        except BlockError as error:
            self._wrong(Kind.XATTR_ACL, name_text(name), problem=str(error))

    def _tagged(self, name: bytes, id_: int, first: bytes) -> CheckedXattr:
        total = None
        indx = None
        amount = 0
        try:
            tags = parse_tags(name)
            if tags.totl:
                total = totl_name(name)
                amount = parse_number(first[8 + len(name) : xattr_size(first, "")])
            if tags.indx:
                indx = indx_key(IndxEntry(*indx_name(name), self._ino, id_))
        except BadTag as error:
            self._wrong(Kind.XATTR_TAG, name_text(name), problem=str(error))
            return CheckedXattr(name, id_)
        return CheckedXattr(name, id_, tags.srch, total, amount, indx)

    def _wrong(self, kind: Kind, name: str, **details: object) -> None:
        if not (self.are_incomplete and kind is Kind.XATTR_PARTS):
            self._report.add(kind, f"inode {self._ino}", name=name, **details)


def _is_possible(name: bytes) -> bool:
    """Return True if `name` is a legal xattr name (spec 06 §4.2)."""
    return name in _ACLS or (name.startswith(_PREFIXES) and name not in _PREFIXES and b"\0" not in name)
