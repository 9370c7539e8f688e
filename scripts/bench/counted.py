"""`scoutfs` with meters, for `python counted.py FILE ARGUMENT...`.

FILE has two 64-bit numbers: the ioctls of the command and its children so far, and in the end its peak RSS in KiB.
"""

import mmap
import sys
from pathlib import Path

from scoutfs import launch
from scoutfs.host import linux


def main() -> object:
    def counted(fd: int, number: int, address: int) -> int:
        meters[0] += 1
        return ioctl(fd, number, address)

    with open(sys.argv.pop(1), "r+b") as file:
        meters = memoryview(mmap.mmap(file.fileno(), 16)).cast("Q")
    ioctl, linux.ioctl = linux.ioctl, counted
    try:
        return launch.scoutfs()
    finally:
        meters[1] = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


if __name__ == "__main__":
    sys.exit(main())
