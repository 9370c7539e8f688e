"""Repair of archived files: lost data is marked offline, so that a recall can restore it (spec 08 §3)."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from scoutfs.api import Description
from scoutfs.archive.files import key_note, marks
from scoutfs.archive.files.marks import RECORD, REPAIRED, ArchiveState
from scoutfs.archive.files.policy import XATTR, Policy
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX, Inode
from scoutfs.files.items import NUMBER_MAX
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.hashes import xattr_name_hash
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.format.xattr import Xattr, split_xattr
from scoutfs.repair.extents import FileExtent
from scoutfs.repair.output import NEW_SEQ, NewItems
from scoutfs.repair.table import ROOT

_WITHOUT_COPY = frozenset(marks.total_name(0, state) for state in (ArchiveState.NEW, ArchiveState.FAILED))
"""Names of the xattrs that show that a file has changed since its archive record was written."""
_COMPARE = (
    "the volume has an archive: mount it, run 'scoutfs archive verify DIR', and then 'scoutfs archive status DIR',"
    " which names the files that need a decision"
)
_PUT_KEY_BACK = (
    "the key of the archive is lost: mount the volume, and first run 'scoutfs archive key DIR FILE' with the recovery"
    " key"
)
_REATTACH = (
    "the settings of the archive are lost: before those commands, run 'scoutfs archive restore --merge DIR TARGET' and"
    " 'scoutfs archive adopt --force DIR', and do not set up a new archive"
)


class ArchiveEvidence:
    """Collector of information about the volume's archive, from the archiver's xattrs that survived the damage.

    seq_max: the highest valid seq
    read_block: reads a block of the data device; raises DeviceError
    """

    def __init__(self, fsid: int, seq_max: int, read_block: Callable[[int], bytes]) -> None:
        self._fsid = f"{fsid:016x}"
        self._seq_max = seq_max
        self._read_block = read_block
        self._policy: Policy | None = None  # None if the policy is lost or invalid
        self._is_marked = False  # True if the root directory already has the REPAIRED attribute
        self._is_archived = False  # True once a policy or an archive record has been seen
        self._keys = set[bytes]()  # names of the xattrs that hold a key

    def take(self, ino: int, xattrs: Mapping[bytes, bytes]) -> None:
        """Examine the archiver's xattrs on the next inode."""
        self._is_archived |= RECORD in xattrs
        self._keys.update(filter(key_note.is_secret, xattrs))
        if ino != ROOT:
            return
        self._is_marked = REPAIRED in xattrs
        if XATTR in xattrs:
            self._is_archived = True
            with suppress(ScoutfsError):  # Treat an invalid policy as a lost one.
                self._policy = Policy.parse(xattrs[XATTR])

    def has_copy(self, inode: Inode, xattrs: Mapping[bytes, bytes], extents: list[FileExtent]) -> bool:
        """Return True if an archive holds the current contents of a regular file.

        Offline blocks are proof enough, because a file must be online before it can change.  This holds even if the
        archive record is lost, or if a different archiver released the blocks.
        """
        if _ends_after(extents, inode.size):  # Data past EOF means that the extents are newer than the inode.
            return False
        return bool(inode.offline_blocks) or self._is_current(inode, xattrs)

    def as_recorded(self, new: Inode, xattrs: Mapping[bytes, bytes], extents: list[FileExtent]) -> Inode:
        """Return the recreated inode `new` with the size and data version from the file's copy record.

        `new` is returned unchanged if the record is invalid, or if the xattrs or extents show that the file has
        changed.

        If the file was overwritten after it was archived, the archiver later detects a conflict and keeps both copies.
        """
        record = CopyRecord.parse(xattrs.get(RECORD, b""))
        if record is None or record.size > SIZE_MAX or record.version > NUMBER_MAX or record.data_seq > self._seq_max:
            return new
        recorded = new._replace(size=record.size, data_version=record.version, data_seq=record.data_seq)
        has_changed = not _WITHOUT_COPY.isdisjoint(xattrs) or self._has_data_after(extents, record.size)
        return recorded if self._is_current(recorded, xattrs) and not has_changed else new

    def marked(self, root: Inode, output: NewItems) -> Inode:
        """Add the xattr that makes the archiver compare the volume with its catalog.  Return the updated root inode."""
        if self._is_marked or not self._is_archived:
            return root
        (value,) = split_xattr(Xattr(REPAIRED, b"1"))
        output.item(Key(Zone.FS, ROOT, FsType.XATTR, xattr_name_hash(REPAIRED), root.next_xattr_id), value, NEW_SEQ)
        return root._replace(next_xattr_id=root.next_xattr_id + 1)

    def advice(self) -> list[str]:
        """Return the next steps for the administrator."""
        if not self._is_archived:
            return []
        if self._policy is None:
            return [_COMPARE, _REATTACH]
        has_key = any(name.endswith(self._policy.archive.encode()) for name in self._keys)
        return [_PUT_KEY_BACK, _COMPARE] if self._policy.is_encrypted and not has_key else [_COMPARE]

    def _is_current(self, inode: Inode, xattrs: Mapping[bytes, bytes]) -> bool:
        record = CopyRecord.parse(xattrs.get(RECORD, b""))
        if record is None:
            return False
        # A lost policy can be restored from the catalog, so the records remain valid without it.
        policy = (self._policy or Policy(record.archive, ""))._replace(fsid=self._fsid)
        return marks.current_record(Description(inode, dict(xattrs), []), policy) is not None

    def _has_data_after(self, extents: list[FileExtent], size: int) -> bool:
        """Return True if the file has data past `size`, even if only within its last block."""
        if _ends_after(extents, size):
            return True
        block, used = divmod(size, BLOCK_SIZE)
        last = next((extent for extent in extents if extent.is_online and extent.start <= block < extent.end), None)
        try:
            return last is not None and any(self._read_block(last.blkno + block - last.start)[used:])
        except ScoutfsError:
            return False  # No program could read these bytes either.


def without_gaps(extents: list[FileExtent], size: int) -> Iterator[FileExtent]:
    """Yield the extents of a file of `size` bytes, marking as offline every block that would read as zeros.

    A lost extent cannot be distinguished from a hole, or from a preallocated extent that was written later.  A recall
    restores the real holes.
    """
    at = 0
    end = _blocks(size)
    for extent in extents:
        gap_end = min(extent.start, end)
        if at < gap_end:
            yield _offline(at, gap_end)
        at = extent.end
        inside = extent.shortened(min(extent.end, end))  # the part before EOF
        if extent.is_online or inside is None:
            yield extent
            continue
        yield inside._replace(flags=inside.flags | int(ExtentFlag.OFFLINE))
        rest = extent.without_first(inside.length)
        if rest is not None:
            yield rest
    if at < end:
        yield _offline(at, end)


def _offline(start: int, end: int) -> FileExtent:
    return FileExtent(start, end - start, 0, int(ExtentFlag.OFFLINE), NEW_SEQ)


def _ends_after(extents: list[FileExtent], size: int) -> bool:
    return any(extent.is_online and extent.end > _blocks(size) for extent in extents)


def _blocks(size: int) -> int:
    return -(-size // BLOCK_SIZE)
