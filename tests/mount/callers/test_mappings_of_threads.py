"""Writable mappings and the sources of calls, as /proc shows them for this thread."""

import ctypes
import mmap
import os
import threading
from pathlib import Path

from scoutfs.mount.callers.threads import maps_writably, reads_from


def test_a_read_into_a_mapping_of_its_own_file_counts_as_a_store(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(bytes(mmap.PAGESIZE))
    tid, status = threading.get_native_id(), path.stat()
    file_id = f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}", status.st_ino
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        inside = ctypes.addressof(ctypes.c_char.from_buffer(mapped))
        assert maps_writably(tid, *file_id)
        calls = [b"0 %#x %#x 0x10" % (file.fileno(), buffer) for buffer in (mmap.PAGESIZE, inside)]
        assert [reads_from(tid, call, *file_id) for call in calls] == [True, False]
    assert maps_writably(tid, *file_id) is False
