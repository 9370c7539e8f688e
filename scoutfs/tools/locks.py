"""`scoutfs locks`: list the holders and waiters of a volume's file locks, and the files for which hosts contend."""

import argparse
import errno
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from scoutfs.archive.files import lock_files
from scoutfs.errors import ScoutfsError
from scoutfs.host.isolated import Isolated
from scoutfs.host.paths import file_type
from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.contention import TIMEOUT, contended_locks, contention_lines, is_of_archiver
from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import Omitted
from scoutfs.tools.quorum.control import control_above, reading
from scoutfs.tools.reading.arguments import Parser, add_json

_DESCRIPTION = """\
List the locks of flock(2) and fcntl(2) that programs hold or wait for on all nodes of a volume, with host and PID.
Then name the files whose cluster locks keep moving between this host and others, which slows their programs down.
The locks that the archiver holds on its own files are left out, unless --all is given.
Only root and the owner of the mount may do that.  `scoutfs ino-path -p DIR INO` prints the paths of an inode.
"""
_WHERE = """\
DIR is any directory on a user-space mount.  The kernel module keeps file locks local to each host.
"""
_EXAMPLES = """\
  scoutfs locks /mnt/scoutfs
  scoutfs locks --json /mnt/scoutfs | jq '.locks[] | select(.state == "waiting")'"""
_COLUMNS = ("ino", "state", "kind", "mode", "start", "end", "host", "pid", "uid", "rid")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    status = "0 on success, 1 if the list cannot be read or is incomplete, 64 for a usage error"
    parser = Parser("scoutfs locks", description=_DESCRIPTION, examples=_EXAMPLES, status=status, where=_WHERE)
    parser.add_argument("-a", "--all", action="store_true", help="also list the locks of the archiver")
    add_json(parser)
    parser.add_mount("directory", "DIR", "any directory on the mount", omitted=Omitted.CURRENT)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    directory = control_above(Path(args.directory))
    with reading(directory) as control:
        try:
            found = json.loads((control / "locks").read_bytes()) if file_type(control / "locks") else None
        except PermissionError as error:
            text = "the list of locks is private: run the command as root, or as the owner of the mount"
            raise ScoutfsError(f"{args.directory}: {text}", errno.EACCES) from error
        contended = contended_locks(control, directory.parent)
        fsid = (control / "fsid").read_text().strip()
    contended = [lock for lock in contended if args.all or not is_of_archiver(lock, directory.parent)]
    report = "" if args.json else "".join(f"{line}\n" for line in contention_lines(contended))
    if found is None:
        print(report, end="")
        raise ScoutfsError(f"{args.directory}: the file locks of this mount are local: run lslocks", errno.ENOLCK)
    if not args.all and found["locks"]:
        hidden = _files_of_archiver(directory.parent, fsid)
        found["locks"] = [lock for lock in found["locks"] if lock["ino"] not in hidden]
    found["locks"].sort(key=lambda lock: (lock["ino"], lock["state"], lock["start"]))
    if args.json:
        print(json_line(found | {"contended": contended}), end="")
    elif found["locks"]:
        rows = [[name.upper() for name in _COLUMNS]]
        rows += [["-" if lock[name] is None else str(lock[name]) for name in _COLUMNS] for lock in found["locks"]]
        widths = [max(map(len, column)) for column in zip(*rows)]
        for row in rows:
            print("  ".join(map(str.ljust, row, widths)).rstrip())
    print(report, end="")
    for mount in found["missing"]:
        silent = f"node {mount['rid']} at {mount['host']}" if mount["host"] else "no server with file locks"
        text = "is not responding, so its locks are missing" if mount["host"] else "answers"
        print(f"scoutfs locks: {silent} {text}: run scoutfs status", file=sys.stderr)
    return int(bool(found["missing"]))


def _files_of_archiver(root: Path, fsid: str) -> set[int]:
    """Return the inode numbers of the archiver's lock files; none if they cannot be read, so that no lock is hidden."""

    def find() -> set[int]:
        with MountedVolume(root) as volume:
            return set(lock_files.find(volume, root, fsid).values())

    try:
        return Isolated(str(root), find).result(time.monotonic() + TIMEOUT)
    except ScoutfsError:
        return set()
