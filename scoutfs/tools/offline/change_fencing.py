"""`scoutfs change-fencing`: switch an unmounted volume between persistent reservations and the fence daemon."""

import errno
import sys
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import SuperFlag
from scoutfs.storage import SystemIO
from scoutfs.storage.reservations.reservations import distinct, fence_all_nodes
from scoutfs.storage.super_writes import write_super_block
from scoutfs.tools.fsck.devices import open_devices
from scoutfs.tools.offline.fencing_method import (
    DAEMON,
    RESERVATIONS,
    backstore_warnings,
    no_reservations,
    refuse_backstores_at_risk,
    try_reservations,
)
from scoutfs.tools.offline.super_blocks import changed_super, check_unused, is_dead_here, read_super
from scoutfs.tools.parser import CommandParser

_DESCRIPTION = """\
Choose how the hosts of an unmounted volume are fenced: by the persistent reservations of its devices, or by
scoutfs-fenced.  The kernel module requires the daemon."""

_EXAMPLES = """\
examples:
  scoutfs change-fencing reservations /dev/lun
  scoutfs change-fencing --force daemon /dev/vg/snapshot-meta /dev/vg/snapshot-data"""


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the command and return its exit status; raises ScoutfsError."""
    args = _parser().parse(argv)
    paths = [args.device] if args.other is None else [args.device, args.other]
    with open_devices(paths, io, writable=True, accept_outdated=args.force) as found:
        meta = found.meta
        data = found.data
        if data is None:
            raise ScoutfsError(f"{meta.path}: this is a metadata device: give its data device as well", errno.EINVAL)
        if found.outdated:  # The two devices are further apart than a crash could explain.
            raise ScoutfsError(found.outdated)
        meta_super = read_super(meta, "meta")
        data_super = read_super(data, "data", fsid=meta_super.fsid)
        if args.method == RESERVATIONS and meta_super.has_kernel_hosts:
            text = "the volume is shared with the kernel module, which reservations would lock out"
            raise ScoutfsError(
                f"{meta.path}: {text}: first run 'scoutfs change-kernel-hosts no META-DEVICE'", errno.EINVAL
            )
        if not args.force:
            check_unused(meta, meta_super, "change its fencing (on a copy of the volume, use --force)", is_dead_here)
            if args.method == RESERVATIONS:
                refuse_backstores_at_risk(distinct(meta, data))
        fence_all_nodes(meta, data, meta_super.fsid, release=args.method == DAEMON)
        if args.method == RESERVATIONS:
            obstacle = try_reservations(distinct(meta, data))
            if obstacle:
                raise no_reservations(obstacle)
        flag = int(SuperFlag.RESERVATIONS)
        # The metadata device's flag is the one that counts, so write it last.
        for device, old in ((data, data_super), (meta, meta_super)):
            flags = old.raw.flags & ~flag | (flag if args.method == RESERVATIONS else 0)
            write_super_block(device, changed_super(old, {"flags": flags}))
        for line in backstore_warnings(distinct(meta, data)):
            print(line, file=sys.stderr)
    by = "persistent reservations" if args.method == RESERVATIONS else "scoutfs-fenced"
    print(f"{meta.path}: the hosts of the volume are now fenced by {by}")
    return 0


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs change-fencing", description=_DESCRIPTION, epilog=_EXAMPLES)
    parser.add_argument("method", choices=(RESERVATIONS, DAEMON), help="fencing method")
    parser.add_argument("device", metavar="DEVICE", help="device of the volume")
    parser.add_argument("other", metavar="DEVICE", nargs="?", help="its second device, if it has two")
    parser.add_argument("-f", "--force", action="store_true", help="ignore crashed nodes, and a target at risk")
    return parser
