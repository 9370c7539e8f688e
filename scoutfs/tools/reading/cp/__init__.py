"""`scoutfs cp`: copy files and trees out of a volume, with all attributes that the destination supports."""

import argparse
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TextIO

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import NotFound
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.rebuild import LOST_FOUND, LOST_FOUND_INO
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.tools.json_output import json_line
from scoutfs.tools.progress import shown_progress
from scoutfs.tools.reading.arguments import Parser, add_metadata_device, open_location, operand, operands_on_mount
from scoutfs.tools.reading.cp.copier import Copier, DestinationError, Settings
from scoutfs.tools.reading.cp.report import CopyReport
from scoutfs.tools.reading.mounts import on_mount
from scoutfs.tools.reading.problems import Problems

_DESCRIPTION = """\
Copy files, or whole trees with -r, to any filesystem of this host.  The copies keep holes, owners, modes, times in
nanoseconds, extended attributes, access control lists and hard links; symbolic links, devices, fifos and sockets are
copied as such.  Of the built-in archiver's state, only the rules of `pin` and `skip` are copied.  On a mounted
ScoutFS volume, the copies also keep their projects, and limited trees keep their limits.

Each SOURCE is copied into the directory TARGET under its own name.  If SOURCE is the root of the volume, its contents
are copied into TARGET.  TARGET is created if it does not exist.  A single file is copied to TARGET itself unless that
is a directory.

Only a full or read-only target stops the copy.  A file with offline or damaged contents is skipped.  All errors are
listed in the --errors file, with the values of attributes that could not be set, and summarized at the end.

If the volume is damaged, everything readable is copied.  Files whose names are lost are placed in `lost+found`, under
their inode numbers.  The list also includes all files and directories that may be older than the last commit or
incomplete, and the files whose contents the data device may have lost.

Run the same command again to continue an interrupted copy or to retry failed files.  A file gets its final name only
when it is complete.  Files that exist with the right size, time, owner and privileges are not copied again; only their
other attributes are updated.
"""
_EXAMPLES = """\
  scoutfs cp -r /dev/scoutfs / /rescue
  scoutfs cp -r --errors lost.json -m meta.img data.img /archive /rescue
  scoutfs cp -m meta.img data.img etc/motd motd
  scoutfs cp -r /mnt/scoutfs/a /mnt/scoutfs/b /backup"""
_STATUS = "0 if everything was copied, 1 if not, 64 for a usage error, 130 if interrupted"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    args = _parse(argv)
    files, args.paths = open_location(args, Problems("cp").damaged)
    with files, _error_list(args.errors) as stream:
        report = CopyReport(stream)
        status = _copy_all(files, args.paths, args, report)
    if args.json:
        print(json_line(report.to_dict()), end="")
    else:
        report.print_error_summary(args.errors)
    return status


def _copy_all(files: Filesystem, sources: Sequence[bytes], args: argparse.Namespace, report: CopyReport) -> int:
    with shown_progress(lambda: _expected(files, sources)) as progress:
        copier = Copier(files, Settings.of(args), report, progress)
        try:
            for source in sources:
                _copy(files, source, args, copier, report)
                if args.recursive and not source.strip(b"/."):
                    _copy_lost_found(files, args.target, copier)
        except DestinationError as error:
            report.fatal(str(error))
            return 1
        except KeyboardInterrupt:
            report.fatal("interrupted")
            return 130
        finally:
            for hole in files.damage.holes if files.damage else ():
                report.damaged(hole)
            for text in files.volume.log_losses:
                report.lost_log(text)
    return 1 if report.count else 0


