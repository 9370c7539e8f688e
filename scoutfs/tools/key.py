"""`scoutfs key`: create and rotate the file that holds a cluster's shared key."""

import errno
import sys
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.mark import KEYS_MAX
from scoutfs.keys.files import new_key, read_key_file, write_key_file
from scoutfs.keys.ring import KeyRing
from scoutfs.tools.json_output import json_id, json_line
from scoutfs.tools.parser import CommandParser

_DESCRIPTION = """\
Create or change the file for the key_file mount option.  Only nodes that hold a key from this file can join the
cluster, and their connections are encrypted.  Store it outside the volume, and copy it over a secure channel, such as
ssh.

commands:
  new         create FILE with one key
  add         add a new key to FILE
  drop-old    remove the older of the two keys from FILE
  list        only print the key IDs

Each command prints the IDs of the keys in FILE, the newest first.  To rotate the key of a mounted volume, run `add`,
then `drop-old`.  After each step, copy FILE to all hosts, and remount on all hosts.
"""
_EPILOG = """\
exit status: 0 on success, 1 if nothing was changed, 64 for a usage error

examples:
  scoutfs key new /etc/scoutfs/key
  mount -t scoutfs -o key_file=/etc/scoutfs/key,quorum_slot_nr=auto /dev/volume /mnt
  scoutfs key add /etc/scoutfs/key
  mount -o remount,key_file=/etc/scoutfs/key /mnt
"""


def main(argv: Sequence[str]) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    args = _parser().parse(argv)
    keys = () if args.action == "new" else read_key_file(args.file).keys
    if args.action == "add" and len(keys) == KEYS_MAX:
        text = "already has a new key: remount with it on all hosts, then run 'scoutfs key drop-old FILE'"
        raise ScoutfsError(f"{args.file} {text}", errno.EEXIST)
    if args.action == "drop-old" and len(keys) == 1:
        raise ScoutfsError(f"{args.file} has only one key: run 'scoutfs key add FILE' first", errno.ENOENT)
    if args.action != "list":
        keys = keys[:-1] if args.action == "drop-old" else (new_key(), *keys)
        write_key_file(args.file, KeyRing(keys), replace=args.action != "new")
    for key in keys:
        sys.stdout.write(json_line({"id": json_id(key.id)}) if args.json else f"{json_id(key.id)}\n")
    return 0


def _parser() -> CommandParser:
    parser = CommandParser(prog="scoutfs key", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("--json", action="store_true", help="print one JSON object for each key")
    parser.add_argument("action", choices=("new", "add", "drop-old", "list"), help="what to do")
    parser.add_argument("file", metavar="FILE", help="key file")
    return parser
