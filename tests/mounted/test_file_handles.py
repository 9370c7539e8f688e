"""File handles that programs build from an inode number (spec 06 §3.7), and those of the kernel."""

import ctypes
import errno
import os
import struct
from pathlib import Path

from tests.mounted.cluster import Cluster

LIBC = ctypes.CDLL(None, use_errno=True)


def opened(mount: Path, handle: bytes | int) -> tuple[int, str] | int:
    """Return inode number and contents of the file of a handle or inode number, or the error number."""
    if isinstance(handle, int):
        handle = struct.pack("<IiQQ", 16, 0x81, handle, 0)
    root = os.open(mount, os.O_RDONLY)
    fd = LIBC.open_by_handle_at(root, handle, os.O_RDONLY)
    os.close(root)
    if fd < 0:
        return ctypes.get_errno()
    try:
        path = Path(f"/proc/self/fd/{fd}")
        return os.fstat(fd).st_ino, " ".join(os.listdir(fd)) if path.is_dir() else os.read(fd, 99).decode()
    finally:
        os.close(fd)


def handle_of(path: Path) -> bytes:
    handle = ctypes.create_string_buffer(struct.pack("=I", 128), 136)
    assert LIBC.name_to_handle_at(-100, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    return handle.raw


def test_handles_open_inodes_that_have_links(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    here = cluster.mount(volume, 0, "wait=30").directory
    (here / "a/b").mkdir(parents=True)
    for name in ("a/b/file", "deleted", "unlinked"):
        (here / name).write_text(name)
    directory, file, deleted, unlinked = ((here / n).stat().st_ino for n in ("a/b", "a/b/file", "deleted", "unlinked"))
    with (here / "unlinked").open():
        (here / "unlinked").unlink()
        (here / "deleted").unlink()
        cluster.run("scoutfs", "sync", str(here))
        others = [cluster.mount(volume, None, how, name=how[:2]).directory for how in ("wait=30", "ro,wait=30")]
        for mount in (here, *others):
            assert opened(mount, file) == opened(mount, handle_of(here / "a/b/file")) == (file, "a/b/file")
            assert opened(mount, directory) == (directory, "file")
            assert opened(mount, handle_of(here)) == (1, "a")
            assert opened(mount, handle_of(mount / ".scoutfs/fsid"))[1] == (here / ".scoutfs/fsid").read_text()
            for ino in (deleted, 0, 1, 1 << 40, 2**63 - 1, 2**63 + 99_999, 2**64 - 1):
                assert opened(mount, ino) == errno.ESTALE, ino
            assert (mount / ".scoutfs/errors").read_text() == ""
        assert [opened(mount, unlinked) for mount in others] == [errno.ESTALE] * 2
