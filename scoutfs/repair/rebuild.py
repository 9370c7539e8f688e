"""Rebuild of a volume's metadata from all readable items.

The result has a single tree with all filesystem items, one search file, and new free space trees and lists.  It has no
log trees, merges or mounted client records.  Everything is written to free blocks, so the volume is unchanged until a
new superblock points to the new trees.
"""

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from scoutfs.files.inode import decode_inode
from scoutfs.files.namespace import links
from scoutfs.format.block import DATA_START_BLKNO, SMALL_BLOCK_SIZE
from scoutfs.format.btree import BlockItem, ItemFlag
from scoutfs.format.dirent import DirentType
from scoutfs.format.extent import Extent
from scoutfs.format.inode import FIRST_READDIR_POS
from scoutfs.format.keys import ORPHAN_TYPE, InodeIndexType, Key, SrchType, Zone
from scoutfs.format.srch import SrchFile
from scoutfs.format.superblock import SuperBlock
from scoutfs.fsck.check import Evidence
from scoutfs.fsck.quota import check_rule
from scoutfs.fsck.report import Report
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import NO_ROOT, Root
from scoutfs.metadata.search_log import SearchLog
from scoutfs.metadata.snapshot import Roots, Snapshot
from scoutfs.metadata.writer import BlockWriter
from scoutfs.repair.archived import ArchiveEvidence
from scoutfs.repair.entries import LOST_FOUND, Entries
from scoutfs.repair.extents import Extents
from scoutfs.repair.free_space import free_metadata, free_tree
from scoutfs.repair.inodes import InodeMender
from scoutfs.repair.new_blocks import NewBlocks, new_seq
from scoutfs.repair.output import NEW_SEQ, NewItems
from scoutfs.repair.surviving import LogRecords, SurvivingItems
from scoutfs.repair.suspect_inodes import AffectedFiles, Reason
from scoutfs.repair.table import ROOT, InodeTable
from scoutfs.repair.tree import TreeBuilder
from scoutfs.storage.device import Device

COUNTER_MAX = 1 << 63
"""Value at or above which a counter is considered corrupt.  A rebuild then recomputes it from the items."""
_FIRST_FREE_INO = 1024
_COPY_BLOCKS = 256
_INO_SEQ = struct.Struct(">QQ")


@dataclass
class Rebuilt:
    """Result of a rebuild.

    fields: new values for fields of the superblock
    named: all files that may differ from their state before the damage
    counts: statistics on what was salvaged, dropped, renamed or copied
    advice: the steps that the administrator must take for the archive
    is_mixed: True if old and new states of the volume are mixed, because free leaves could not be told from used ones
    """

    fields: Mapping[str, Any]
    named: AffectedFiles
    counts: Mapping[str, int]
    advice: list[str]
    is_mixed: bool


