"""Reading of a volume's quorum, nodes, free space and log trees from its metadata device, without a mount."""

from dataclasses import dataclass

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader, StaleBlockError
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.free_space import Statfs, count_free
from scoutfs.metadata.log_trees import read_log_trees, read_merge_seq
from scoutfs.metadata.mounts import node_addresses
from scoutfs.quorum.overview import Overview
from scoutfs.storage.backup import Backup
from scoutfs.storage.device import Device
from scoutfs.storage.volume import Volume, VolumeError, read_super_block
from scoutfs.tools.offline.super_blocks import data_part
from scoutfs.tools.quorum.volume import read_overview

_NO_RID = 0
_ATTEMPTS = 20
"""Maximum attempts to read the trees.  On a mounted volume, their blocks can be reused while they are being read."""
_BACKUP_ATTEMPTS = 3
_SUPER_ATTEMPTS = 2
"""Attempts to read both superblocks, which the leader can change in between."""


@dataclass(frozen=True, slots=True)
class Trees:
    """A summary of a volume's metadata trees.

    clients: {rid: address} for the nodes that the server has recorded
    log_trees: the number of log trees
    finalized: the number of log trees that are waiting to be merged
    merging: True if a merge is in progress
    """

    space: Statfs
    clients: dict[int, str]
    log_trees: int
    finalized: int
    merging: bool


@dataclass(frozen=True, slots=True)
class VolumeState:
    """The state of a volume as read from its metadata device, `path`.

    dead: the rids of recorded members on this host whose processes are known to have exited
    trees: None if they were not read; if that is because of an error, `damage` describes it
    has_intent_log, has_kernel_hosts: see `SuperBlock`; False if only the quorum was read
    is_single_device: True if the data follows the metadata on the same device
    lacks_key, admits_module: True if the superblock was read, and says so
    lacks_backup: True if the leader has found no room for a backup of the superblock
    """

    path: str
    quorum: Overview
    dead: frozenset[int]
    trees: Trees | None
    damage: str = ""
    has_intent_log: bool = False
    has_kernel_hosts: bool = False
    is_single_device: bool = False
    lacks_key: bool = False
    admits_module: bool = False
    lacks_backup: bool = False


def identify(path: str) -> tuple[int, bool]:
    """Read a device's superblock and return (fsid, is_metadata_device).

    May block.  Raises ScoutfsError or FormatError.
    """
    with Device.open(path) as device:
        super_block = read_super_block(device)
    return super_block.fsid, super_block.is_meta


def mount_obstacle(data_path: str, metadata_path: str) -> str:
    """Return the reason why a mount would refuse the superblocks of a volume's devices, or an empty string.

    Running nodes do not notice such damage.  May block.  Raises DeviceError.
    """
    reason = ""
    for _ in range(_SUPER_ATTEMPTS):
        try:
            Volume.open(data_path, None if data_path == metadata_path else metadata_path, writable=False).close()
        except VolumeError as error:
            reason = str(error)
        else:
            return ""
    return reason


def read_quorum(path: str) -> VolumeState:
    """Read only the superblock and the quorum blocks of a metadata device; `trees` is None and `dead` is empty.

    May block.  Raises ScoutfsError or FormatError.
    """
    with Device.open(path) as device:
        return VolumeState(path, read_overview(device), frozenset(), None)


def read_volume(path: str) -> VolumeState:
    """Read the quorum state and summarize the trees of a metadata device.

    May block.  Raises ScoutfsError or FormatError.
    """
    with Device.open(path) as device:
        quorum = read_overview(device)
        super_block = read_super_block(device)
        trees = None
        damage = ""
        is_single = lacks_backup = False
        try:
            trees = _read_trees(device)
            is_single = data_part(device, super_block) is not None
            lacks_backup = _keeps_backup(quorum, trees) and not _has_backup(device, super_block)
        except ScoutfsError as error:
            damage = str(error)
    fencer = LocalFencer(fsid=quorum.fsid, own_rid=_NO_RID)
    recorded = {slot.rid for slot in quorum.slots if slot.may_be_running} - {_NO_RID}
    if quorum.server is not None:
        recorded.add(quorum.server.rid)
    dead = frozenset(rid for rid in recorded if fencer.look(rid).dead)
    return VolumeState(
        path,
        quorum,
        dead,
        trees,
        damage,
        super_block.has_intent_log,
        super_block.has_kernel_hosts,
        is_single,
        lacks_key=not super_block.has_key,
        admits_module=super_block.admits_module(is_single_device=is_single),
        lacks_backup=lacks_backup,
    )


def _keeps_backup(quorum: Overview, trees: Trees) -> bool:
    """Return True if the leader runs in user space and has recorded its own node, which also makes a backup."""
    if quorum.server is None or quorum.server.rid not in trees.clients:
        return False
    return any(view.slot == quorum.server.slot and view.block and not view.block.is_of_module for view in quorum.slots)


def _has_backup(device: Device, super_block: SuperBlock) -> bool:
    # Each commit rewrites the backup, which can tear a read.
    total = super_block.total_meta_blocks
    return any(Backup.find(device, super_block.fsid, total_blocks=total) for _ in range(_BACKUP_ATTEMPTS))


def _read_trees(device: Device) -> Trees:
    for _ in range(_ATTEMPTS - 1):
        try:
            return _trees_of(device, read_super_block(device))
        except StaleBlockError:
            continue
    return _trees_of(device, read_super_block(device))


def _trees_of(device: Device, super_block: SuperBlock) -> Trees:
    raw = super_block.raw
    blocks = BlockReader(device, super_block.fsid)
    logs = read_log_trees(blocks, Root.of(raw.logs_root))
    return Trees(
        count_free(blocks, super_block),
        node_addresses(Btree(blocks, Root.of(raw.mounted_clients))),
        len(logs),
        sum(tree.finalized for tree in logs),
        read_merge_seq(blocks, Root.of(raw.log_merge)) != 0,
    )
