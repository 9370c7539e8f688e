"""`scoutfs stage`: restore released contents of a file from an archive (spec 06 §6.1, §7)."""

from __future__ import annotations

import argparse
import errno
import os
import stat
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.ioctl.framing import PAYLOAD_MAX
from scoutfs.ioctl.mounts import Mount
from scoutfs.tools.mounted.arguments import add_range, add_version, mount_parser

_DESCRIPTION = """\
Write released contents back into a file.  ARCHIVE is always read from its start, regardless of the offset in FILE.
Operations that are blocked on the data continue immediately.  The data version and all times do not change.
"""
_EXAMPLES = """\
  scoutfs stage -V 3 copy-in-the-archive /mnt/scoutfs/file"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs stage", description=_DESCRIPTION, examples=_EXAMPLES)
    add_version(parser)
    add_range(parser, length="the whole of ARCHIVE")
    parser.add_argument("archive", metavar="ARCHIVE", help="file with the contents")
    parser.add_argument("file", metavar="FILE", help="a file on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    try:
        with open(args.archive, "rb") as archive:
            length, status = args.length, os.fstat(archive.fileno())
            if length is None and stat.S_ISREG(status.st_mode):
                length = status.st_size
            with Mount(args.file) as volume:
                at = 0
                # The length of a pipe or a tape is unknown: read to its end.
                while length is None or at < length:
                    wanted = PAYLOAD_MAX if length is None else min(PAYLOAD_MAX, length - at)
                    data = archive.read(wanted)
                    if length is not None and len(data) < wanted:
                        raise ScoutfsError(f"{args.archive}: it has only {at + len(data)} of {length} bytes", errno.EIO)
                    if not data:
                        break
                    volume.ask("stage", data, offset=args.offset + at, data_version=args.data_version)
                    at += len(data)
    except OSError as error:
        raise ScoutfsError(f"{args.archive}: {error.strerror}", error.errno or errno.EIO) from error
    return 0