def rebuild(
    meta: Device,
    data: Device,
    super_block: SuperBlock,
    evidence: Evidence,
    now: int,
    progress: Callable[[int], None] = lambda blocks: None,
    records: LogRecords = frozendict(),
    has_lost_log: bool = False,
) -> Rebuilt:
    """Write new metadata to free blocks on `meta`, and copy cross-linked file data to free blocks on `data`.

    evidence: the state of the blocks, from a check of `super_block`
    now: nanoseconds since the epoch
    progress: called with the number of blocks read
    records: the contents of the intent logs
    has_lost_log: True if records are missing; nothing tells which files they have changed

    The volume does not change until the caller writes the result to the superblock.  Raises NoBlocks or DeviceError.
    """
    raw = super_block.raw
    seq_max = min(raw.seq, COUNTER_MAX - 1)
    output = NewItems(seq_max)
    table = InodeTable()
    data_total = min(super_block.total_data_blocks, data.size // SMALL_BLOCK_SIZE)
    survivors = SurvivingItems(meta, super_block, evidence, progress, records)
    named = AffectedFiles()
    entries = Entries(table, output, survivors.doubts, survivors.deleted, named)
    extents = Extents(max(data_total, DATA_START_BLKNO), output, named)
    archive = ArchiveEvidence(super_block.fsid, seq_max, partial(_read_block, data))
    inodes = InodeMender(table, output, entries, extents, archive, survivors.doubts, named, super_block.fmt_vers, now)

    # Read all surviving items, and recreate the directories that are lost.
    for item in survivors:
        if item.flags & ItemFlag.DELETION:
            entries.add_deletion(item)
        elif item.key.zone != Zone.FS:
            _keep_rule(item, output)
        elif item.key.first not in evidence.unfinished:
            inodes.take(item)
    inodes.finish()
    survivors.close()
    for ino in {*entries.missing_directories(), ROOT}:
        if table.find(ino) is None:
            table.add(ino, DirentType.DIR)
            inodes.record(inodes.new_inode(ino, DirentType.DIR))
            named.add(ino, Reason.LOST_ATTRIBUTES)

    # Rebuild the namespace, linking inodes that have no name into lost+found.
    entries.resolve()
    entries.write()
    next_ino = max(_FIRST_FREE_INO, table.inos[-1] + 1)
    if next_ino <= raw.next_ino < COUNTER_MAX:
        next_ino = raw.next_ino
    for ino in table.inos:
        if has_lost_log or ino in survivors.doubts:
            named.add(ino, Reason.OLDER)
    for ino in survivors.indexed.difference(survivors.deleted, evidence.unfinished):
        if table.find(ino) is None:
            named.add_vanished(ino, *survivors.former_names.get(ino, (0, 0, b""))[1:])
    found = entries.unnamed()
    for ino in found:
        named.add(ino, Reason.LOST_FOUND)
    next_ino += _name(found, table, entries, inodes, next_ino)

    # Resolve conflicts between extents, which settles the block counts of the inodes.
    dropped = extents.resolve(survivors.free_data(), survivors.doubts, table.has_copy, may_copy=not evidence.lost)
    if not evidence.lost:
        extents.separate(lambda old, new: _copy(data, old, new))
    greatest_seq = _write_inodes(table, inodes, archive, output, super_block.fmt_vers, dropped)

    # Write the new trees.  Free metadata comes last, once all other blocks are allocated.
    blocks = NewBlocks(meta, super_block.fsid, evidence)
    data_alloc = free_tree(super_block.fsid, blocks, extents.free())
    extents.close()
    builder = TreeBuilder(super_block.fsid, blocks)
    for new in output.items():
        builder.add(*new)
    fs_root = builder.finish()
    named.find_paths(partial(paths_of, Snapshot(BlockReader(meta, super_block.fsid), Roots(fs_root))))
    fields = {
        "fs_root": fs_root.fields(),
        "srch_root": _search_file(meta, super_block.fsid, blocks, output).fields(),
        "data_alloc": data_alloc.fields(),
        "next_ino": next_ino,
        "inode_count": len(table),
        "seq": raw.seq if raw.seq < COUNTER_MAX else max(greatest_seq, output.greatest_seq) + 1,
        **dict.fromkeys(("logs_root", "log_merge", "mounted_clients"), NO_ROOT.fields()),
    }
    output.close()
    fields |= free_metadata(super_block.fsid, blocks)
    counts = {
        "salvaged_blocks": survivors.salvaged_blocks,
        "dropped_entries": entries.dropped,
        "renamed_entries": entries.renamed,
        "dropped_attributes": output.dropped_attributes,
        "copied_extents": extents.copied,
    }
    return Rebuilt(fields, named, counts, archive.advice(), survivors.is_mixed)


def paths_of(items: Snapshot, ino: int) -> list[bytes]:
    """Return the absolute paths of an inode."""
    return [b"/"] if ino == ROOT else [b"/" + path for path, _ in links.paths(items, ino)]


def _read_block(data: Device, blkno: int) -> bytes:
    return data.read(blkno * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)


def _copy(data: Device, old: Extent, new: int) -> None:
    """Copy the data blocks in `old` to the blocks that start at `new`."""
    for start in range(0, old.length, _COPY_BLOCKS):
        length = min(_COPY_BLOCKS, old.length - start) * SMALL_BLOCK_SIZE
        data.write((new + start) * SMALL_BLOCK_SIZE, data.read((old.start + start) * SMALL_BLOCK_SIZE, length))


def _keep_rule(item: BlockItem, output: NewItems) -> None:
    """Copy a quota rule to the new tree, unless it is corrupt."""
    report = Report()
    check_rule(item, report)
    if not report.counts:
        output.item(item.key, item.value, item.seq)


def _name(found: list[int], table: InodeTable, entries: Entries, inodes: InodeMender, next_ino: int) -> int:
    """Link the inodes in `found` into lost+found, creating that directory as inode `next_ino` if necessary.

    Return the number of inodes created: 0 or 1.
    """
    if not found:
        return 0
    directory = entries.lost_found
    is_new = 0
    if directory is None or not table.is_directory(directory):
        name = entries.free_name(ROOT, LOST_FOUND)
        directory = next_ino
        is_new = 1
        table.add(directory, DirentType.DIR)
        inodes.record(inodes.new_inode(directory, DirentType.DIR))
        entries.append(ROOT, directory, name)
    for ino in found:
        entries.append(directory, ino, entries.free_name(directory, b"#%d" % ino))
    return is_new


def _write_inodes(
    table: InodeTable,
    inodes: InodeMender,
    archive: ArchiveEvidence,
    output: NewItems,
    fmt_vers: int,
    dropped: Mapping[int, int],
) -> int:
    """Write all inode items with their index and orphan items.  Return the highest seq in any inode.

    dropped: the number of online blocks that each inode has lost; they become offline if the file is archived
    """
    greatest = 0
    for record in inodes.records:
        ino, seq = _INO_SEQ.unpack_from(record)
        value = record[_INO_SEQ.size :]
        inode = decode_inode(ino, value, fmt_vers)
        index = table.find(ino)
        assert index is not None
        new = inode._replace(nlink=table.links[index], online_blocks=inode.online_blocks - dropped.get(ino, 0))
        if ino in dropped and table.has_copy(ino):
            new = new._replace(offline_blocks=inode.offline_blocks + dropped[ino])
        if ino == ROOT:
            new = archive.marked(new, output)
        if inode.is_directory:
            is_deleted = not inode.nlink and not table.parents[index] and ino != ROOT
            new = new._replace(
                nlink=0 if is_deleted else table.links[index] + 2,
                size=table.sizes[index],
                next_readdir_pos=_next_pos(inode.next_readdir_pos, table.last_pos[index]),
            )
        elif not FIRST_READDIR_POS <= inode.next_readdir_pos < COUNTER_MAX:
            new = new._replace(next_readdir_pos=FIRST_READDIR_POS)
        inodes.write(new, value, seq)
        output.item(Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, new.meta_seq, ino), b"", NEW_SEQ)
        if new.is_regular:
            output.item(Key(Zone.INODE_INDEX, 0, InodeIndexType.DATA_SEQ, new.data_seq, ino), b"", NEW_SEQ)
        if not new.nlink:
            output.item(Key(Zone.ORPHAN, 0, ORPHAN_TYPE, ino), b"", NEW_SEQ)
        greatest = max(greatest, new.meta_seq, new.data_seq)
    inodes.records.close()
    return greatest


def _next_pos(stored: int, last: int) -> int:
    least = max(last + 1, FIRST_READDIR_POS)
    return stored if least <= stored < COUNTER_MAX else least


def _search_file(meta: Device, fsid: int, blocks: NewBlocks, output: NewItems) -> Root:
    """Write a sorted search file with all entries, and the tree that refers to it."""
    writer = BlockWriter(BlockReader(meta, fsid), new_seq)
    log = SearchLog(writer, blocks, SrchFile.parse(bytes(SrchFile.sizeof())))
    for entry in output.search_entries():
        log.append(entry)
    file = log.fields()
    writer.write_out()
    builder = TreeBuilder(fsid, blocks)
    if file["blocks"]:
        key = Key(Zone.SRCH, 0, SrchType.BLOCKS, file["blocks"], file["ref"]["blkno"])
        builder.add(key.sort_bytes, NEW_SEQ, SrchFile.build(file))
    return builder.finish()
