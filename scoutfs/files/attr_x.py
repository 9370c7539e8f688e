"""ScoutFS-specific inode attributes: data version, offline size, crtime, retention, project (spec 06 §6.1, §10)."""

from typing import NamedTuple

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.data.extent_changes import extent_at, insert_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.errors import NotPermitted, Refused, Unsupported
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.quota import transfer
from scoutfs.files.quota_ledger import Attributes
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.inode import InodeFlag


class NewAttrX(NamedTuple):
    """New attribute values for `set_attr_x`; None leaves a value unchanged.  Times are nanoseconds since the epoch.

    size_offline: True to create the file's `size` bytes as offline data
    """

    data_version: int | None = None
    ctime: int | None = None
    crtime: int | None = None
    size: int | None = None
    retention: bool | None = None
    project_id: int | None = None
    size_offline: bool = False


NOTHING = NewAttrX()


def set_attr_x(batch: WriteBatch, ino: int, new: NewAttrX, caller: Caller) -> InodeItem:
    """Set all the given attributes atomically, and return the inode.

    The data version and the size can be set only on a regular file that has never had data.  Raises NotPermitted
    (also for a retained inode, unless this call ends retention), Unsupported for retention and projects on format
    version 1, Refused, NoSpace, and the errors of `WriteBatch`.
    """
    if not caller.capabilities & Capability.SYS_ADMIN:
        raise NotPermitted("setting these attributes requires CAP_SYS_ADMIN")
    inode = batch.open(ino)
    if new == NOTHING:
        return inode
    if batch.fmt_vers < 2 and (new.retention is not None or new.project_id is not None):
        raise Unsupported("volumes of format version 1 have neither retention nor projects")
    _check(inode, new)
    if inode.retention and new.retention is not False:
        raise NotPermitted(f"inode {ino} is retained")
    batch.need_space()
    if new.size_offline and new.size is not None:
        _take_offline(batch, inode, -(-new.size // BLOCK_SIZE))
    if new.retention is not None:
        inode.flags &= ~int(InodeFlag.RETENTION)
        if new.retention:
            inode.flags |= InodeFlag.RETENTION
    inode.data_version = _given(new.data_version, inode.data_version)
    inode.ctime = _given(new.ctime, inode.ctime)
    inode.crtime = _given(new.crtime, inode.crtime)
    if new.project_id is not None:
        transfer(batch, inode, Attributes(new.project_id, inode.uid, inode.gid), is_checked=False)
    inode.size = _given(new.size, inode.size)
    inode.proj = _given(new.project_id, inode.proj)
    batch.set(inode)
    return inode


def _given(new: int | None, old: int) -> int:
    return old if new is None else new


def _check(inode: InodeItem, new: NewAttrX) -> None:
    regular = new.data_version is not None or new.size is not None or new.retention is not None
    if regular and not inode.is_regular:
        raise Refused(f"inode {inode.ino} is not a regular file")
    if (new.data_version is not None or new.size is not None) and inode.data_version:
        raise Refused(f"inode {inode.ino} has data version {inode.data_version}")
    if new.data_version == 0:
        raise Refused("data version 0 is reserved for files without contents")
    if new.size is not None and not 0 <= new.size <= SIZE_MAX:
        raise Refused(f"inode {inode.ino} cannot have {new.size} bytes")
    if new.size and new.data_version is None:
        raise Refused("setting a size requires a data version")
    if new.size_offline and not new.size:
        raise Refused("offline contents require a size")


def _take_offline(batch: WriteBatch, inode: InodeItem, blocks: int) -> None:
    if inode.online_blocks or inode.offline_blocks or extent_at(batch, inode.ino, 0) is not None:
        raise Refused(f"inode {inode.ino} has blocks")
    insert_extent(batch, inode, DataExtent(0, blocks, 0, ExtentFlag.OFFLINE))
