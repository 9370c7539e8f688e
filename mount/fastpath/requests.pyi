"""Types of the compiled module `requests.pyx`."""

from collections.abc import Callable
from typing import Any

from scoutfs.mount.readwrite.files import ReadWriteFiles

class FastPath:
    def __init__(
        self,
        operations: Any,
        files: ReadWriteFiles,
        now: Callable[[], int],
        clock: Callable[[], float],
    ) -> None: ...
    def delete_inode(self, ino: int) -> bool: ...
