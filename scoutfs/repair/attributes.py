"""Repair of an inode's extended attributes, and of the index items that their tags require (spec 06 §4, §8)."""

from scoutfs.archive.files import marks
from scoutfs.format.acl import ACCESS_NAME
from scoutfs.format.btree import BlockItem
from scoutfs.format.hashes import hash64, xattr_name_hash
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.format.xattr import join_xattr, xattr_name
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.fsck.xattrs import CheckedXattr, XattrChecker
from scoutfs.repair.output import NEW_SEQ, NewItems


class AttributeMender:
    """Filter that copies the intact xattrs of inode `ino` to the new tree, and drops the rest.

    greatest_id: the highest ID of any attribute that was kept
    is_incomplete: True if an attribute was dropped
    lost_acl: True if a corrupt access ACL was dropped
    of_archiver: the values of the archiver's intact attributes, by name
    holds: set this while the inode might still be discarded; its attributes are then buffered until `release`
    """

    def __init__(self, ino: int, output: NewItems) -> None:
        self.greatest_id = -1
        self.is_incomplete = False
        self.lost_acl = False
        self.of_archiver: dict[bytes, bytes] = {}
        self.holds = False
        self._held: list[tuple[CheckedXattr, list[BlockItem]]] = []
        self._ino = ino
        self._output = output
        self._place: tuple[int, int] | None = None  # the name hash and ID of the current attribute
        self._parts: list[BlockItem] = []
        self._names: set[bytes] = set()

    def take(self, item: BlockItem) -> None:
        """Add one part of an attribute.  Parts must arrive in key order."""
        place = item.key.second, item.key.third
        if place != self._place:
            self.finish()
            self._place = place
        self._parts.append(item)

    def finish(self) -> None:
        """Check the current attribute, and keep or drop it.  Call this after the last part."""
        parts = self._parts
        self._parts = []
        if not parts:
            return
        report = Report()
        checker = XattrChecker(self._ino, report)
        for part in parts:
            checker.part(part.key, part.value)
        attribute = checker.finish()
        if Kind.XATTR_ACL in report.counts and xattr_name(parts[0].value, "") == ACCESS_NAME:
            self.lost_acl = True
        if attribute is None or attribute.name in self._names or set(report.counts) - {Kind.XATTR_HASH}:
            self._output.dropped_attributes += 1
            self.is_incomplete = True
            return
        self._names.add(attribute.name)
        self.greatest_id = max(self.greatest_id, attribute.id)
        if marks.is_own(attribute.name):
            self.of_archiver[attribute.name] = join_xattr([part.value for part in parts], "").value
        if self.holds:
            self._held.append((attribute, parts))
        else:
            self._write(attribute, parts)

    def release(self) -> None:
        """Write the attributes that were buffered while `holds` was set."""
        for attribute, parts in self._held:
            self._write(attribute, parts)

    def _write(self, attribute: CheckedXattr, parts: list[BlockItem]) -> None:
        hash_ = xattr_name_hash(attribute.name)
        for part in parts:
            key = Key(Zone.FS, self._ino, FsType.XATTR, hash_, attribute.id, part.key.fourth)
            self._output.item(key, part.value, part.seq)
        self._tagged(attribute)

    def _tagged(self, attribute: CheckedXattr) -> None:
        if attribute.srch:
            self._output.search_entry(hash64(attribute.name), self._ino, attribute.id)
        if attribute.total is not None:
            self._output.total(attribute.total, attribute.value)
        if attribute.indx is not None:
            self._output.item(attribute.indx, b"", NEW_SEQ)
