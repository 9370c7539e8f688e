"""`scoutfs change-intent-log`: turn the intent logs of an unmounted volume on or off (spec 07 §13.8).

The setting is the format version bit INTENT_LOG in the metadata device's superblock.
"""

import errno
from collections.abc import Collection, Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.logs import LogTrees
from scoutfs.format.superblock import INTENT_LOG, SuperBlock
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.metadata.shared_trees.log_trees import is_finalized, is_open
from scoutfs.storage import Device, SystemIO, read_quorum_block
from scoutfs.storage.super_writes import write_super_block
from scoutfs.tools.offline.contents import identify_for_writing
from scoutfs.tools.offline.super_blocks import changed_super, check_stopped, open_device, read_meta_super
from scoutfs.tools.parser import CommandParser

_DESCRIPTION = """\
Turn the intent logs of a volume on or off.  The volume must be cleanly unmounted on all hosts.

settings:
  on   fsync writes a small record to the node's log instead of a commit.  The kernel module and version 0.2.0 of
       this program cannot replay a log, and refuse the volume, so upgrade all hosts first.  This is the default.
  off  fsync commits, which is several times slower.

After a crash, first mount and unmount the volume.  If the crashed member still counts as running, and only if its
host is powered off or has rebooted, run 'scoutfs confirm-dead -m META RID'."""

_EXAMPLES = """\
examples:
  scoutfs change-intent-log on /dev/lun
  scoutfs change-intent-log off /dev/lun"""

_RESULTS = frozendict(
    {
        "on": "the intent log is on now; the kernel module and version 0.2.0 of this program refuse the volume",
        "off": "the intent log is off now",
    }
)


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the command and return its exit status; raises ScoutfsError."""
    args = _parser().parse(argv)
    turns_on = args.setting == "on"
    with open_device(args.device, "meta", io or SystemIO()) as meta:
        old = read_meta_super(meta)
        identify_for_writing([meta])
        if old.has_intent_log == turns_on:
            print(f"{meta.path}: the intent log is already {args.setting}")
            return 0
        corrupt_slots = check_stopped(meta, old, f"turn the intent log {args.setting}")
        _check_no_transaction(meta, old)
        if turns_on:
            _check_no_kernel_hosts(meta, old, corrupt_slots)
        write_super_block(meta, changed_super(old, {"fmt_vers": old.raw.fmt_vers ^ INTENT_LOG}))
    print(f"{meta.path}: {_RESULTS[args.setting]}")
    return 0


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs change-intent-log", description=_DESCRIPTION, epilog=_EXAMPLES)
    parser.add_argument("setting", choices=tuple(_RESULTS), help="whether nodes write intent logs")
    parser.add_argument("device", metavar="DEVICE", help="metadata device of the volume, or its only device")
    return parser


def _check_no_transaction(meta: Device, super_block: SuperBlock) -> None:
    """Raise ScoutfsError if a log tree has an open transaction, or if the log trees cannot be read.

    With the bit cleared, no server would replay that transaction's log.  With the bit set, a server would look for a
    log in blocks that the transaction never reserved.
    """
    logs = Btree(BlockReader(meta, super_block.fsid), Root.of(super_block.raw.logs_root))
    for item in logs.items():
        if len(item.value) != LogTrees.sizeof():
            raise wrong_size(meta.path, item.key, item.value, LogTrees.sizeof())
        trees = LogTrees.parse(item.value)
        if is_open(trees) and not is_finalized(trees):
            text = f"node {trees.rid:016x} has left a transaction open"
            raise ScoutfsError(f"{meta.path}: {text}: mount the volume, and unmount it again", errno.EBUSY)


def _check_no_kernel_hosts(meta: Device, super_block: SuperBlock, corrupt_slots: Collection[int]) -> None:
    """Raise ScoutfsError if the volume is marked as shared with the kernel module, or a slot was last used by it."""
    slots = [slot for slot in super_block.quorum_config.slots if slot not in corrupt_slots]
    has_module_member = any(read_quorum_block(meta, super_block.fsid, slot).is_of_module for slot in slots)
    if super_block.has_kernel_hosts or has_module_member:
        text = "the volume is shared with the kernel module, which cannot replay an intent log"
        remedy = "if no host uses the module any more, first run 'scoutfs change-kernel-hosts no META-DEVICE'"
        raise ScoutfsError(f"{meta.path}: {text}: {remedy}", errno.EINVAL)
