"""`scoutfs undo`: revert a repair made by fsck.scoutfs."""

from collections.abc import Sequence
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.repair.transaction import read_undo, take_back
from scoutfs.storage import SystemIO
from scoutfs.tools.fsck.devices import open_devices
from scoutfs.tools.parser import CommandParser

_DESCRIPTION = """\
Undo a repair, using the file saved by the --undo option of fsck.scoutfs(8).  This works as long as nothing else has
written to the volume since."""

_EXAMPLES = """\
examples:
  fsck.scoutfs -y --undo /var/tmp/undo /dev/lun
  scoutfs undo /var/tmp/undo /dev/lun"""


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the command and return its exit status; raises ScoutfsError."""
    args = _parser().parse(argv)
    writes = read_undo(args.file)
    if len(args.devices) > 2:
        raise ScoutfsError("a volume has at most two devices")
    # The generations differ after an interrupted repair or undo, so rely on the undo file to identify the devices.
    with open_devices(args.devices, io, writable=True, accept_outdated=True) as found:
        meta = found.meta
        data = found.data
        if data is None:
            raise ScoutfsError(f"{meta.path}: this is a metadata device: give its data device as well")
        take_back({"meta": meta, "data": data}, writes)
    print(f"{meta.path}: the repair was undone")
    return 0


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs undo", description=_DESCRIPTION, epilog=_EXAMPLES)
    parser.add_argument("file", metavar="FILE", type=Path, help="file saved by --undo")
    parser.add_argument("devices", metavar="DEVICE", nargs="+", help="devices of the volume, one or two")
    return parser
