"""Program that takes turns at a lock: open, lock, start I/O, and release the lock without an unlock.

    lock_turns.py flock|ofd TRANSFER close|exit WITNESS wait|try FILE...

Each turn uses the next FILE, and raises the counter at its end.  A holder creates the directory WITNESS, which is
outside the volume, so a second holder fails.  With `try`, the previous turn must have released the lock.
"""

import ctypes
import fcntl
import mmap
import os
import platform
import struct
import sys

TURNS, SIZE = 12, 8 << 20
WHOLE = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)
IO_SETUP, IO_SUBMIT, IO_GETEVENTS = (206, 209, 208) if platform.machine() == "x86_64" else (0, 2, 4)
syscall = ctypes.CDLL(None).syscall


def read_ahead(fd: int) -> None:
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    os.posix_fadvise(fd, 0, SIZE, os.POSIX_FADV_WILLNEED)


def fault(fd: int) -> object:
    """Return a mapping that reads ahead; it holds the open file beyond the close, and no FLUSH follows its end."""
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    mapping = mmap.mmap(fd, SIZE, prot=mmap.PROT_READ)
    mapping.madvise(mmap.MADV_WILLNEED)
    return mapping


def write_back(fd: int) -> None:
    with mmap.mmap(fd, SIZE) as mapping:
        mapping[: 1 << 18] = bytes(1 << 18)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # starts the write-back


class Aio:
    """Direct read in flight.  As on ext4 it keeps the file open, so deleting the object waits for it."""

    def __init__(self, fd: int) -> None:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
        self.context, self.buffer = ctypes.c_ulong(), mmap.mmap(-1, 1 << 20)
        address = ctypes.addressof(ctypes.c_char.from_buffer(self.buffer))
        block = ctypes.create_string_buffer(struct.pack("=16xHHIQQ24x", 0, 0, fd, address, 1 << 20))
        assert syscall(IO_SETUP, 1, ctypes.byref(self.context)) == 0
        assert syscall(IO_SUBMIT, self.context, 1, ctypes.byref(ctypes.c_void_p(ctypes.addressof(block)))) == 1

    def __del__(self) -> None:
        syscall(IO_GETEVENTS, self.context, 1, 1, ctypes.create_string_buffer(32), None)


TRANSFERS = {"readahead": read_ahead, "mapping": fault, "write-back": write_back, "aio": Aio}


def turn(path: str, *, waits: bool) -> None:
    kind, transfer, end, witness = sys.argv[1:5]
    fd = os.open(path, os.O_RDWR)
    if kind == "flock":
        fcntl.flock(fd, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
    else:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLKW if waits else fcntl.F_OFD_SETLK, WHOLE)
    os.mkdir(witness)
    os.pwrite(fd, b"%8d" % (int(os.pread(fd, 8, SIZE)) + 1), SIZE)
    in_flight = TRANSFERS[transfer](fd)
    os.rmdir(witness)
    if end == "exit":
        os._exit(0)
    os.close(fd)
    del in_flight


def take_turns(paths: list[str], *, waits: bool) -> None:
    for number in range(TURNS):
        if sys.argv[3] == "close":
            turn(paths[number % len(paths)], waits=waits)
        elif pid := os.fork():
            assert os.waitpid(pid, 0)[1] == 0
        else:
            turn(paths[number % len(paths)], waits=waits)


if __name__ == "__main__":
    take_turns(sys.argv[6:], waits=sys.argv[5] == "wait")
