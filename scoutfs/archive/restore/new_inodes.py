"""Creation of inodes from catalog rows.

The destination directories may belong to untrusted users.  This code therefore follows no symlinks, replaces nothing,
and modifies only inodes that it created itself, through their file descriptors.

The process may be killed at any point, so a file is linked only when it is complete.  A directory needs its name first,
so it has a special mode that marks it as unfinished until the final chmod.
"""

import errno
import os
import stat
import struct
from contextlib import AbstractContextManager, suppress

from scoutfs.api import TREE_XATTR, AclTag, ScoutfsError
from scoutfs.archive.catalog.access import ACCESS_ACL
from scoutfs.archive.catalog.rows import CatalogRow, to_bytes
from scoutfs.archive.files import marks
from scoutfs.archive.files.descriptors import closing_fd
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.packs import CopyRecord

UNFINISHED = stat.S_ISVTX | stat.S_IRWXU
"""Mode that marks a directory whose attributes are not restored yet.  Sticky and owner-only has no other use."""

_ACL_HEADER_SIZE = 4
_ACL_ENTRY = struct.Struct("<HHI")
"""ACL entry in xattr format: tag, permissions, and user or group ID."""


def make_regular(volume: ArchivedVolume, parent: int, name: bytes, row: CatalogRow) -> int:
    """Create a regular file, offline unless it is empty, in the directory fd `parent`.  Return its inode number."""
    # Without an open file, the node need not pass the new size and link count to the kernel, which takes threads.
    with _unnamed_file(parent, row) as opened:
        fd = os.open(_path_of(opened), os.O_PATH)
    with closing_fd(fd):
        return _complete_regular(volume, fd, parent, name, row)


def make_special(volume: ArchivedVolume, parent: int, name: bytes, row: CatalogRow) -> int:
    """Create a symlink, device, FIFO or socket in the directory fd `parent`.  Return its inode number."""
    remove_temporary(parent, row)
    temporary = _temporary_name(row)
    if stat.S_ISLNK(row.mode):
        os.symlink(to_bytes(row.target), temporary, dir_fd=parent)
        mode = stat.S_IFLNK | 0o777
    else:
        mode = stat.S_IFMT(row.mode)
        os.mknod(temporary, mode, row.rdev, dir_fd=parent)
    try:
        with closing_fd(os.open(temporary, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)) as fd:
            found = os.fstat(fd)
            if (found.st_uid, found.st_mode, found.st_nlink) != (os.geteuid(), mode, 1):
                raise ScoutfsError("it was replaced concurrently", errno.ESTALE)
            apply_attributes(volume, fd, row)
            _link(volume, fd, parent, name)
    finally:
        remove_temporary(parent, row)
    return found.st_ino


def remove_temporary(parent: int, row: CatalogRow) -> None:
    """Remove the temporary name that an interrupted `make_special` may have left behind."""
    with suppress(FileNotFoundError):
        os.unlink(_temporary_name(row), dir_fd=parent)


def make_link(volume: ArchivedVolume, parent: int, name: bytes, ino: int) -> None:
    """Create a hard link to an inode in the directory fd `parent`."""
    with closing_fd(volume.open(ino, os.O_PATH)) as fd:
        _link(volume, fd, parent, name)


def is_unfinished(directory: os.stat_result, row: CatalogRow) -> bool:
    """Return True if a restore created this directory but has not yet applied the row's attributes."""
    is_marked = directory.st_mode & (stat.S_ISVTX | stat.S_IRWXG | stat.S_IRWXO) == stat.S_ISVTX
    return is_marked and directory.st_uid in (os.geteuid(), row.uid)


def apply_attributes(volume: ArchivedVolume, fd: int, row: CatalogRow, offline: CopyRecord | None = None) -> None:
    """Apply a row's owner, xattrs, times, project and mode to an inode without data.  The mode comes last.

    offline: make a new file offline, with this copy.  That follows the chown, which it would slow down.
    """
    path = _path_of(fd)
    is_symlink = stat.S_ISLNK(row.mode)
    if not is_symlink:
        for present in os.listxattr(path):
            # A security module's label cannot be removed, and chown(2) removes the capabilities.
            if not present.startswith("security."):
                os.removexattr(path, present)
    os.chown(path, row.uid, row.gid)
    for name, value in row.attributes().items():
        if name != TREE_XATTR:  # `ImportedTrees` decides that
            os.setxattr(path, name, _without_access(value) if name == ACCESS_ACL else value)
    os.utime(path, ns=(row.atime, row.mtime))
    found = os.fstat(fd)
    project = {"project_id": row.project} if row.project else {}  # otherwise keep the project inherited from the parent
    contents = {"size": row.size, "data_version": offline.version} if offline else {}
    inode = volume.set_attributes(found.st_ino, size_offline=bool(offline), crtime=row.crtime, **project, **contents)
    if offline:
        assert inode is not None
        record = offline.bound(volume.fsid, inode)
        volume.set_hidden(found.st_ino, marks.recorded(record))
    if not is_symlink and found.st_mode != row.mode:
        os.chmod(path, stat.S_IMODE(row.mode))


def _unnamed_file(parent: int, row: CatalogRow) -> AbstractContextManager[int]:
    """Open a new O_TMPFILE.  Nobody else can reach it, so it gets its permissions at once, which may save a chmod."""
    return closing_fd(os.open(".", os.O_WRONLY | os.O_TMPFILE, row.mode & 0o777 | 0o600, dir_fd=parent))


def _complete_regular(volume: ArchivedVolume, fd: int, parent: int, name: bytes, row: CatalogRow) -> int:
    ino = os.fstat(fd).st_ino
    apply_attributes(volume, fd, row, row.copy if row.size else None)
    _link(volume, fd, parent, name)
    return ino


def _link(volume: ArchivedVolume, fd: int, parent: int, name: bytes) -> None:
    """Link an inode into a directory.

    If the link fails because the directory belongs to another project, assign that project to the inode and retry.
    """
    try:
        os.link(_path_of(fd), name, dst_dir_fd=parent)
    except OSError as error:
        directory = volume.describe(os.fstat(parent).st_ino) if error.errno == errno.EXDEV else None
        if directory is None:
            raise
        volume.set_attributes(os.fstat(fd).st_ino, project_id=directory.inode.proj)
        os.link(_path_of(fd), name, dst_dir_fd=parent)


def _without_access(acl: bytes) -> bytes:
    """Return the ACL with the permissions of its mask and other entries cleared.

    Setting an ACL also sets the mode, and this keeps a directory marked as unfinished.  The final chmod(2) restores
    both entries.
    """
    entries = acl[_ACL_HEADER_SIZE:]
    if len(entries) % _ACL_ENTRY.size:
        return acl  # malformed; Linux will reject it
    cleared = (
        _ACL_ENTRY.pack(tag, 0 if tag in (AclTag.MASK, AclTag.OTHER) else permissions, owner)
        for tag, permissions, owner in _ACL_ENTRY.iter_unpack(entries)
    )
    return acl[:_ACL_HEADER_SIZE] + b"".join(cleared)


def _temporary_name(row: CatalogRow) -> bytes:
    return b".scoutfs-restore.%d.%d" % (row.ino, row.crtime)


def _path_of(fd: int) -> str:
    return f"/proc/self/fd/{fd}"
