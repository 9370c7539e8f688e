"""FUSE filesystem as any user may run one: its only file never answers some requests."""

import contextlib
import ctypes
import errno
import os
import stat
import struct
import threading
from collections.abc import Container, Iterator
from pathlib import Path

LOOKUP, FORGET, GETATTR, OPEN, READ, WRITE, FLUSH, INIT, INTERRUPT, BATCH_FORGET = 1, 2, 3, 14, 15, 16, 25, 26, 36, 42
_LIBC = ctypes.CDLL(None, use_errno=True)
_MNT_FORCE, _MNT_DETACH = 1, 2


@contextlib.contextmanager
def stalling_file(directory: Path, stalls: Container[int] = (WRITE, FLUSH)) -> Iterator[tuple[Path, list[int]]]:
    """Mount the filesystem; yield its file of one page, and the opcodes of the stalled requests, which end with it."""
    directory.mkdir()
    fd, stalled = os.open("/dev/fuse", os.O_RDWR), list[int]()
    options = f"fd={fd},rootmode=40000,user_id=0,group_id=0,allow_other".encode()
    assert not _LIBC.mount(b"stalling", bytes(directory), b"fuse", 0, options), os.strerror(ctypes.get_errno())
    thread = threading.Thread(target=_serve, args=(fd, stalls, stalled), daemon=True)
    thread.start()
    try:
        yield directory / "file", stalled
    finally:
        _LIBC.umount2(bytes(directory), _MNT_FORCE | _MNT_DETACH)
        thread.join(10)
        os.close(fd)


def _serve(fd: int, stalls: Container[int], stalled: list[int]) -> None:
    with contextlib.suppress(OSError):
        while True:
            _, opcode, unique, node = struct.unpack_from("=IIQQ", os.read(fd, 1 << 17))
            is_root = opcode == GETATTR and node == 1
            mode = (stat.S_IFDIR if is_root else stat.S_IFREG) | 0o777
            attributes = struct.pack("=QQ44xII20x", 1 if is_root else 2, 4096, mode, 1)
            replies = {
                INIT: struct.pack("=4I4xI40x", 7, 31, 0, 0, 4096),
                LOOKUP: struct.pack("=Q8xQQ8x", 2, 1000, 1000) + attributes,
                GETATTR: struct.pack("=Q8x", 1000) + attributes,
                OPEN: bytes(16),
                READ: bytes(4096),
            }
            if opcode in stalls:
                stalled.append(opcode)
            elif opcode not in (FORGET, BATCH_FORGET, INTERRUPT):
                reply = replies.get(opcode, b"")
                os.write(fd, struct.pack("=IiQ", 16 + len(reply), 0 if reply else -errno.ENOSYS, unique) + reply)
