"""Used and available space, as `df`, `scoutfs df`, `scoutfs status` and the metrics show it.  Pure."""

import math
from dataclasses import dataclass

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.metadata import capacity


@dataclass(frozen=True, slots=True)
class SpaceUsage:
    """The usage of a volume's metadata or data space, in blocks of `block_size` bytes.

    name: "meta" or "data"
    free_blocks, total_blocks: the counts for the whole device
    available_blocks: the free blocks that are meant for files
    """

    name: str
    block_size: int
    free_blocks: int
    total_blocks: int
    available_blocks: int

    @classmethod
    def of_metadata(cls, free: int, total: int) -> SpaceUsage:
        """Return the usage of metadata.  The room for a repair is neither used nor available."""
        return cls("meta", LARGE_BLOCK_SIZE, free, total, capacity.available_blocks(total, free))

    @classmethod
    def of_data(cls, free: int, total: int) -> SpaceUsage:
        """Return the usage of data, which has no reserve."""
        return cls("data", SMALL_BLOCK_SIZE, free, total, free)

    @property
    def title(self) -> str:
        """The name to show to users: "metadata" or "data"."""
        return "metadata" if self.name == "meta" else self.name

    @property
    def blocks(self) -> dict[str, int]:
        """The device's block counts, under the keys "total" and "free"."""
        return {"total": self.total_blocks, "free": self.free_blocks}

    @property
    def used(self) -> int:
        """The used space in bytes."""
        return (self.total_blocks - self.free_blocks) * self.block_size

    @property
    def available(self) -> int:
        """The available space in bytes."""
        return self.available_blocks * self.block_size

    @property
    def total(self) -> int:
        """The space for files in bytes."""
        return self.used + self.available

    @property
    def percent(self) -> float:
        """The used space as a percentage of the total."""
        return 100 * self.used / self.total if self.total else 0.0

    @property
    def whole_percent(self) -> int:
        """The percentage to print.  It is rounded up, as by df(1)."""
        return math.ceil(self.percent)


def free_files(free_meta_blocks: int, total_meta_blocks: int) -> int:
    """Return the number of further files that fit into the metadata."""
    return capacity.files_in(capacity.available_blocks(total_meta_blocks, free_meta_blocks))
