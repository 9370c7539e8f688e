"""`scoutfs label`: print the label of the volume on a device, for people, scripts and our udev rule."""

import argparse
import re
import uuid
from collections.abc import Sequence
from typing import NamedTuple

from scoutfs.storage.device import Device
from scoutfs.storage.labels import read_label
from scoutfs.storage.volume import read_super_block
from scoutfs.tools.json_output import json_id, json_line
from scoutfs.tools.offline.super_blocks import data_part
from scoutfs.tools.reading.arguments import Parser
from scoutfs.tools.wrong_paths import refuse_directory

_DESCRIPTION = """\
Print the label of a volume, or an empty line if it has none.  The volume may be mounted.
"""
_WHERE = """\
DEVICE is either device of the volume, or an image file.
"""
_EXAMPLES = """\
  scoutfs label /dev/lun
  scoutfs label --json /dev/lun | jq -r .uuid"""
_UNSAFE = re.compile(r"[^0-9A-Za-z#+\-.:=@_\x80-\U0010ffff]")
"""Pattern for the characters that udev, systemd and mount(8) escape in the name of a link."""


class _Identity(NamedTuple):
    """Identity of a device.  `role` is "metadata", "data" or "both"; `label` is empty if there is none."""

    label: str
    uuid: str
    fsid: str
    role: str


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    status = "0 on success, 1 if the device holds no volume or cannot be read, 64 for a usage error"
    parser = Parser("scoutfs label", description=_DESCRIPTION, examples=_EXAMPLES, status=status, where=_WHERE)
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--json", action="store_true", help="print the label, the UUID and the device's role as JSON")
    output.add_argument("--udev", action="store_true", help="print them as properties for udev")
    parser.add_argument("device", metavar="DEVICE", help="a device of the volume")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    found = _identify(args.device)
    if args.json:
        print(json_line(found._asdict() | {"label": found.label or None}), end="")
    elif args.udev:
        print("".join(f"{name}={value}\n" for name, value in _properties(found).items()), end="")
    else:
        print(found.label)
    return 0


def _identify(path: str) -> _Identity:
    refuse_directory(path)
    with Device.open(path) as device:
        super_block = read_super_block(device)
        label = read_label(device, super_block.fsid)
        role = "metadata" if super_block.is_meta else "data"
        if (data := data_part(device, super_block)) is not None:
            label, role = label or read_label(data, super_block.fsid), "both"
    return _Identity(label, str(uuid.UUID(bytes=super_block.uuid)), json_id(super_block.fsid), role)


def _properties(found: _Identity) -> dict[str, str]:
    """Return the properties under the names that blkid uses, and the role."""
    properties = {"SCOUTFS_ROLE": found.role, "ID_FS_UUID": found.uuid, "ID_FS_UUID_ENC": found.uuid}
    if found.label:
        properties["ID_FS_LABEL"] = _UNSAFE.sub("_", found.label)
        properties["ID_FS_LABEL_ENC"] = _UNSAFE.sub(lambda unsafe: f"\\x{ord(unsafe[0]):02x}", found.label)
    return properties
