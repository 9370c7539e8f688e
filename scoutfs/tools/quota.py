"""`scoutfs quota`: set limits for users, groups, projects and directory trees, and report their usage."""

import argparse
import errno
import grp
import os
import pwd
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from scoutfs.api import INODE_BYTES, MountedVolume, QuotaOp, QuotaSource
from scoutfs.archive.files import quotas
from scoutfs.archive.files.scanner import Ancestry
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import projects
from scoutfs.archive.jobs.status import read_status
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.amounts import parse_count, parse_number, parse_size
from scoutfs.host.sizes import size_text
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.tools.archive.mounts import Actions, as_root, mount_point, opened, split_at_mount
from scoutfs.tools.json_output import json_line
from scoutfs.tools.progress import shown_progress
from scoutfs.tools.quorum.report import Table, plain_lines
from scoutfs.tools.reading.arguments import add_json
from scoutfs.tools.wrong_paths import refuse_device

_DESCRIPTION = """\
Limit the space and the inodes of users, groups, projects and directory trees.  Each node counts what it writes itself
at once.  The scoutfs-archive service adds up the usage of all nodes, with or without an archive, up to 20 seconds late.
Offline data is included.  A limit in bytes applies to the data and, separately, to the metadata.
"""
_SET = """\
With --directory, the tree becomes a project, and df shows its limit.  The directory is created if it is missing.
Its contents join the project; if that is interrupted, run the command again.
"""
_EXAMPLES = "/mnt --user ann 1T --inodes 1000000\n  scoutfs quota set --directory /mnt/projects/apollo 100G"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    actions = Actions("scoutfs quota", _DESCRIPTION)
    parser = actions.add("set", "set limits; 0 removes one", _EXAMPLES, _set, _SET, has_mount=False)
    # Only an operand, unlike in the other commands: -p is the project.
    parser.add_argument(
        "mount", metavar="DIR", nargs="?", help="mount point of the volume; not needed with --directory"
    )
    owner = parser.add_mutually_exclusive_group(required=True)
    for kind in quotas.KINDS:
        owner.add_argument(f"-{kind[0]}", f"--{kind}", metavar="ID", help=f"limit this {kind}")
    owner.add_argument("-d", "--directory", metavar="TREE", help="limit this directory and everything below it")
    parser.add_argument("size", metavar="SIZE", nargs="?", help="limit in bytes, or with a unit, as in 1.5T")
    parser.add_argument(
        "-i",
        "--inodes",
        metavar="N",
        type=parse_count,
        help="limit for the number of files and directories, such as 500K",
    )
    add_json(actions.add("report", "print usage and limits", "/mnt", _report))
    return actions.run(argv)


def _set(args: argparse.Namespace) -> int:
    mount = args.mount
    size = args.size
    if args.directory is not None and size is None and mount is not None and mount[:1].isdecimal():
        # With --directory the mount is optional, so a lone operand that starts with a digit is the size.
        size = mount
        mount = None
    if mount is not None:
        refuse_device(mount)
    given = {QuotaOp.DATA: None if size is None else parse_size(size), QuotaOp.INODE: args.inodes}
    limits = {op: limit for op, limit in given.items() if limit is not None}
    if not limits:
        raise UsageError("give a SIZE, --inodes, or both")
    if args.directory is not None:
        root = _set_directory(args.directory, mount, limits)
    elif mount is None:
        raise UsageError("give the mount point of the volume")
    else:
        kind = next(kind for kind in quotas.KINDS if getattr(args, kind) is not None)
        id = _id_of(kind, getattr(args, kind))
        with opened(mount, needs_archive=False) as volume:
            _set_limits(volume, quotas.KINDS[kind], id, limits)
        root = volume.name
    status = read_status(root)
    if status and not status.worker:
        print("No host is tracking usage, so each node counts only what it has written since it was mounted.")
        print(f"Limits need the archive service.  Unless it takes over within seconds: {status.idle_reason}")
    return 0


def _set_limits(volume: ArchivedVolume, kind: QuotaSource, id: int, limits: Mapping[QuotaOp, int]) -> None:
    for op, limit in limits.items():
        quotas.set_limit(volume, kind, id, op, limit)
    volume.sync()


