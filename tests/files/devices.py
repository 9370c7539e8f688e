"""Devices of a recorded volume, of which single blocks can be zeroed."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scoutfs.files.filesystem import Filesystem
from scoutfs.format.block import LARGE_BLOCK_SIZE


class Devices:
    """Devices of a recorded volume, whose blocks can be zeroed for the time of a test."""

    def __init__(self, meta: Path, data: Path) -> None:
        self.meta, self.data = meta, data
        self.reports: list[tuple[str, bool]] = []

    @contextmanager
    def without(self, blkno: int, size: int = LARGE_BLOCK_SIZE, *, data: bool = False) -> Iterator[None]:
        """Zero block `blkno` of `size` bytes."""
        self.reports.clear()
        with open(self.data if data else self.meta, "r+b", buffering=0) as file:
            original = os.pread(file.fileno(), size, blkno * size)
            os.pwrite(file.fileno(), bytes(size), blkno * size)
            try:
                yield
            finally:
                os.pwrite(file.fileno(), original, blkno * size)

    def open(self) -> Filesystem:
        """Open the volume as commands do."""
        return Filesystem.open(self.data, self.meta, report_damage=lambda text, lost: self.reports.append((text, lost)))
