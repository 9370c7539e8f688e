"""State that a fenced node passes on to its successor: objects that Linux still refers to, and records of losses."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass, field
from typing import Any

from scoutfs.mount.control.tree import ControlTree, Directory
from scoutfs.mount.file_locks.lost import HoldingProcess
from scoutfs.mount.kernel_cache.inodes import CachedInodes
from scoutfs.mount.readwrite.lost_changes import LostChanges
from scoutfs.mount.session.access import KernelCaches
from scoutfs.mount.session.dispatch import InheritedRequests, Operations


@dataclass(frozen=True, slots=True)
class Loss:
    """Counts of what a node has lost in a fence.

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
        lost = [text.format(count) + ("" if count == 1 else "s") for count, text in counts if count]
        return f"it lost {', '.join(lost)}" if lost else "nothing was lost"


@dataclass(slots=True)
class CarriedState:
    """State from all earlier nodes of a mount; empty for the first node."""

    tree: ControlTree = field(default_factory=lambda: ControlTree(Directory(dict)))
    """Inode numbers of the control files, which Linux may still have cached."""
    requests: InheritedRequests = field(default_factory=InheritedRequests)
    """Handles and lookup counts that future requests may refer to."""
    fences: int = 0
    """Number of nodes that were fenced."""
    pause: float = 0.0
    """Seconds for which the last rejoin was delayed on purpose."""
    lock_holders: list[HoldingProcess] = field(default_factory=list)
    """Processes whose lost file locks currently prevent the rejoin."""
    _last_fence: tuple[float, str, Loss] | None = None
    """(Unix time, reason, loss) of the most recent fence, or None if there has been none."""
    _inodes: CachedInodes | None = None
    """Inodes that Linux had cached when the previous node stopped serving."""

    @property
    def lost_changes(self) -> LostChanges:
        """Changes that the fences have discarded."""
        return self.requests.lost_changes

    def record_fence(self, reason: str, loss: Loss) -> None:
        """Count a fence of the current node."""
        self.fences += 1
        self._last_fence = time.time(), reason, loss

    def take_from(self, operations: Operations, cache: KernelCaches, pause: float) -> None:
        """Take over the state of a node that will answer no further request."""
        self.pause = pause
        self._inodes = cache.left_behind()
        self.requests.is_initialized = True
        self.requests.last_handle = operations.raw_handler.last_handle
        self.requests.retired.update(self._inodes.files)

    def give_inodes_to(self, cache: KernelCaches) -> None:
        """Pass the cached inodes on to a node that has not answered any request yet."""
        if self._inodes is not None:
            cache.inherit(self._inodes)

    def fence_metrics(self) -> dict[str, Any]:
        """Return the group `fenced` of `.scoutfs/metrics`."""
        if self._last_fence is None:
            return {"count": 0, "last": None, "lock_holders": []}
        at, reason, loss = self._last_fence
        return {
            "count": self.fences,
            "last": {"time": round(at, 3), "reason": reason, "loss": str(loss)} | asdict(loss),
            "lock_holders": [holder._asdict() for holder in self.lock_holders],
        }