def _set_directory(path: str, mount: str | None, limits: Mapping[QuotaOp, int]) -> str:
    """Set the limits of a directory tree; return the mount point of its volume."""
    root, names = split_at_mount(path)
    if mount is not None and mount_point(mount) != root:
        raise UsageError(f"{path} is not on the volume at {mount}")
    if not names:
        raise UsageError(f"{path} is the root of the volume: give a directory below it")
    has_limit = any(limits.values())
    with opened(root, needs_archive=False) as volume:
        try:
            ino, parent = projects.find_directory(volume.root, names, create=has_limit)
        except FileNotFoundError as error:
            text = "its parent does not exist: create the parent with mkdir -p" if has_limit else "no such directory"
            raise ScoutfsError(f"{path}: {text}", errno.ENOENT) from error
        except NotADirectoryError as error:
            raise ScoutfsError(f"{path}: not a directory, or reached by a symbolic link", errno.ENOTDIR) from error
        directory = projects.described(volume, ino)
        project = quotas.tree_project(directory.xattrs)
        is_mixed = projects.MIXED in directory.xattrs
        if not project and not has_limit:
            print(f"{path} has no limit of its own.")
            return root
        if not project and ino % LOCK_GROUP:
            print(f"{path} may share a cluster lock with other directories.  One that this command creates does not.")
        project = project or projects.new_project()
        if project not in projects.limited_projects(volume):
            is_mixed = is_mixed or directory.inode.proj == project
            volume.set_hidden(ino, projects.top_xattrs(project) | {projects.MIXED: b""})
        # Set the limit first, because the walk relies on it.
        _set_limits(volume, QuotaSource.PROJ, project, limits)
        if project in projects.limited_projects(volume):
            _assign(volume, path, ino, project, None, is_mixed=is_mixed)
            volume.set_hidden(ino, {projects.MIXED: None})
        else:
            # Keep MIXED set: without a limit, nothing keeps other projects' inodes out of what remains of this one.
            volume.set_hidden(ino, {projects.MIXED: b""})
            _assign(volume, path, ino, projects.described(volume, parent).inode.proj, project, is_mixed=is_mixed)
            volume.set_hidden(ino, dict.fromkeys(projects.top_xattrs(project)))
        volume.sync()
    return root


def _assign(volume: ArchivedVolume, path: str, ino: int, project: int, replaced: int | None, *, is_mixed: bool) -> None:
    with shown_progress(lambda: None) as advance:
        walk = projects.Walk(volume, project, replaced, lambda: advance(1, 0))
        walk.run(ino)
        is_complete = not is_mixed or walk.settle()
    texts = {
        "changed": f"given to project {project}" if project else "taken out of the project",
        "other": "left in other projects",
        "retained": "retained, and so left as they are",
    }
    for name, text in texts.items():
        if walk.counts[name]:
            print(f"{path}: inodes {text}: {walk.counts[name]}")
    if not is_complete:
        advice = "stop the programs that write there, and run this command again"
        raise ScoutfsError(f"{path} keeps changing, so a part of it may have been left out: {advice}", errno.EBUSY)


def _report(args: argparse.Namespace) -> int:
    as_root()
    root = mount_point(args.mount)
    with MountedVolume(root) as volume:
        usages = quotas.report(volume)
        paths = _directories(volume, root) if usages else {}
    found = {usage: paths.get(usage.id) if usage.kind == "project" else None for usage in usages}
    if args.json:
        print("".join(json_line(usage._asdict() | {"directory": path}) for usage, path in found.items()), end="")
    elif found:
        heads = "kind", "id", ">data", ">metadata", ">limit", ">inodes", ">limit", "", "directory" * any(found.values())
        rows = ((*_row(usage), _printable(path or "")) for usage, path in found.items())
        print(*plain_lines(Table("", heads, tuple(rows))), sep="\n")
    else:
        print("Usage is not tracked until a limit is set: see scoutfs quota set --help")
    status = read_status(root) if found else None
    if status and (not status.worker or status.count_age is None):
        text = "the first scan has not finished" if status.worker else status.idle_reason
        print(f"scoutfs: quota: the numbers are out of date, because {text}", file=sys.stderr)
        return 1
    return 0


def _directories(volume: MountedVolume, root: str) -> dict[int, str]:
    """Return {project ID: path} for the top directories of the trees."""
    path = Ancestry(volume).path
    return {project: os.path.join(root, os.fsdecode(path(top))) for project, top in projects.tops(volume).items()}


def _printable(path: str) -> str:
    return path if path.isprintable() else ascii(path)


def _row(usage: quotas.QuotaUsage) -> tuple[str, ...]:
    name = str(usage.id)
    with suppress(KeyError):
        if usage.kind == "user":
            name = pwd.getpwuid(usage.id).pw_name
        elif usage.kind != "project":
            name = grp.getgrgid(usage.id).gr_name
    sizes = usage.bytes, usage.metadata_bytes
    has_no_room = usage.bytes >= usage.bytes_limit or usage.metadata_bytes + INODE_BYTES > usage.bytes_limit
    is_over = (usage.bytes_limit > 0 and has_no_room) or 0 < usage.inodes_limit <= usage.inodes
    space = *map(size_text, sizes), size_text(usage.bytes_limit) if usage.bytes_limit else "-"
    return usage.kind, name, *space, str(usage.inodes), str(usage.inodes_limit or "-"), "reached" * is_over


def _id_of(kind: str, text: str) -> int:
    if text.isdecimal():
        return parse_number(text, least=1) if kind == "project" else parse_number(text, most=2**32 - 1)
    with suppress(KeyError):
        if kind != "project":
            return pwd.getpwnam(text).pw_uid if kind == "user" else grp.getgrnam(text).gr_gid
    raise UsageError(f"there is no {kind} '{text}': give its number")
