"""Table of the requests on the socket of a mount, by name (spec 06 §11.3)."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from scoutfs.mount.ioctl import archive, attributes, inodes, quotas, volume
from scoutfs.mount.ioctl.listener import Handler

HANDLERS: Mapping[str, Handler] = MappingProxyType(
    {
        "allocated_inos": inodes.allocated_inos,
        "data_wait_err": archive.fail_waiting,
        "data_waiting": archive.waiting,
        "fiemap": inodes.extents,
        "get_attr_x": attributes.get,
        "ino_path": inodes.paths,
        "listxattr_hidden": inodes.hidden_xattrs,
        "move_blocks": archive.move,
        "punch_offline": archive.punch_offline,
        "quota_add": quotas.add,
        "quota_del": quotas.delete,
        "quota_get": quotas.get,
        "referring_entries": inodes.referring_entries,
        "release": archive.release,
        "resize": volume.resize,
        "set_attr_x": attributes.change,
        "stage": archive.stage,
        "stat": inodes.stat,
        "statfs": volume.statfs,
        "sync": volume.sync,
    }
)
