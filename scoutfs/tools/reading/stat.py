"""`scoutfs stat`: print all fields of an inode, from a mount or directly from the devices."""

import argparse
import errno
import os
import stat
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import NotFound
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode, decode_inode
from scoutfs.files.items import NUMBER_MAX
from scoutfs.format import ioctl as abi
from scoutfs.host.quoting import quoting
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.json_output import json_line, json_name, json_path
from scoutfs.tools.reading import describe
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, mount_to_ask, open_location
from scoutfs.tools.reading.mounts import Operand
from scoutfs.tools.reading.problems import Problems

_DESCRIPTION = """\
Print all fields of the inodes of files, one field per line: first the fields of stat(2), then meta_seq to crtime as
Versity's scoutfs stat prints them, then the others.  Symbolic links are not followed.
"""
_EXAMPLES = """\
  scoutfs stat /dev/scoutfs /archive/file
  scoutfs stat -m meta.img data.img archive/file
  scoutfs stat -s offline_blocks -m meta.img data.img archive/file
  scoutfs stat --json image / | jq .nlink"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    parser = Parser("scoutfs stat", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-L", "--dereference", action="store_true", help="follow symbolic links")
    parser.add_argument("-s", "--single-field", metavar="FIELD", help="print only the value of this field")
    parser.add_argument("-i", "--inode", action="store_true", help="each PATH is an inode number")
    add_json(parser)
    add_device(parser, paths="*")
    args = parser.parse(argv)
    problems = Problems("stat")
    numbers: list[bytes] = []
    if args.inode:
        numbers, args.paths = args.paths, []
    volume: AbstractContextManager[object]
    read_fields: Callable[[bytes], dict[str, Any]]
    if (mounted := mount_to_ask(args)) is not None:
        named = {operand.given: operand for operand in mounted.operands}
        volume, paths = nullcontext(), numbers or list(named)
        read_fields = partial(_mounted_fields, args, named)
    else:
        files, paths = open_location(args, problems.damaged)
        volume, paths, named = files, numbers or paths, {}

        def read_fields(path: bytes) -> dict[str, Any]:
            return _fields(files, _inode(files, path, args), args)

    with volume:
        for path, found in problems.each(paths, read_fields):
            if args.single_field is not None and args.single_field not in found:
                parser.error(f"unknown field '{args.single_field}', choose one of {', '.join(found)}")
            _print(path, named[path].path if path in named else path, found, args, len(paths) > 1)
    return problems.status


def _mounted_fields(args: argparse.Namespace, named: Mapping[bytes, Operand], word: bytes) -> dict[str, Any]:
    """Return the inode fields of a file or inode number, as the mounted node reports them.

    Unlike a read from the devices, this includes uncommitted changes.
    """
    if args.inode:
        path = args.device
        ino = _number(word)
    else:
        path = os.fsdecode(named[word].local)
        try:
            status = os.stat(path, follow_symlinks=args.dereference)
        except OSError as error:
            raise ScoutfsError(error.strerror or str(error), error.errno or errno.EIO) from error
        ino = status.st_ino
        if stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
            path = os.path.dirname(os.path.realpath(path) if args.dereference else path)
    with MountedPath(path) as mount:
        size, _, item = mount.call(abi.GET_INODE, ino=ino)
    return _shown(decode_inode(ino, item[:size], fmt_vers=2), args)


def _inode(files: Filesystem, path: bytes, args: argparse.Namespace) -> Inode:
    if not args.inode:
        return files.resolve(path, follow=args.dereference)
    return files.inode(_number(path))


def _number(path: bytes) -> int:
    try:
        ino = int(path)
    except ValueError as error:
        raise ScoutfsError("this is not an inode number") from error
    if not 0 <= ino <= NUMBER_MAX:
        raise NotFound(f"inode {ino} does not exist")
    return ino


def _shown(inode: Inode, args: argparse.Namespace) -> dict[str, Any]:
    return describe.json_fields(inode) if args.json else describe.fields(inode)


def _fields(files: Filesystem, inode: Inode, args: argparse.Namespace) -> dict[str, Any]:
    found = _shown(inode, args)
    if inode.is_regular:
        found["extents"] = sum(1 for _ in files.extents(inode.ino))
    found["xattrs"] = len(files.xattr_names(inode.ino))
    if args.json and inode.is_symlink:
        found |= json_name("target", files.readlink(inode.ino))
    return found


def _print(path: bytes, place: bytes, found: dict[str, Any], args: argparse.Namespace, several: bool) -> None:
    if args.single_field is not None:
        found = {args.single_field: found[args.single_field]}
    if args.json:
        print(json_line(({} if args.inode else json_path(place)) | found), end="")
        return
    if args.single_field is not None:
        print(found[args.single_field])
        return
    out = sys.stdout.buffer
    sys.stdout.flush()
    if several:
        out.write(b"== " + quoting()(path) + b"\n")
    out.write("".join(f"{name:17} {value}\n" for name, value in found.items()).encode())
