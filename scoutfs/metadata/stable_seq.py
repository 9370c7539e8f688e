"""The stable seq, which is the highest seq up to which all transactions are committed (spec 03 §8.8)."""

from scoutfs.format.keys import Key, Zone
from scoutfs.format.logs import LogTrees
from scoutfs.metadata.blocks import DamagedBlock, StaleBlockError
from scoutfs.metadata.btree import Btree, tree_of
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.storage.volume import Volume


def read_stable_seq(volume: Volume) -> int:
    """Read the metadata device, and return the seq just before the oldest open transaction of any mounted node.

    No new index item with this or a lower seq can appear later.  Raises VolumeError, DeviceError or DamagedBlock.
    """
    # A replay in memory ends a transaction, but its node may still be running and adding items with that seq.
    volume = volume.committed or volume
    previous = None
    while True:
        super_block = volume.read_super()
        roots = [
            (root.ref.blkno, root.ref.seq) for root in (super_block.raw.logs_root, super_block.raw.mounted_clients)
        ]
        try:
            logs = tree_of(volume, super_block.raw.logs_root)
            clients = tree_of(volume, super_block.raw.mounted_clients)
            return stable_seq(logs, clients, int(super_block.raw.seq) - 1, volume.metadata_path)
        except StaleBlockError as error:
            if roots == previous:
                raise DamagedBlock(str(error)) from error
            previous = roots


def stable_seq(logs: Btree, clients: Btree, last: int, path: str) -> int:
    """Return the seq just before the oldest open transaction of any mounted node, or `last` if that is lower.

    logs: tree of `LogTrees` items
    clients: tree of mounted clients
    path: path of the device, for error messages
    """
    newest = {}
    for item in logs.items():
        if len(item.value) != LogTrees.sizeof():
            raise wrong_size(path, item.key, item.value, LogTrees.sizeof())
        trees = LogTrees.parse(item.value)
        newest[trees.rid] = trees
    for rid, trees in newest.items():
        is_open = trees.commit_trans_seq < trees.get_trans_seq <= last
        if is_open and clients.lookup(Key(Zone.MOUNTED_CLIENT, rid).sort_bytes) is not None:
            last = trees.get_trans_seq - 1
    return last
