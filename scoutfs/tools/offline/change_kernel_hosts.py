"""`scoutfs change-kernel-hosts`: record whether the kernel module shares an unmounted volume (spec 07 §9).

The answer is stored in the superblock, as the flag KERNEL_HOSTS and the format version bit EXCLUDES_MODULE.  The
module cannot use a key, so an answer that admits it removes the volume's key, and `never` creates one.
"""

import errno
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.quorum import SlotAddress
from scoutfs.format.superblock import EXCLUDES_MODULE, HAS_KEY, INTENT_LOG, SuperBlock, SuperFlag
from scoutfs.host.sizes import size_text
from scoutfs.keys.volume_keys import new_record
from scoutfs.storage import Device, SystemIO, read_quorum_block
from scoutfs.storage.key_copies import erase_key_copies, write_key_copies
from scoutfs.storage.super_writes import write_super_block
from scoutfs.storage.volume import QUORUM_OFFSET
from scoutfs.tools.offline.contents import identify_for_writing
from scoutfs.tools.offline.super_blocks import (
    changed_super,
    check_stopped,
    data_part,
    mark_members_stopped,
    open_device,
    read_meta_super,
)
from scoutfs.tools.parser import CommandParser

MODULE_CANNOT_REPLAY = "the kernel module cannot replay an intent log, and would lose synced changes"
"""The reason why a volume cannot have both kernel hosts and intent logs."""

MODULE_NEEDS_TWO_DEVICES = "the kernel module needs two devices, and loop devices over a shared one return stale data"
"""The reason why a volume on one device cannot have kernel hosts."""

KERNEL_META_SIZE_MIN = (1031 + 2 * (34681 + 2 * 8185)) * LARGE_BLOCK_SIZE
"""Minimum metadata size in bytes that the kernel module's server needs, about 6.3 GiB.

Each half of the free blocks must hold the server's reserve for one client, plus two full allocator lists (spec 04).
"""

KERNEL_META_SIZE_PER_MOUNT = 2 * 18311 * LARGE_BLOCK_SIZE
"""Bytes of metadata that the kernel module's server reserves for each additional node, about 2.24 GiB (spec 03 §7)."""

_SECTOR_SIZE = 512

_DESCRIPTION = """\
Record whether hosts running the kernel module share a volume, which must be unmounted.

answers:
  yes    They do.  The last member waits for all clients to leave, and mounts with key_file are refused.
         The volume loses its key, so anybody who reaches the slots' ports can act as a node.
         The module needs two devices.  For a volume on one, the command shows how to map it as two with dmsetup.
  no     They do not.  A leader without a key changes this to `yes` when it sees a node that runs the module.
         A key stays, and keeps the module out.
  never  The module refuses to mount the volume, which gets a key that protects the traffic between its nodes.
         Version 0.4.0 of this program refuses the volume too, so upgrade all hosts first.  `yes` reverts it.

After a crash, first mount and unmount the volume.  If the crashed member still counts as running, and only if its
host is powered off or has rebooted, run 'scoutfs confirm-dead -m META RID'."""

_EXAMPLES = """\
examples:
  scoutfs change-kernel-hosts yes /dev/meta
  scoutfs change-kernel-hosts never /dev/lun"""

