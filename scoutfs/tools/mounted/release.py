"""`scoutfs release`: free the data blocks of archived files (spec 06 §6.1, §7)."""

import argparse
import errno
import os
from collections.abc import Sequence
from functools import partial
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import add_range, add_version, mount_parser
from scoutfs.tools.mounted.many_files import STATUS, ListedFile, add_any_version, add_list, for_each_file, is_single
from scoutfs.tools.mounted.stage import PIECE_SIZE, copy_in, errors_of, open_copy
from scoutfs.tools.progress import Advance
from scoutfs.tools.reading.arguments import Parser

_USAGE = """\
%(prog)s -V VERSION [-o SIZE] [-l SIZE] FILE
       %(prog)s [--any-version] [--archive-dir DIR] [-0] [--json] --files-from LIST
       %(prog)s --any-version [--json] FILE..."""
_DESCRIPTION = """\
Free the data blocks of files that you have copied elsewhere.  Data without a copy is lost.  On a volume with the
built-in archiver, the command is refused: use 'scoutfs archive release FILE'.

A file keeps its size and times; a read blocks until the data is staged.  A file whose contents changed since VERSION is
refused.

LIST has a line VERSION<tab>FILE for each file, as data-versions prints it.  A file that fails does not stop the others.
With --archive-dir, a file that differs from its copy is refused too.  With --any-version alone, contents that the
archive does not have are lost.
"""
_EXAMPLES = """\
  version=$(scoutfs get-attr-x -v FILE) && cp FILE /tape && sync && scoutfs release -V $version FILE
  scoutfs data-versions films/* >list && cp --parents films/* /tape && sync
  scoutfs release --archive-dir /tape --files-from list"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs release", description=_DESCRIPTION, examples=_EXAMPLES, status=STATUS, usage=_USAGE)
    add_version(parser, required=False)
    add_range(parser, length="the whole file")
    add_list(parser)
    add_any_version(parser)
    parser.add_argument("--archive-dir", metavar="DIR", help="compare each FILE with DIR/FILE first")
    parser.add_argument("operands", metavar="FILE", nargs="*", default=[], help="a file on a mount")
    return parser.run(argv, partial(_run, parser))


def _run(parser: Parser, args: argparse.Namespace) -> int:
    if not is_single(parser, args, ["FILE"]):
        names = ["FILE"] if args.any_version else ["VERSION", "FILE"]
        return for_each_file(parser, args, names, partial(_release_whole, args.archive_dir))
    with MountedPath(args.operands[0]) as mount:
        length = _whole_blocks(mount) if args.length is None else args.length
        mount.release(args.offset, length, args.data_version)
    return 0


def _release_whole(directory: str | None, entry: ListedFile, mount: MountedPath, advance: Advance) -> dict[str, Any]:
    version = mount.attributes()["data_version"] if entry.version is None else entry.version
    if directory:
        _compare(mount, directory, entry.file)
    # Use a nonzero length even for an empty file, because a zero-length request does not check the version.
    mount.release(0, _whole_blocks(mount) or BLOCK_SIZE, version)
    advance(0, mount.status.st_size)
    return {"data_version": version, "size": mount.status.st_size}


def _compare(mount: MountedPath, directory: str, file: str) -> None:
    """Raise ScoutfsError unless a file matches its copy in `directory`.  A file that is entirely offline passes."""
    found = mount.attributes()
    if found["offline_blocks"]:
        if found["online_blocks"]:
            raise ScoutfsError("it is partly offline: stage it, so that it can be compared", errno.EBUSY)
        return
    path = copy_in(directory, file)
    with errors_of(path), open_copy(path, mount, found["size"]) as copy:
        for at in range(0, found["size"], PIECE_SIZE):
            if os.pread(mount.descriptor(), PIECE_SIZE, at) != copy.read(PIECE_SIZE):
                raise OSError(errno.ESTALE, "the copy differs from the file")


def _whole_blocks(mount: MountedPath) -> int:
    """Return the size of the file in bytes, rounded up to a whole number of blocks."""
    return -(-mount.status.st_size // BLOCK_SIZE) * BLOCK_SIZE
