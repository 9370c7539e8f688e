"""`scoutfs stage`: write the released contents of files back from an archive (spec 06 §6.1, §7)."""

import argparse
import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, BinaryIO

from scoutfs.errors import ScoutfsError
from scoutfs.host.quoting import shown
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import add_range, add_version, mount_parser
from scoutfs.tools.mounted.many_files import STATUS, ListedFile, add_any_version, add_list, for_each_file, is_single
from scoutfs.tools.progress import Advance
from scoutfs.tools.reading.arguments import Parser

PIECE_SIZE = 1 << 20
"""Number of bytes staged per request."""

_USAGE = """\
%(prog)s -V VERSION [-o SIZE] [-l SIZE] ARCHIVE FILE
       %(prog)s [--any-version] [--archive-dir DIR] [-0] [--json] --files-from LIST
       %(prog)s --any-version --archive-dir DIR [--json] FILE..."""
_DESCRIPTION = """\
Write released contents back into files.  ARCHIVE is always read from its start, regardless of the offset in FILE.
Operations that are blocked on the data continue immediately.  The data version and all times do not change.
Nothing checks that ARCHIVE is the right copy, and with -V it overwrites online data too.  For files released by the
built-in archiver, use 'scoutfs archive recall FILE'.

LIST has a line VERSION<tab>ARCHIVE<tab>FILE for each file; with --archive-dir, VERSION<tab>FILE as data-versions prints
it.  Without -V, each ARCHIVE must be a regular file of the size of its FILE, and a FILE without offline contents is
left as it is.  A file that fails does not stop the others.
"""
_EXAMPLES = """\
  scoutfs stage -V 3 copy-in-the-archive /mnt/scoutfs/file
  scoutfs stage --archive-dir /tape --files-from list"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs stage", description=_DESCRIPTION, examples=_EXAMPLES, status=STATUS, usage=_USAGE)
    add_version(parser, required=False)
    add_range(parser, length="the whole of ARCHIVE")
    add_list(parser)
    add_any_version(parser)
    parser.add_argument("--archive-dir", metavar="DIR", help="the ARCHIVE of each FILE is DIR/FILE")
    text = "a file on a mount; with -V, after the ARCHIVE with its contents"
    parser.add_argument("operands", metavar="FILE", nargs="*", default=[], help=text)
    return parser.run(argv, partial(_run, parser))


def _run(parser: Parser, args: argparse.Namespace) -> int:
    if not is_single(parser, args, ["ARCHIVE", "FILE"]):
        if args.operands and not args.archive_dir:
            parser.error("without -V, operands need --any-version and --archive-dir")
        names = []
        if not args.any_version:
            names.append("VERSION")
        if not args.archive_dir:
            names.append("ARCHIVE")
        names.append("FILE")
        return for_each_file(parser, args, names, partial(_stage_whole, args.archive_dir))
    path, file = args.operands
    with errors_of(path), open(path, "rb") as archive, MountedPath(file) as mount:
        length = args.length
        status = os.fstat(archive.fileno())
        if length is None and stat.S_ISREG(status.st_mode):
            length = status.st_size
        _copy(archive, mount, args.offset, length, args.data_version, lambda count, size: None)
    return 0


def _stage_whole(directory: str | None, entry: ListedFile, mount: MountedPath, advance: Advance) -> dict[str, Any]:
    found = mount.attributes()
    size = found["size"]
    version = found["data_version"] if entry.version is None else entry.version
    # Staging would overwrite online data, for example that of an archive copy that was named instead of the file.
    if not found["offline_blocks"]:
        return {"data_version": found["data_version"], "size": size, "staged": False}
    path = copy_in(directory, entry.file) if directory else entry.archive
    with errors_of(path), open_copy(path, mount, size) as archive:
        for start, end in _data_ranges(mount.descriptor(), size):
            archive.seek(start)
            _copy(archive, mount, start, end - start, version, advance)
    return {"data_version": version, "size": size, "staged": True}


def copy_in(directory: str, file: str) -> str:
    """Return the path of a file's copy in an archive directory.  Raises ScoutfsError if it contains a symbolic link."""
    path = f"{directory.rstrip('/')}/{file.lstrip('/')}"
    with errors_of(path):
        # The file's owner could have smuggled a link to a secret file into the archive.
        if os.path.realpath(path) != os.path.normpath(f"{os.path.realpath(directory)}/{file}"):
            raise OSError(errno.ELOOP, "the path in the archive has a symbolic link")
    return path


def open_copy(path: str, mount: MountedPath, size: int) -> BinaryIO:
    """Open an archive copy, after checking that it is a separate regular file of `size` bytes.  Raises OSError."""
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode):
        raise OSError(errno.EINVAL, "the archive is not a regular file")
    if os.path.samestat(status, mount.status):
        raise OSError(errno.EINVAL, "the archive is the file itself")
    if status.st_size != size:
        raise OSError(errno.EINVAL, f"the archive has {status.st_size} bytes, but the file has {size}")
    return open(path, "rb")


def _data_ranges(fd: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) for each range of a file that is not a hole, including offline ranges.  Raises OSError."""
    end = 0
    while end < size:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, end


def _copy(
    archive: BinaryIO, mount: MountedPath, offset: int, length: int | None, version: int, advance: Advance
) -> None:
    """Stage `length` bytes from `archive` at `offset`; if `length` is None, stage until EOF, as for a pipe or tape.

    Raises OSError for errors of the archive, and ScoutfsError for errors of the mount.
    """
    at = 0
    while length is None or at < length:
        wanted = PIECE_SIZE if length is None else min(PIECE_SIZE, length - at)
        data = archive.read(wanted)
        if length is not None and len(data) < wanted:
            raise OSError(errno.EIO, f"it has only {at + len(data)} of {length} bytes")
        if not data:
            break
        mount.stage(offset + at, data, version)
        at += len(data)
        advance(0, len(data))


@contextmanager
def errors_of(path: str) -> Iterator[None]:
    """Convert OSError to a ScoutfsError whose message names `path`."""
    try:
        yield
    except OSError as error:
        raise ScoutfsError(f"{shown(os.fsencode(path))}: {error.strerror}", error.errno or errno.EIO) from error
