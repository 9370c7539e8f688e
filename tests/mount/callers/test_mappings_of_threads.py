"""Writable mappings, as /proc shows them for this thread."""

import mmap
import os
import threading
from pathlib import Path

from scoutfs.mount.callers.threads import maps_writably


def test_only_a_writable_mapping_counts(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(bytes(mmap.PAGESIZE))
    tid, status = threading.get_native_id(), path.stat()
    file_id = f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}", status.st_ino
    with path.open("r+b") as file:
        with mmap.mmap(file.fileno(), 0):
            assert maps_writably(tid, *file_id)
        with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
            assert maps_writably(tid, *file_id) is False
