"""Program that writes replies to the kernel for `scoutfs.mount.host.direct_replies`; it imports nothing of the mount.

Each byte on the socket 0 names a slot in the file 3.  The reply there goes to the FUSE descriptor 1, and the byte back.
"""

import mmap
import os
import sys

SLOTS, SLOT_SIZE = 16, (1 << 20) + 4096


def reply_in(memory: memoryview, slot: int) -> memoryview:
    """Return the reply in a slot, whose header begins with its size."""
    rest = memory[slot * SLOT_SIZE :]
    return rest[: int.from_bytes(rest[:4], sys.byteorder)]


def serve() -> None:
    """Pass replies on until the socket or the connection ends."""
    os.closerange(4, os.sysconf("SC_OPEN_MAX"))
    os.chdir("/")
    memory = memoryview(mmap.mmap(3, 0))
    while slots := os.read(0, SLOTS):
        for slot in slots:
            os.write(1, reply_in(memory, slot))
        os.write(0, slots)


if __name__ == "__main__":
    serve()
