"""`scoutfs sync`: commit a node's changes, even on mounts that sync(2) and syncfs(2) do not reach (spec 06 §11.1)."""

import argparse
from collections.abc import Sequence

from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import add_mount, mount_parser

_DESCRIPTION = """\
Write all changes of a mount to stable storage, and return when that is done.  sync(1) does this only for mounts of
the type fuseblk.scoutfs.  If a fence has discarded changes, the first call of each script or shell fails.
"""
_EXAMPLES = """\
  scoutfs sync /mnt/scoutfs"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs sync", description=_DESCRIPTION, examples=_EXAMPLES)
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.path) as volume:
        volume.sync()
    return 0
