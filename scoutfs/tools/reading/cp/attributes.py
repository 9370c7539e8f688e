"""Copying of a file's attributes: owner, mode, timestamps and extended attributes."""

import os
import stat
from contextlib import suppress

from scoutfs.archive.catalog.access import CAPABILITIES
from scoutfs.archive.files import marks
from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.quota_ledger import TREE_XATTR
from scoutfs.format import acl
from scoutfs.tools.reading.cp.projects import ProjectCopier
from scoutfs.tools.reading.cp.report import CopyReport

_PRIVILEGES = stat.S_ISUID | stat.S_ISGID
_USED = stat.S_IRUSR | stat.S_IWUSR
"""Permissions that an owner needs to read and set extended attributes."""


def apply(
    files: Filesystem,
    inode: Inode,
    source: bytes,
    target: bytes,
    report: CopyReport,
    projects: ProjectCopier | None,
    *,
    with_owner: bool = True,
) -> None:
    """Copy all of a file's attributes except the timestamps, skipping any that already match.

    inode, source: the source file and its path on the volume
    target: path of a descriptor of the copy in /proc, because users might replace the file at any other path
    report: receives attributes that cannot be set
    projects: None if the target has no projects
    with_owner: False to leave owner and group unchanged
    """
    found = os.stat(target)
    if with_owner and (found.st_uid, found.st_gid) != (inode.uid, inode.gid):
        try:
            os.chown(target, inode.uid, inode.gid)
        except OSError as error:
            report.add(source, "owner", error, value=f"{inode.uid}:{inode.gid}".encode())
    is_unprivileged_owner = found.st_uid == os.geteuid() != 0
    if not inode.is_symlink and is_unprivileged_owner and ~found.st_mode & _USED:
        os.chmod(target, stat.S_IMODE(found.st_mode) | _USED)
    _apply_xattrs(files, inode, source, target, report)
    if not inode.is_symlink:
        # Set the mode after the extended attributes: it may deny the owner the write permission that they require.
        try:
            _chmod(target, inode)
        except OSError as error:
            report.add(source, "mode", error)
    if inode.retention:
        report.add(source, "retention", "not supported by the target")
    if inode.proj:
        try:
            if not (projects and (ino := projects.ino_of(target))):
                raise ScoutfsError("not supported by the target")
            projects.apply(inode, ino)
        except ScoutfsError as error:
            report.add(source, "project", error, value=str(inode.proj).encode())


def lacks_privileges(files: Filesystem, inode: Inode, target: bytes) -> bool:
    """Return True if `apply` would add a set-ID bit or capabilities to `target`, which has its final owner."""
    found = os.stat(target)
    present = found.st_mode if found.st_gid == inode.gid else 0
    if found.st_uid == inode.uid and inode.mode & ~present & _PRIVILEGES:
        return True
    with suppress(ScoutfsError):  # `apply` reports this, and sets no capabilities
        return any(name == CAPABILITIES and _value(target, name) != value for name, value in files.xattrs(inode.ino))
    return False


def apply_times(inode: Inode, source: bytes, target: bytes, report: CopyReport) -> None:
    """Set atime and mtime of the copy at `target`. Call this last: every other change modifies the times."""
    times = (inode.atime, inode.mtime)
    if _times(target) == times:
        return
    try:
        os.utime(target, ns=times)
    except (OSError, OverflowError) as error:
        report.add(source, "times", error)
        return
    if _times(target) != times:
        report.add(source, "times", "the target cannot store these times")


def _times(target: bytes) -> tuple[int, int]:
    found = os.stat(target)
    return found.st_atime_ns, found.st_mtime_ns


def _chmod(target: bytes, inode: Inode) -> None:
    found = os.stat(target)
    mode = stat.S_IMODE(inode.mode)
    if (found.st_uid, found.st_gid) != (inode.uid, inode.gid):
        # The copy has a different owner, so setuid or setgid would grant the wrong user's privileges.
        mode &= ~_PRIVILEGES
    if stat.S_IMODE(found.st_mode) != mode:
        os.chmod(target, mode)


def _apply_xattrs(files: Filesystem, inode: Inode, source: bytes, target: bytes, report: CopyReport) -> None:
    xattrs: dict[bytes, bytes] = {}
    try:
        xattrs.update(files.xattrs(inode.ino))
    except ScoutfsError as error:
        report.add(source, "xattr", error)
    # A copy inherits these if its directory has a default ACL, as it may from an earlier run.
    for name in (acl.ACCESS_NAME, acl.DEFAULT_NAME):
        if name not in xattrs and _value(target, name) is not None:
            os.removexattr(target, name)
    for name, value in xattrs.items():
        if _is_archive_state(name) or name == TREE_XATTR:  # the latter is part of the project
            continue
        if b"\0" in name:
            report.add(source, "xattr", "the name is not valid", name=name, value=value)
            continue
        try:
            if _value(target, name) != value:
                os.setxattr(target, name, value)
        except OSError as error:
            report.add(source, "xattr", error, name=name, value=value)


def _is_archive_state(name: bytes) -> bool:
    """Return True if `name` is an extended attribute that links a volume or an inode to its archive.

    If these were copied, the new volume would take over the archive and delete from it any files that it lacks.
    """
    return marks.is_own(name) and name not in (marks.RULE, marks.REQUEST)


def _value(target: bytes, name: bytes) -> bytes | None:
    try:
        return os.getxattr(target, name)
    except OSError:
        # If the attribute is not supported, setting it reports the error.
        return None
