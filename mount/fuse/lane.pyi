"""The lane, which serves small direct reads from extent tables (docs/internals/design.md#speed).

It holds no rule of the filesystem, and no lock.  A read counts only if, after the device has answered, its table has
the same serial number, and the generation that `Tables.generation` returns.  Any other is repeated by its handler.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from scoutfs.mount.fuse.extent_table import ExtentTable
from scoutfs.mount.fuse.protocol import Request
from scoutfs.storage.device import Device

READS_MAX: int
"""Number of buffers, and so of reads in flight."""

class Tables(Protocol):
    """Publisher of the tables; see `scoutfs.mount.handlers.extent_tables.ExtentTables`."""

    published: dict[int, ExtentTable]

    @property
    def generation(self) -> Callable[[int], int]: ...
    def publish(self, ino: int, start: int, end: int, /) -> ExtentTable | None: ...
    def served(self, file: Any, table: ExtentTable, /) -> None: ...

class LaneRead:
    """A request that the lane has taken, with the arguments of `Lane.take`."""

    request: Request
    begun: float

    def result(self) -> memoryview | None:
        """Return the data, or None if the read has to be repeated.  Call this only within `Lane.answer`."""

class Lane:
    """The reads of one node that need neither a handler nor a task.

    prepare_read: see `DirtyData.prepare_read`
    answer: is called once for each read, when it has ended or is overdue
    unanswered: the other reads, by their unique IDs
    fd: descriptor that is readable when `collect` has work; -1 before the first read
    """

    answer: Callable[[list[LaneRead]], None]
    unanswered: dict[int, LaneRead]
    fd: int

    def __init__(
        self, device: Device, tables: Tables, prepare_read: Callable[[Sequence[tuple[int, int]], memoryview], Any]
    ) -> None: ...
    def pending(self) -> list[Request]:
        """Return the unanswered requests."""

    def has_room(self, uid: int) -> bool:
        """Return False if a user has used up their share of the buffers."""

    def take(self, request: Request, file: object, begun: float) -> bool:
        """Take a direct READ if a table covers it, and return True.  Call `has_room` before, and `flush` soon after."""

    def submit(self) -> None:
        """Pass the reads that were taken to the device."""

    def flush(self) -> None:
        """Submit the reads, and answer those that have ended."""

    def collect(self) -> None:
        """Flush, including the reads that the device has completed.  A task of the lane also calls this."""

    def give_up_overdue(self) -> None:
        """Answer, without data, the reads that were in flight at the previous call.  They keep their buffers."""
