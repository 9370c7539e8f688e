"""Open and closed data versions (docs/internals/design.md#data-versions, spec 07 §2.7).

A closed version identifies the exact contents of a file.  An open version does not: blocks may be overwritten in place
without changing it.
"""

import stat

from scoutfs.files.inode import AnyInode
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.inode import InodeFlag

_OPEN = int(InodeFlag.OPEN_VERSION)  # operators of an IntFlag are slow, and each overwrite comes here


def is_open(inode: AnyInode) -> bool:
    """Return True if the data version of a file is open.

    The kernel module ignores the flag, and may release blocks anyway.  A file with offline blocks therefore counts as
    closed, because staging them requires the version to stay the same.
    """
    return bool(inode.flags & _OPEN) and not inode.offline_blocks


def begin_open(inode: InodeItem) -> None:
    """Advance a file's data version and mark it open."""
    inode.flags |= InodeFlag.OPEN_VERSION
    inode.next_data_version()


def set_mode(inode: InodeItem, mode: int) -> None:
    """Set an inode's mode, and close its data version if that clears a set-id bit.

    Closing forces a commit before the next overwrite.  Otherwise a crash could leave new data in a set-id file.
    """
    if inode.mode & ~mode & (stat.S_ISUID | stat.S_ISGID):
        close(inode)
    inode.mode = mode


def close(inode: InodeItem) -> None:
    """Advance a file's data version and mark it closed, if it is currently open."""
    if is_open(inode):
        inode.flags &= ~_OPEN
        inode.next_data_version()
