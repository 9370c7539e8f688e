"""State that a mount keeps from one life to the next: what the kernel still knows, and what fences have cost."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Any

from scoutfs.mount.control.tree import ControlTree, Directory
from scoutfs.mount.file_locks.lost import HoldingProcess
from scoutfs.mount.kernel_cache.directory_names import DirectoryNames
from scoutfs.mount.kernel_cache.inodes import CachedInodes, KernelInodeCache
from scoutfs.mount.readwrite.lost_changes import LostChanges
from scoutfs.mount.session.dispatch import Operations


@dataclass(frozen=True, slots=True)
class Loss:
    """Numbers of the things that a fence has ended.

    unsynced_files: files and directories with uncommitted changes
    """

    unsynced_files: int
    open_files: int
    file_locks: int

    def __str__(self) -> str:
        counts = (
            (self.unsynced_files, "the unsynced changes of {} file"),
            (self.open_files, "{} open file"),
            (self.file_locks, "{} file lock"),
        )
        lost = [text.format(count) + "s" * (count != 1) for count, text in counts if count]
        return f"it lost {', '.join(lost)}" if lost else "nothing was lost"


@dataclass(slots=True)
class CarriedState:
    """The legacy of all earlier lives; empty for the first one.

    signals: ending signals that have arrived between two event loops
    fences: number of lives that have ended
    last: time in seconds since 1970, reason and loss of the last end
    pause: seconds for which the mount has waited on purpose before it rejoined last
    lock_holders: processes that keep the mount from rejoining at present
    """

    tree: ControlTree = field(default_factory=lambda: ControlTree(Directory(dict)))
    signals: list[int] = field(default_factory=list)
    lost_changes: LostChanges = field(default_factory=LostChanges)
    fences: int = 0
    last: tuple[float, str, Loss] | None = None
    pause: float = 0.0
    lock_holders: list[HoldingProcess] = field(default_factory=list)
    _inodes: CachedInodes | None = None
    _retired: Counter[int] = field(default_factory=Counter)
    _last_handle: int = 0

    def ended(self, reason: str, loss: Loss) -> None:
        """Record the end of a life."""
        self.fences, self.last = self.fences + 1, (time.time(), reason, loss)

    def take_from(self, operations: Operations, cache: KernelInodeCache | None) -> None:
        """Take the kernel's state from a life that answers no further request."""
        self._inodes = CachedInodes({}, {}, DirectoryNames()) if cache is None else cache.left_behind()
        self._last_handle = operations.raw_handler.last_handle
        self._retired.update(self._inodes.files)

    def give_to(self, operations: Operations, cache: KernelInodeCache | None) -> None:
        """Give the kernel's state to a life that has not answered a request yet."""
        operations.lost_changes, operations.retired = self.lost_changes, self._retired
        operations.raw_handler.last_handle = operations.raw_handler.last_retired = self._last_handle
        if self._inodes is not None:
            operations.initialized.set()
            operations.files.root.inherit_doubt()
            if cache is not None:
                cache.inherit(self._inodes)

    def fields(self) -> dict[str, Any]:
        """Return the group `fenced` of `.scoutfs/metrics`."""
        if self.last is None:
            return {"count": 0, "last": None, "lock_holders": []}
        at, reason, loss = self.last
        return {
            "count": self.fences,
            "last": {"time": round(at, 3), "reason": reason, "loss": str(loss)} | asdict(loss),
            "lock_holders": [holder._asdict() for holder in self.lock_holders],
        }