_RESULTS = frozendict(
    {
        "yes": "hosts with the kernel module share the volume now, so its traffic is open: use a firewall",
        "no": "no hosts with the kernel module share the volume now, but the module can mount it",
        "never": "the volume has a key now, so the kernel module refuses it, and so does version 0.4.0 of this program",
    }
)
_MORE_METADATA = (
    "enlarge a separate metadata device and run 'scoutfs resize-devices',"
    " or give no quorum slot to a host with the module"
)
_NO_WITH_INTENT_LOG = (
    "no hosts with the kernel module share the volume now, and the module refuses it while the intent log is on"
)
_NO_WITH_KEY = "no hosts with the kernel module share the volume now, and the module refuses it while it has a key"


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the command and return its exit status; raises ScoutfsError."""
    args = _parser().parse(argv)
    belong = args.answer == "yes"
    with open_device(args.device, "meta", io or SystemIO()) as meta:
        old = read_meta_super(meta)
        identify_for_writing([meta])
        config = old.quorum_config
        if belong:
            # Warn before any refusal, whose remedy would be wasted on a volume that cannot get more metadata.
            for line in module_size_warnings(old.total_meta_blocks * LARGE_BLOCK_SIZE, len(config.slots)):
                print(f"{line}; {_MORE_METADATA}", file=sys.stderr)
        if belong and old.has_intent_log:
            remedy = "first run 'scoutfs change-intent-log off META-DEVICE'"
            raise ScoutfsError(f"{meta.path}: {MODULE_CANNOT_REPLAY}: {remedy}", errno.EINVAL)
        if belong and (obstacle := module_obstacle(config.slots, uses_reservations=old.uses_reservations)):
            raise ScoutfsError(f"{meta.path}: {obstacle}", errno.EINVAL)
        if belong and (data := data_part(meta, old)):
            raise ScoutfsError(f"{meta.path}: {MODULE_NEEDS_TWO_DEVICES}: {_mapping_advice(data)}", errno.EINVAL)
        check_stopped(meta, old, "change its hosts")
        if not belong:
            _forget_members(meta, old)
        flags = old.raw.flags & ~int(SuperFlag.KERNEL_HOSTS) | SuperFlag.KERNEL_HOSTS * belong
        fmt_vers = old.fmt_vers | (old.raw.fmt_vers & INTENT_LOG) | (EXCLUDES_MODULE if args.answer == "never" else 0)
        # An interruption may leave HAS_KEY without a key, which the next mount then makes, but never the reverse.
        if belong:
            erase_key_copies(meta)
        elif old.has_key or args.answer == "never":
            fmt_vers |= HAS_KEY
        write_super_block(meta, changed_super(old, {"flags": flags, "fmt_vers": fmt_vers}))
        if fmt_vers & HAS_KEY and not old.has_key:
            erase_key_copies(meta)  # an interrupted adoption may have left a record that admits plaintext
            write_key_copies(meta, old.fsid, new_record(1))
    result = _RESULTS[args.answer]
    if args.answer == "no" and (old.has_intent_log or old.has_key):
        result = _NO_WITH_INTENT_LOG if old.has_intent_log else _NO_WITH_KEY
    print(f"{meta.path}: {result}")
    return 0


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs change-kernel-hosts", description=_DESCRIPTION, epilog=_EXAMPLES)
    parser.add_argument("answer", choices=tuple(_RESULTS), help="whether such hosts share the volume")
    parser.add_argument("device", metavar="DEVICE", help="metadata device of the volume, or its only device")
    return parser


def module_obstacle(slots: Mapping[int, SlotAddress], *, uses_reservations: bool) -> str:
    """Return why the kernel module could not mount a volume with these settings, or "" if it could."""
    if uses_reservations:
        return "the kernel module cannot use persistent reservations: choose the fencing method daemon"
    if any(":" in slot.address for slot in slots.values()):
        return "the kernel module cannot use IPv6: give the quorum slots IPv4 addresses"
    return ""


def module_size_warnings(meta_size: int, nodes: int) -> list[str]:
    """Return a warning if `meta_size` bytes of metadata are too few for the kernel module to lead `nodes` nodes."""
    if meta_size >= KERNEL_META_SIZE_MIN + (nodes - 1) * KERNEL_META_SIZE_PER_MOUNT:
        return []
    first, further = size_text(KERNEL_META_SIZE_MIN), size_text(KERNEL_META_SIZE_PER_MOUNT)
    needed = f"about {first} and {further} more for each node after the first"
    text = f"too small for the kernel module, which needs {needed}"
    return [f"warning: {size_text(meta_size)} of metadata is {text}: with less, every create fails with ENOSPC"]


def _mapping_advice(data: Device) -> str:
    """Return how to present a volume on one device, whose data part is `data`, as two devices."""
    meta_sectors, data_sectors = data.start // _SECTOR_SIZE, data.size // _SECTOR_SIZE
    return (
        "on each host with the module, run"
        f" 'dmsetup create scoutfs-meta --table \"0 {meta_sectors} linear {data.path} 0\"' and"
        f" 'dmsetup create scoutfs-data --table \"0 {data_sectors} linear {data.path} {meta_sectors}\"';"
        " then, on one of them, 'scoutfs change-kernel-hosts yes /dev/mapper/scoutfs-meta'"
    )


def _forget_members(meta: Device, super_block: SuperBlock) -> None:
    """Add our mark to the quorum blocks that the kernel module wrote.

    Otherwise the next server would detect the kernel module from these blocks, and set KERNEL_HOSTS again.
    """
    mark_members_stopped(meta, super_block)
    for slot in super_block.quorum_config.slots:
        block = read_quorum_block(meta, super_block.fsid, slot)
        if block.is_of_module:
            marked = replace(block, mark=block.own_mark)
            meta.write(QUORUM_OFFSET + slot * SMALL_BLOCK_SIZE, marked.build(), durable=True)
