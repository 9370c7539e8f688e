"""`scoutfs get-fiemap`: print a file's extent map, in the format of the kernel module's tool (spec 06 §5.9, §7)."""

import argparse
import os
from collections.abc import Generator, Sequence
from contextlib import closing

from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import FiemapFlag, Mapping
from scoutfs.files.errors import FileError, WrongType
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format import ioctl as abi
from scoutfs.host.quoting import shown
from scoutfs.ioctl.client import ROOM, MountedPath
from scoutfs.tools.arguments import run_command
from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, check_logs, mount_to_ask, open_location
from scoutfs.tools.reading.describe import type_name
from scoutfs.tools.reading.problems import reason

_DESCRIPTION = """\
Print the extents of a file, including those past EOF: offset in the file, offset on the data device, length, and
the flags O (offline: not on the volume), U (unwritten: reads as zeros) and L (last).  The unit is a block of 4 KiB.
"""
_EXAMPLES = """\
  scoutfs get-fiemap /dev/scoutfs /archive/file
  scoutfs get-fiemap -b -m meta.img data.img archive/file"""
_FLAGS = (("offline", FiemapFlag.UNKNOWN), ("unwritten", FiemapFlag.UNWRITTEN), ("last", FiemapFlag.LAST))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = Parser("scoutfs get-fiemap", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-b", "--byte", action="store_true", help="print bytes instead of blocks")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("-L", "--logical", action="store_true", help="print only the offset in the file")
    which.add_argument("-P", "--physical", action="store_true", help="print only the offset on the data device")
    # The abbreviation of --physical, which --path would make ambiguous.
    which.add_argument("--p", dest="physical", action="store_true", help=argparse.SUPPRESS)
    add_json(parser)
    add_device(parser, paths="?")
    args = parser.parse(argv)
    args.paths = [args.paths] if args.paths else []
    return run_command("get-fiemap", parser.prog, lambda: _run(args))


def _run(args: argparse.Namespace) -> int:
    unit = 1 if args.byte else BLOCK_SIZE
    count = 0
    with closing(_mappings(args)) as mappings:
        for mapping in mappings:
            print(_json(mapping) if args.json else f"{count}: {_line(mapping, unit, args)}\n", end="")
            count += 1
    if not args.json:
        print(f"extents: {count}")
    return 0


def _mappings(args: argparse.Namespace) -> Generator[Mapping]:
    mounted = mount_to_ask(args)
    if mounted is not None:
        if len(mounted.operands) > 1:
            raise ScoutfsError("more than one file given")
        with MountedPath(os.fsdecode(mounted.operands[0].local)) as file:
            block = 0
            room = ROOM // abi.ExtentEntry.sizeof()
            while found := file.call(abi.GET_EXTENTS, block=block, room=room).entries(abi.ExtentEntry):
                yield from (Mapping(**extent) for extent in found)
                block = (found[-1]["logical"] + found[-1]["length"]) // BLOCK_SIZE
        return
    files, (path,) = open_location(args)
    with files:
        try:
            inode = files.resolve(path)
        except FileError as error:
            raise type(error)(f"{shown(path)}: {reason(error)}") from error
        if not inode.is_regular:
            raise WrongType(f"{shown(path)}: this is a {type_name(inode)}, not a regular file")
        yield from files.fiemap(inode.ino)
    check_logs(files)


def _line(mapping: Mapping, unit: int, args: argparse.Namespace) -> str:
    places = [] if args.physical else [mapping.logical // unit]
    places += [] if args.logical else [mapping.physical // unit]
    flags = "".join(name[0].upper() if mapping.flags & flag else "." for name, flag in _FLAGS)
    return f"offset: {' '.join(map(str, places))} length: {mapping.length // unit} flags: {flags}"


def _json(mapping: Mapping) -> str:
    place = {"offset": mapping.logical, "length": mapping.length, "data_offset": mapping.physical}
    return json_line(place | {"flags": [name for name, flag in _FLAGS if mapping.flags & flag]})
