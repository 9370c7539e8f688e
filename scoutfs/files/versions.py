"""Open and closed data versions (docs/design.md#data-versions, spec 07 §2.7).

A closed version stands for one content of a file.  An open one stands for none: blocks may be overwritten under it.
"""

from __future__ import annotations

import stat

from scoutfs.files.inode import AnyInode
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.inode import InodeFlag


def is_open(inode: AnyInode) -> bool:
    """Return True if the data version of a file is open.

    The kernel module ignores the flag.  If it has released blocks, the version must stay, or they could not be staged.
    """
    return bool(inode.flags & InodeFlag.OPEN_VERSION) and not inode.offline_blocks


def begin_open(inode: InodeItem) -> None:
    """Give a file a new version that is open."""
    inode.flags |= InodeFlag.OPEN_VERSION
    inode.next_data_version()


def set_mode(inode: InodeItem, mode: int) -> None:
    """Change the mode.  No overwrite may reach the device while the committed inode has other set-id bits."""
    if inode.mode & ~mode & (stat.S_ISUID | stat.S_ISGID):
        close(inode)
    inode.mode = mode


def close(inode: InodeItem) -> None:
    """Give a file a new version that is closed, if its version is open."""
    if is_open(inode):
        inode.flags &= ~int(InodeFlag.OPEN_VERSION)
        inode.next_data_version()
