"""The on-disk record of each node, kept from its first greeting until it is reclaimed (spec 03 §3.3, §5.6)."""

import errno
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.format.keys import Key
from scoutfs.format.quorum import MountedClient, MountedClientFlag, SlotAddress, address_from_struct, address_to_struct
from scoutfs.format.superblock import HAS_KEY
from scoutfs.metadata.shared_trees.items import mounted_client_key, parsed
from scoutfs.metadata.shared_trees.volume import ServerVolume


class RecordedNode(NamedTuple):
    """A node's record.  `member` is True if it has a quorum slot, and `reports` if it supports PROGRESS.

    ignores_volume_key: True if its greeting lacks VOLUME_KEY; this is not stored
    """

    rid: int
    member: bool
    address: SlotAddress
    reports: bool = False
    ignores_volume_key: bool = False


def is_recorded(volume: ServerVolume, rid: int) -> bool:
    """Return True if the volume has a record of the node."""
    return volume.mounted_clients.lookup(mounted_client_key(rid)) is not None


def is_member(volume: ServerVolume, rid: int) -> bool:
    """Return True if the node's record shows that it has a quorum slot."""
    item = volume.mounted_clients.lookup(mounted_client_key(rid))
    return item is not None and bool(parsed(MountedClient, item, volume).flags & MountedClientFlag.QUORUM)


def record(volume: ServerVolume, mount: RecordedNode) -> None:
    """Add a record for a node, unless one already exists.  Raises ScoutfsError if the node cannot use the volume."""
    if mount.ignores_volume_key and volume.fmt_vers & HAS_KEY:
        raise ScoutfsError("it cannot use the volume's key: upgrade that host", errno.EINVAL)
    key = mounted_client_key(mount.rid)
    if volume.mounted_clients.lookup(key) is None:
        flags = MountedClientFlag.QUORUM * mount.member | MountedClientFlag.PROGRESS * mount.reports
        fields = {"addr": address_to_struct(mount.address), "flags": flags, "garbage": bytes(7)}
        volume.mounted_clients.insert(key, MountedClient.build(fields))


def set_member(volume: ServerVolume, rid: int, member: bool) -> None:
    """Update the quorum flag in a node's record, if the record exists."""
    key = mounted_client_key(rid)
    item = volume.mounted_clients.lookup(key)
    if item is not None:
        fields = parsed(MountedClient, item, volume)
        fields.flags = fields.flags & ~int(MountedClientFlag.QUORUM) | MountedClientFlag.QUORUM * member
        volume.mounted_clients.update(key, MountedClient.build(fields))


def forget(volume: ServerVolume, rid: int) -> None:
    """Remove the record of a node, if there is one.  Reclaim its resources first."""
    if is_recorded(volume, rid):
        volume.mounted_clients.delete(mounted_client_key(rid))


def recorded_nodes(volume: ServerVolume) -> list[RecordedNode]:
    """Return all nodes recorded on the volume.  Raises DamagedBlock."""
    nodes = []
    for item in volume.mounted_clients.items():
        client = parsed(MountedClient, item, volume)
        address = address_from_struct(client.addr) or _NO_ADDRESS
        member = bool(client.flags & MountedClientFlag.QUORUM)
        reports = bool(client.flags & MountedClientFlag.PROGRESS)
        nodes.append(RecordedNode(Key.from_sort_bytes(item.key).first, member, address, reports))
    return nodes


_NO_ADDRESS = SlotAddress("0.0.0.0", 0)
