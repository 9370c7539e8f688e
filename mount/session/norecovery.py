"""File access of a `norecovery` mount.  It takes no cluster locks, and reads the committed trees."""

from collections.abc import Callable, Collection, Iterable
from typing import Any

import trio

from scoutfs.host.memory import usable_memory
from scoutfs.metadata.block_cache import BlockCache, cache_limit
from scoutfs.mount.file_locks.lost import LockedFiles
from scoutfs.mount.fuse.free_space import NoChanges
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.lost_changes import LostChanges
from scoutfs.mount.handlers.staging_waiters import DataWaiters
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.kernel_cache.directory_names import DirectoryNames
from scoutfs.mount.kernel_cache.inodes import CachedInodes
from scoutfs.mount.norecovery.files import NoRecoveryFiles


class UntrackedCaches:
    """Kernel caches of a `norecovery` mount.  It has no lease to lose and is never fenced, so none is tracked."""

    def remember(self, ino: int) -> None:
        pass

    def dentries_in(self, dir_ino: int) -> list[tuple[int, bytes]]:
        return []

    async def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        pass

    async def invalidate_inodes(self) -> None:
        pass

    async def invalidate_all(self) -> None:
        pass

    async def spare_closed_files(self, also: Collection[int] = ()) -> None:
        pass

    def left_behind(self) -> CachedInodes:
        return CachedInodes({}, {}, DirectoryNames(), {})

    def inherit(self, inodes: CachedInodes) -> None:
        pass


class NoRecoveryAccess:
    """Read-only implementation of `VolumeAccess`, which documents the members.

    blocks: the cache of the metadata blocks that `files` reads
    """

    runner = None
    keeps_pages = False
    mapped = False
    lane = None
    failing = ""
    waiting_for = ""
    has_releaser = False

    def __init__(self, files: NoRecoveryFiles, blocks: BlockCache) -> None:
        self.files = files
        self.waiters = DataWaiters()
        self.buffers = files.buffers
        self.cache = UntrackedCaches()
        self.space = NoChanges()
        self._blocks = blocks

    def oldest_write(self) -> None:
        return None

    def lock_handlers(self, callers: Callers, unanswered: Callable[[], list[Request]]) -> None:
        return None

    async def project_account(self, ino: int) -> None:
        return None

    async def list_locks(self) -> None:
        return None

    def metrics(self) -> dict[str, Any]:
        return {"caches": self._blocks.metrics()}

    def option_changed(self, name: str, value: int) -> None:
        if name == "metadata_cache_mb":
            self._blocks.limit = cache_limit(value, usable_memory())

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await self.files.long_cache.run()

    async def refusal(self) -> str:
        return ""

    async def write_back_mappings(self, report_delay: Callable[[str], None]) -> list[int]:
        return []

    async def leave(self, report_delay: Callable[[str], None], *, is_in_use: bool) -> None:
        pass

    def record_losses(self, lost: LostChanges) -> int:
        return 0

    def end_waits(self) -> None:
        pass

    def count_file_locks(self) -> int:
        return 0

    async def locked_files(self, open_files: Callable[[], Iterable[int]]) -> LockedFiles:
        return {}
