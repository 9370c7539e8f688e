"""The replay of a lost node's intent log, which commits what the node had synced (spec 07 §13.5)."""

from typing import Any

from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.logs import LogTrees
from scoutfs.locks.logged import logged_locks
from scoutfs.metadata.intent_log import find_log, prepare_commit, read_log
from scoutfs.metadata.shared_trees.log_trees import (
    commit_transaction,
    is_finalized,
    is_open,
    newest,
    revoke_transaction,
    store,
)
from scoutfs.metadata.shared_trees.volume import ServerVolume


def replay(volume: ServerVolume, rid: int, *, accepts_loss: bool = False) -> int:
    """Commit the records in a node's intent log, end its transaction, and return the number of records.

    The node must no longer be able to write.  A second call does nothing.  Raises DamagedBlock or another ScoutfsError.

    accepts_loss: if the log is damaged, commit the records before the damage instead of raising an error
    """
    trees = _open_trees(volume, rid)
    if trees is None:
        return 0
    area = find_log(volume.writer, trees)
    records = read_log(volume.writer.reader.device, area, is_strict=not accepts_loss).records
    if records:
        payload = prepare_commit(volume.writer, trees, records, volume.total_meta_blocks, volume.total_data_blocks)
        commit_transaction(volume, rid, LogTrees.parse(payload))
    # Even an empty log is ended.  Other nodes are about to get the locks, so no later server may find records in it.
    _revoke(volume, rid)
    return len(records)


def confine(volume: ServerVolume, rid: int) -> frozenset[bytes] | None:
    """Return the names of the locks that any later replay of a node's log needs, or None if they are unknown.

    The node must no longer be able to write.  Raises DamagedBlock or DeviceError.
    """
    trees = _open_trees(volume, rid)
    if trees is None:
        return None
    device = volume.writer.reader.device
    area = find_log(volume.writer, trees)
    log = read_log(device, area)
    locks = logged_locks(log)
    if locks is not None and log.end is not None and log.end < area.pages:
        # Other nodes are about to get the remaining locks, so no later server may find a longer log.
        device.write(area.page_nr(log.end) * SMALL_BLOCK_SIZE, bytes(SMALL_BLOCK_SIZE), durable=True)
    return locks


def discard(volume: ServerVolume, rid: int) -> None:
    """End a node's transaction without reading its intent log, and so give up all changes that it has."""
    if _open_trees(volume, rid) is not None:
        _revoke(volume, rid)


def _open_trees(volume: ServerVolume, rid: int) -> Any | None:
    trees = newest(volume, rid)
    return trees if trees is not None and is_open(trees) and not is_finalized(trees) else None


def _revoke(volume: ServerVolume, rid: int) -> None:
    trees = newest(volume, rid)
    revoke_transaction(volume, trees)
    store(volume, trees)
