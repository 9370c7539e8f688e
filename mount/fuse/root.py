"""Reading a volume's root directory, whose attributes are needed for mount(2) and the first FUSE requests."""

import errno
from dataclasses import dataclass

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import NoAttribute, NotFound
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import AnyInode
from scoutfs.format.acl import ACCESS_NAME
from scoutfs.format.superblock import ROOT_INO
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.damaged import Report
from scoutfs.storage.volume import Volume


@dataclass(frozen=True, slots=True)
class RootDirectory:
    """A snapshot of the root directory.  `acl` is its access ACL in the stored format, or None if it has none."""

    inode: AnyInode
    acl: bytes | None = None


def read_root(volume: Volume, report_damage: Report | None = None) -> RootDirectory:
    """Read the root directory.  Blocks.

    report_damage: see `Filesystem`

    Raises ScoutfsError for a device error or a corrupt tree, or with EIO if the volume has no root directory.
    """
    what = f"{volume.metadata_path}: root inode"
    try:
        root = root_directory(Filesystem(volume, report_damage=report_damage))
    except NotFound as error:
        raise ScoutfsError(f"{what}: there is no item for it", errno.EIO) from error
    if not root.inode.is_directory:
        raise ScoutfsError(f"{what}: mode is {root.inode.mode:#o}, expected a directory", errno.EIO)
    return root


def root_directory(files: Filesystem) -> RootDirectory:
    """Return a snapshot of the current root directory.  Blocks, and raises the same errors as `Filesystem.inode`."""
    root = files.inode(ROOT_INO)
    try:
        return RootDirectory(root, files.getxattr(ROOT_INO, ACCESS_NAME))
    except NoAttribute:
        return RootDirectory(root)
    except DamagedBlock:
        if files.damage is None:
            raise
        # The ACL is unreadable, so fall back on the mode bits.
        return RootDirectory(root)
