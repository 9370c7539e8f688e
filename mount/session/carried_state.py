"""State that a fenced node passes on to its successor: the control files, and records of losses."""

import time
from dataclasses import asdict, dataclass, field
from typing import Any

from scoutfs.mount.control.tree import ControlTree, Directory
from scoutfs.mount.file_locks.lost import HoldingProcess
from scoutfs.mount.fuse.load import Load
from scoutfs.mount.handlers.lost_changes import LostChanges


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
    lost_changes: LostChanges = field(default_factory=LostChanges)
    """Changes that the fences have discarded."""
    load: Load = field(default_factory=Load)
    """Counters of the answered requests."""
    fences: int = 0
    """Number of nodes that were fenced."""
    pause: float = 0.0
    """Seconds for which the last rejoin was delayed on purpose."""
    lock_holders: list[HoldingProcess] = field(default_factory=list)
    """Processes whose lost file locks currently prevent file access."""
    _last_fence: tuple[float, str, Loss] | None = None
    """(Unix time, reason, loss) of the most recent fence, or None if there has been none."""

    def record_fence(self, reason: str, loss: Loss) -> None:
        """Count a fence of the current node."""
        self.fences += 1
        self._last_fence = time.time(), reason, loss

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
