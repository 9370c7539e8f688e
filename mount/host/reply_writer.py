"""The helper program that writes FUSE replies for `scoutfs.mount.host.direct_replies`.  It imports no ScoutFS code.

Descriptor 0 is a socket, 1 is the FUSE connection, and 3 is a shared memory file that is divided into slots.  Each byte
received on the socket is a slot number.  The program writes the reply in that slot to the kernel, then echoes the byte.
"""

import mmap
import os
import sys

SLOTS = 16
SLOT_SIZE = (1 << 20) + 4096


def reply_in(memory: memoryview, slot: int) -> memoryview:
    """Return the reply stored in a slot.  Its length is the first field of its header."""
    rest = memory[slot * SLOT_SIZE :]
    return rest[: int.from_bytes(rest[:4], sys.byteorder)]


def serve() -> None:
    """Forward replies to the kernel until the socket or the FUSE connection is closed."""
    os.closerange(4, os.sysconf("SC_OPEN_MAX"))
    os.chdir("/")
    memory = memoryview(mmap.mmap(3, 0))
    while slots := os.read(0, SLOTS):
        for slot in slots:
            os.write(1, reply_in(memory, slot))
        os.write(0, slots)


if __name__ == "__main__":
    serve()