def _expected(files: Filesystem, sources: Sequence[bytes]) -> int | None:
    """Return the total for the progress bar: the volume's inode count if all of it is being copied, otherwise None."""
    if any(source.strip(b"/.") for source in sources):
        return None
    try:
        return files.statfs().inode_count
    except ScoutfsError:
        return None


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = Parser("scoutfs cp", description=_DESCRIPTION, examples=_EXAMPLES, status=_STATUS)
    parser.add_argument("-r", "-R", "--recursive", action="store_true", help="copy directories with their contents")
    parser.add_argument("-a", "--archive", dest="recursive", action="store_true", help="like -r, as in cp(1)")
    parser.add_argument("-p", "--preserve", action="store_true", help="accepted: attributes are always copied")
    parser.add_argument(
        "-T", "--no-target-directory", action="store_true", help="copy SOURCE to TARGET itself, not into it"
    )
    parser.add_argument("--errors", metavar="FILE", help="list all errors in FILE, one JSON object per line")
    parser.add_argument("--no-owner", action="store_true", help="do not set owners and groups")
    parser.add_argument(
        "--partial", action="store_true", help="copy the readable parts of damaged and offline files, as NAME.partial"
    )
    parser.add_argument("--fsync", action="store_true", help="sync each file before it gets its final name")
    parser.add_argument("--json", action="store_true", help="print the summary as one JSON object on standard output")
    # Only an operand, unlike in the other commands: -p has the meaning that it has in cp(1).
    add_metadata_device(parser)
    parser.add_argument("device", metavar="DEVICE", help="device or image file of the volume")
    parser.add_argument(
        "paths", metavar="SOURCE", nargs="*", default=[], type=operand, help="path from the root of the volume"
    )
    parser.add_argument("target", metavar="TARGET", type=operand, help="target path on this host")
    args = parser.parse(argv)
    if not args.paths and operands_on_mount(args) is None:
        if on_mount(os.fsdecode(args.target)) is not None:
            parser.error("this command copies out of a volume: use cp(1) to copy to a mount")
        parser.error("a SOURCE, which is a path from the root of the volume, or the TARGET is missing")
    if args.no_target_directory and len(args.paths) > 1:
        parser.error("-T takes only one SOURCE")
    return args


@contextmanager
def _error_list(path: str | None) -> Iterator[TextIO | None]:
    """Open the file that lists the errors; raises ScoutfsError if it cannot be written."""
    if path is None:
        yield None
        return
    try:
        with open(path, "w", encoding="ascii") as stream:
            yield stream
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}", error.errno or 0) from error


def _copy(files: Filesystem, source: bytes, args: argparse.Namespace, copier: Copier, report: CopyReport) -> None:
    try:
        inode = files.resolve(source, follow=not args.recursive)
    except ScoutfsError as error:
        report.add(source, "read", error)
        return
    if inode.is_directory and not args.recursive:
        report.add(source, "read", "this is a directory: use -r")
        return
    directory, name = _target(source, inode, args)
    copier.copy(inode, source, directory, name)


def _copy_lost_found(files: Filesystem, target: bytes, copier: Copier) -> None:
    """Copy the virtual lost+found directory of a damaged volume, unless it has already been copied.

    The tree walk misses this directory if the damage is discovered only after the root was listed.
    """
    if copier.found_lost or files.damage is None or not files.damage.holes:
        return
    try:
        inode = files.inode(LOST_FOUND_INO)
    except NotFound, DamagedBlock:
        return
    copier.copy(inode, b"/" + LOST_FOUND, target, LOST_FOUND)


def _target(source: bytes, inode: Inode, args: argparse.Namespace) -> tuple[bytes, bytes]:
    """Return (destination directory, name of the copy).  An empty name means the directory itself is the copy."""
    target: bytes = args.target
    name = source.rstrip(b"/").rpartition(b"/")[2]
    if name in (b"", b".", b".."):
        return target, b""
    single = len(args.paths) == 1 and not inode.is_directory and not target.endswith(b"/") and not os.path.isdir(target)
    if args.no_target_directory or single:
        if inode.is_directory:
            return target, b""
        return os.path.dirname(target) or b".", os.path.basename(target)
    return target, name
