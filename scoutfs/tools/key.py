"""`scoutfs key`: rotate the volume's key, or create and rotate a key file."""

import argparse
import errno
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.format.mark import KEYS_MAX
from scoutfs.host.mount_table import mounted_at
from scoutfs.keys.files import new_key, read_key_file, write_key_file
from scoutfs.keys.ring import KeyRing
from scoutfs.member.orders import Order, Verb, send_order
from scoutfs.tools.json_output import json_id, json_line
from scoutfs.tools.parser import CommandParser

_DESCRIPTION = """\
Only nodes that hold the cluster's key can join it, and their connections are encrypted.  By default, the key is on the
volume, and needs no care.  With the mount option key_file, it is in a file instead: store that outside the volume, and
copy it over a secure channel, such as ssh.

commands:
  rotate      replace the key of the volume that is mounted at PATH, on all hosts
  new         create the key file PATH with one key
  add         add a new key to the key file PATH
  drop-old    remove the older of its two keys
  list        only print its key IDs

Each command prints the IDs of the keys, the newest first, and never a key.  To rotate a key file while it is in use,
run `add`, then `drop-old`.  After each step, copy the file to all hosts, and remount on all hosts.
"""
_EPILOG = """\
exit status: 0 on success, 1 on failure, 64 for a usage error

examples:
  scoutfs key rotate /mnt
  scoutfs key new /etc/scoutfs/key
  mount -t scoutfs -o key_file=/etc/scoutfs/key,quorum_slot_nr=auto /dev/volume /mnt
  scoutfs key add /etc/scoutfs/key
  mount -o remount,key_file=/etc/scoutfs/key /mnt
"""


def main(argv: Sequence[str]) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    args = _parser().parse(argv)
    for id in _rotate(args.file) if args.action == "rotate" else _change_file(args):
        sys.stdout.write(json_line({"id": id}) if args.json else f"{id}\n")
    return 0


def _rotate(path: str) -> list[str]:
    directory = os.path.realpath(path)
    mounted = mounted_at(directory)
    control = Path(directory, ".scoutfs")
    if mounted is None or not mounted.is_scoutfs or not control.is_dir():
        text = "not the mount point of a ScoutFS volume in user space"
        raise ScoutfsError(f"{path}: {text}: name one, or rotate a key file with 'scoutfs key add FILE'", errno.EINVAL)
    send_order(control, Order(Verb.ROTATE_KEY), lambda text: print(f"scoutfs key: {text}", file=sys.stderr))
    return (control / "key_ids").read_text().split()


def _change_file(args: argparse.Namespace) -> list[str]:
    keys = () if args.action == "new" else read_key_file(args.file).keys
    if args.action == "add" and len(keys) == KEYS_MAX:
        text = "already has a new key: remount with it on all hosts, then run 'scoutfs key drop-old FILE'"
        raise ScoutfsError(f"{args.file} {text}", errno.EEXIST)
    if args.action == "drop-old" and len(keys) == 1:
        raise ScoutfsError(f"{args.file} has only one key: run 'scoutfs key add FILE' first", errno.ENOENT)
    if args.action != "list":
        keys = keys[:-1] if args.action == "drop-old" else (new_key(), *keys)
        write_key_file(args.file, KeyRing(keys), replace=args.action != "new")
    return [json_id(key.id) for key in keys]


def _parser() -> CommandParser:
    parser = CommandParser(prog="scoutfs key", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("--json", action="store_true", help="print one JSON object for each key")
    parser.add_argument("action", choices=("rotate", "new", "add", "drop-old", "list"), help="what to do")
    parser.add_argument("file", metavar="PATH", help="mount point for rotate, otherwise a key file")
    return parser
