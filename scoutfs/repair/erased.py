"""Repair of devices whose start was overwritten: a substitute superblock, and the list of affected files."""

import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from scoutfs.format.backup import SAMPLED_BLKNO
from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO, BlockError, Ref
from scoutfs.format.btree import read_items
from scoutfs.format.extent import Extent, ExtentFlag
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.format.superblock import SuperBlock
from scoutfs.fsck.check import Progress
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Root
from scoutfs.metadata.salvage import Search
from scoutfs.metadata.snapshot import Roots, Snapshot
from scoutfs.repair.rebuild import COUNTER_MAX, paths_of
from scoutfs.repair.surviving import needs_later_version
from scoutfs.repair.suspect_inodes import AffectedFiles, Reason
from scoutfs.storage.damaged import rootless_super_block
from scoutfs.storage.device import Device
from scoutfs.storage.identity import Identity

_UNREADABLE = Root(Ref(1, 0), 1)
"""A root that points at the superblock's location, so that a check always finds it corrupt."""
_FLAGS_AT = 8


def searching_super_block(found: Identity, progress: Callable[[Progress], None]) -> SuperBlock:
    """Return a substitute for a lost superblock that makes a rebuild scan the whole device for items.

    To that end, its log trees and free space records are deliberately unreadable, and its seq is marked as unknown.
    It keeps the format version of the data device, unless an item needs a later one.
    """
    raw = rootless_super_block(found).raw
    raw.logs_root = _UNREADABLE.fields()
    raw.meta_alloc[0].root = _UNREADABLE.fields()
    raw.seq = COUNTER_MAX
    if found.data_super is None:
        raw.uuid = uuid.uuid4().bytes
    elif not _has_later_items(found.meta, SuperBlock(raw), found.data_super.fmt_vers, progress):
        raw.fmt_vers = found.data_super.fmt_vers
    return SuperBlock.parse(SuperBlock(raw).build())


def _has_later_items(meta: Device, latest: SuperBlock, fmt_vers: int, progress: Callable[[Progress], None]) -> bool:
    """Return True if any leaf on the device has an item that is valid for `latest`, but not in version `fmt_vers`."""
    if fmt_vers == latest.fmt_vers:
        return False
    total = latest.total_meta_blocks
    search = Search(meta, latest.fsid, lambda blkno: progress(Progress(1, blkno, total)))
    for leaf in search.leaves([Extent(META_START_BLKNO, total - META_START_BLKNO)]):
        with suppress(BlockError):
            items = read_items(meta.read(leaf.ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE), "").items
            if needs_later_version(items, fmt_vers):
                return True
    return False


def files_in(
    meta: Device, super_block: SuperBlock, is_doubtful: Callable[[int, int], bool], *, is_unproven: bool
) -> AffectedFiles:
    """Return the files that have a written extent for which `is_doubtful` returns True.

    This reads every item, so the metadata must be intact.

    is_unproven: True to list every file with data, because the data device might belong to another volume
    """
    roots = Roots(Root.of(super_block.raw.fs_root), Root.of(super_block.raw.logs_root))
    items = Snapshot(BlockReader(meta, super_block.fsid), roots)
    named = AffectedFiles()
    early: dict[int, bool] = {}  # for each file with data in the first MiB, whether that data is doubtful
    for sort_key, value in items.items(Key(Zone.FS).sort_bytes, Key(Zone.FS + 1).sort_bytes):
        key = Key.from_sort_bytes(sort_key)
        if key.type == FsType.DATA_EXTENT and not value[_FLAGS_AT] & ExtentFlag.UNWRITTEN:
            blkno = int.from_bytes(value[:_FLAGS_AT], "little")
            if 0 < blkno < SAMPLED_BLKNO:
                early[key.first] = early.get(key.first) or is_doubtful(blkno, key.third)
            elif blkno and is_doubtful(blkno, key.third):
                named.add(key.first, Reason.OVERWRITTEN)
            if blkno and is_unproven:
                named.add(key.first, Reason.UNPROVEN)
    # A node that was running at the time may have appended to an erased block, which then looks intact.
    if any(early.values()):
        for ino in early:
            named.add(ino, Reason.OVERWRITTEN)
    named.find_paths(partial(paths_of, items))
    return named
