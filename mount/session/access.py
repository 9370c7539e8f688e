"""Interface between a node and its file access layer: that of a cluster, or that of `norecovery`."""

from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Any, Protocol

import trio

from scoutfs.files.quota_ledger import Account
from scoutfs.mount.file_locks.handlers import LockHandlers
from scoutfs.mount.file_locks.lost import LockedFiles
from scoutfs.mount.fuse.buffers import ReplyBuffers
from scoutfs.mount.fuse.free_space import OwnSpace
from scoutfs.mount.fuse.handlers import Files
from scoutfs.mount.fuse.lane import Lane
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.lost_changes import LostChanges
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.handlers.staging_waiters import DataWaiters
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.kernel_cache.inodes import CachedInodes


class KernelCaches(Protocol):
    """Record of what Linux has cached, for the loss of a lease and for a fence.  See `KernelInodeCache`."""

    def remember(self, ino: int, /) -> object: ...
    def dentries_in(self, dir_ino: int, /) -> Iterable[tuple[int, bytes]]: ...
    async def expire_dentries(self, names: Iterable[tuple[int, bytes]], /) -> None: ...
    async def invalidate_inodes(self) -> None: ...
    async def invalidate_all(self) -> None: ...
    async def spare_closed_files(self, also: Collection[int] = (), /) -> None: ...
    def left_behind(self) -> CachedInodes: ...
    def inherit(self, inodes: CachedInodes, /) -> None: ...


class VolumeAccess(Protocol):
    """File access layer of a node: `ReadWriteAccess` or `NoRecoveryAccess`."""

    @property
    def files(self) -> Files:
        """Handlers of the requests for files."""

    @property
    def runner(self) -> OperationRunner | None:
        """Runner for the modifying operations of ioctls; None with `norecovery`."""

    @property
    def cache(self) -> KernelCaches:
        """Record of what Linux has cached."""

    @property
    def keeps_pages(self) -> bool:
        """True if Linux may cache pages until the node invalidates them."""

    @property
    def mapped(self) -> object:
        """Object that evaluates to true while programs may have writable mappings; see `Dispatcher.mapped`."""

    @property
    def lane(self) -> Lane | None:
        """Server of small direct reads; None with `norecovery`."""

    @property
    def waiters(self) -> DataWaiters:
        """Requests that are waiting for offline data."""

    @property
    def buffers(self) -> ReplyBuffers:
        """Memory for the replies to reads."""

    @property
    def space(self) -> OwnSpace:
        """This node's own changes to the free space."""

    @property
    def has_releaser(self) -> bool:
        """True while a process in the cluster releases files for those that wait for space."""

    @property
    def waiting_for(self) -> str:
        """Reasons why requests are blocked; empty if none is known."""

    @property
    def failing(self) -> str:
        """Reason why commits are failing; empty if they are not."""

    def oldest_write(self) -> float | None:
        """Return the age in seconds of the oldest I/O while a commit is writing blocks without errors; else None."""

    def lock_handlers(self, callers: Callers, unanswered: Callable[[], list[Request]], /) -> LockHandlers | None:
        """Return new handlers for file lock requests, or None if Linux keeps the locks itself."""

    async def project_account(self, ino: int, /) -> Account | None:
        """Return the quota that statfs(2) shows for an inode, if it has one."""

    async def list_locks(self) -> dict[str, Any] | None:
        """Return the file locks of all nodes, or None if those of this node are local."""

    def metrics(self) -> dict[str, Any]:
        """Return further groups for `.scoutfs/metrics`."""

    def option_changed(self, name: str, value: int, /) -> None:
        """Apply the new value of a mount option."""

    async def run(self, *, task_status: trio.TaskStatus[None] = ...) -> None:
        """Run the background tasks.  They must have started before the client connects."""

    async def refusal(self) -> str:
        """Return an error message if the connected server has no room for this node, otherwise an empty string."""

    async def write_back_mappings(self, report_delay: Callable[[str], None], /) -> list[int]:
        """Write back the stores to mappings, which Linux does by itself only when the last mount goes away.

        Returns the inode numbers of the files whose write-back is waiting for offline data.
        """

    async def leave(self, report_delay: Callable[[str], None], /, *, is_in_use: bool) -> None:
        """Commit the last changes and send the farewell, after the directory is detached.

        report_delay: receives the reason for each delay
        is_in_use: open files or other mounts keep the connection up, so Linux still has caches and sends requests
        """

    def record_losses(self, lost: LostChanges, /) -> int:
        """Record the uncommitted changes as lost after a fence; return the number of inodes that have any."""

    def end_waits(self) -> None:
        """Make the requests that wait for offline data notice that the node has ended."""

    def count_file_locks(self) -> int:
        """Return the number of cluster-wide file locks that programs on this node hold."""

    def locked_files(self, open_files: Callable[[], Iterable[int]], /) -> Awaitable[LockedFiles]:
        """Return the files on which programs may still believe that they hold a file lock that was lost in a fence."""
