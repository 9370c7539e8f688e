# cython: annotation_typing=False, auto_pickle=False
"""Direct overwrites that need no change of the inode (docs/internals/design.md#speed).

An overwrite gives the inode new times, and increases two counters.  The next one in the same tick of the clock would
store the same times.  And only a record or a commit lets a program or another node rely on the counters.  So until
then, such a *repeat* only has to find its blocks, and buffer its data.
"""

from __future__ import annotations

import stat
from contextlib import suppress

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.quota import check_write
from scoutfs.files.store import CommitNeeded
from scoutfs.format.checksum import Buffer
from scoutfs.mount.handlers.extent_tables import ExtentTables


def allow_repeats(client: VolumeClient, tables: ExtentTables, ino: int, offset: int, length: int) -> None:
    """Let `repeat` serve a file, one of whose ranges an operation has overwritten in place just now."""
    start = offset // BLOCK_SIZE
    table = tables.covering(ino, start, start + length // BLOCK_SIZE)
    transaction = client.transactions.current
    assert transaction is not None
    # Root's write has kept the set-id bits, but the next writer may be another user.
    if table is None or table.inode.mode & (stat.S_ISUID | stat.S_ISGID):
        return
    # The write proves nothing about the version if its blocks were new.
    with suppress(CommitNeeded):
        if transaction.may_overwrite(table.inode):
            table.overwritten_in = transaction.period


def repeat(batch: WriteBatch, tables: ExtentTables, inode: InodeItem, offset: int, data: Buffer) -> bool:
    """Overwrite whole blocks without changing the inode; return False, with nothing done, if it has to change."""
    table = tables.published.get(inode.ino)
    if table is None or table.overwritten_in is not batch.transaction.period or inode.mtime != batch.now:
        return False
    end = offset + len(data)
    pieces = table.pieces(offset // BLOCK_SIZE, end // BLOCK_SIZE)
    if end > inode.size or pieces is None or len(pieces) > 1 or not pieces[0][0]:
        return False
    if not batch.quotas.no_rules:
        check_write(batch, inode, offset, end)
    batch.write(pieces[0][0], data)
    return True
