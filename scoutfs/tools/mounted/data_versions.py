"""`scoutfs data-versions`: list files with their data versions, as input for `release` and `stage`."""

import argparse
import errno
import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import mount_parser
from scoutfs.tools.mounted.many_files import STATUS, ListedFile, add_list, for_each_file
from scoutfs.tools.progress import Advance

_DESCRIPTION = """\
Print a line VERSION@INODE<tab>FILE for each file: the list that release and stage take.  Create it before the files are
copied to the archive.  Those commands then refuse each file that has changed or was replaced since.
"""
_EXAMPLES = """\
  scoutfs data-versions *.mov >list
  find films -type f -print0 | scoutfs data-versions -0 --files-from - >list"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs data-versions", description=_DESCRIPTION, examples=_EXAMPLES, status=STATUS)
    add_list(parser)
    parser.add_argument("operands", metavar="FILE", nargs="*", default=[], help="a file on a mount")
    return parser.run(argv, lambda args: for_each_file(parser, args, ["FILE"], partial(_print, args), prints=True))


def _print(args: argparse.Namespace, entry: ListedFile, mount: MountedPath, advance: Advance) -> dict[str, Any]:
    ino = mount.status.st_ino
    version = mount.attributes()["data_version"]
    try:
        # The kernel module reports uncommitted versions.  After a crash, other contents could get the same version.
        os.fsync(mount.descriptor())
    except OSError as error:
        raise ScoutfsError(error.strerror or str(error), error.errno or errno.EIO) from error
    if not args.json:
        between, end = "\0\0" if args.null else "\t\n"
        if between in entry.file or end in entry.file:
            raise ScoutfsError("the name has a tab or a newline: use -0", errno.EINVAL)
        sys.stdout.buffer.write(os.fsencode(f"{version}@{ino}{between}{entry.file}{end}"))
    advance(0, mount.status.st_size)
    return {"ino": ino, "data_version": version}
