"""`scoutfs confirm-dead`: record on disk that failed nodes can no longer write, in place of a fence (spec 07 §2.4)."""

import argparse
import errno
import re
import sys
from collections.abc import Collection, Sequence

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.fencing.registration import HostIdentity, NodeRecord, live_mounts
from scoutfs.host.paths import absolute, mounts_directory
from scoutfs.storage import Device, DeviceError, Sharing
from scoutfs.storage.confirmations import confirm
from scoutfs.tools.host_names import address_advice, is_name, literal_address, resolve
from scoutfs.tools.json_output import json_id, json_line, json_name
from scoutfs.tools.offline.super_blocks import read_meta_super
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.status.volume import VolumeState, read_volume
from scoutfs.tools.wrong_paths import refuse_directory

_DESCRIPTION = """\
Confirm that failed nodes are dead when fencing does not work.  The volume then continues without them.

Make sure first that their host is off, or cannot write to the devices: a node that still writes destroys the volume.
A healthy node that is confirmed dead stops within 2 s and loses its unsynced changes.

NODE is the rid of a node, or the address or name of a host for all of its nodes.  Without it, the command lists the
recorded nodes and changes nothing.  It works on any host that can write to the metadata device,
even if no server is running.  By default it covers the volumes that are mounted on this host.
"""
_EPILOG = """\
exit status: 0 if the nodes are confirmed, 1 if nothing was changed, 64 for a usage error

examples:
  scoutfs confirm-dead
  scoutfs confirm-dead 10.0.0.2
  scoutfs confirm-dead -m /dev/lun 4e6750d60e46f817
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    args = _parser().parse(argv)
    here = list(live_mounts(mounts_directory(), HostIdentity.current().boot_id))
    paths = _metadata_devices(args, here)
    volumes = map(read_volume, paths)
    found = [(volume, _in_removed_slots(volume, args.mounts) | _recorded_nodes(volume)) for volume in volumes]
    if args.force:
        given = dict.fromkeys((name for name in args.mounts if isinstance(name, int)), "an unknown address")
        found = [(volume, given | mounts) for volume, mounts in found]
    alive = {record.rid for record in here}
    slots = [slot.address for volume, _ in found for slot in volume.quorum.config.slots.values()]
    try:
        args.mounts = [resolve(name, slots) if isinstance(name, str) else name for name in args.mounts]
    except BadValue as error:
        raise ScoutfsError(str(error), errno.EINVAL) from error
    for name in args.mounts:
        named = {rid for _, mounts in found for rid, address in mounts.items() if name in (rid, address)}
        shown = name if isinstance(name, str) else json_id(name)
        if not named:
            raise ScoutfsError(f"no node {shown} is recorded: omit it, or name no node to list them", errno.ENOENT)
        running = named & alive
        if running:
            text = f"node {json_id(min(running))} is running on this host: specify only the rids of failed nodes"
            raise ScoutfsError(f"{shown}: {text}", errno.EBUSY)
    for volume, mounts in found:
        chosen = {rid: address for rid, address in mounts.items() if {rid, address} & set(args.mounts)}
        if chosen:
            _confirm(volume.path, chosen)
        for rid, address in (chosen if args.mounts else mounts).items():
            if args.json:
                fields = {"rid": json_id(rid), "address": address, "confirmed": rid in chosen}
                sys.stdout.write(json_line(json_name("meta_device", volume.path) | fields))
            else:
                if rid in chosen:
                    state = " is confirmed dead"
                elif rid in alive:
                    state = " is running on this host"
                else:
                    state = ""
                print(f"{volume.path}: node {json_id(rid)} at {address}{state}")
    return 0


def _metadata_devices(args: argparse.Namespace, here: Sequence[NodeRecord]) -> list[str]:
    """Return the metadata device of each volume that the command covers.  Raises ScoutfsError.

    A mount point is looked up in the registrations of this host, `here`, because the mount itself may be blocked.
    """
    if args.meta and args.path:
        raise ScoutfsError("give either a mount point or -m, not both", errno.EINVAL)
    target = args.meta or args.path
    records = [record for record in here if record.devices]
    if target:
        records = [record for record in records if record.mount_point == absolute(target)]
        if not records:
            refuse_directory(target)
            return [target]
    if not records:
        raise ScoutfsError("no volume is mounted on this host: name its metadata device with -m", errno.ENOENT)
    return list({record.fsid: record.devices[0] for record in records}.values())


def _confirm(path: str, rids: Collection[int], sharing: Sharing = Sharing.NONE) -> None:
    try:
        with Device.open(path, writable=True, sharing=sharing) as device:
            super_block = read_meta_super(device)
            confirm(device, super_block.fsid, super_block.quorum_config, rids)
    except DeviceError as error:
        if error.errno != errno.EBADE or sharing is Sharing.EXCLUSIVE:
            raise
        # The device is reserved, so this host must register a key to write to it.  Claiming the device exclusively
        # first proves that no fenced node on this host still has it open and could write under that key.
        _confirm(path, rids, Sharing.EXCLUSIVE)


def _recorded_nodes(volume: VolumeState) -> dict[int, str]:
    return volume.quorum.nodes({} if volume.trees is None else volume.trees.clients)


def _in_removed_slots(volume: VolumeState, named: Collection[int | str]) -> dict[int, str]:
    """Return {rid: description} for the nodes in `named` that prevent a removed slot from being reused."""
    return {rid: f"the removed slot {slot}" for slot, rid in volume.quorum.unfinished.items() if rid in named}


def _parser() -> CommandParser:
    parser = CommandParser(prog="scoutfs confirm-dead", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("-m", "--meta", metavar="DEV", help="metadata device of the volume, or its only device")
    parser.add_argument(
        "-f", "--force", action="store_true", help="accept a rid that is not listed, such as a fenced one"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object for each node")
    where = "mount point of the volume; as an operand it needs a slash"
    parser.add_mount("path", "DIR", where, omitted=Omitted.ALL, accepts_device=True, recognize=lambda word: "/" in word)
    parser.add_argument("mounts", metavar="NODE", nargs="*", default=[], type=_node, help="rid of a node, or a host")
    return parser


def _node(text: str) -> int | str:
    if re.fullmatch("[0-9a-fA-F]{16}", text):
        return int(text, 16)
    if not is_name(text) and not literal_address(text):
        advice = address_advice(text)
        text = f"'{text}' is neither 16 hexadecimal digits, an IP address nor a host name"
        raise BadValue(f"{text}: {advice}" if advice else text)
    return text
