"""`tokens_memmap.py DIR [pause|check]` stores an array for each token of the input, and answers "ok" or the error.

Runs with the Python of Debian, which has numpy.  With "pause", it also answers "ok" while the array is dirty, and waits
for another line.  With "check", it prints the tokens of the finished arrays, and fails if one is wrong.
"""

import contextlib
import os
import sys
import zlib
from pathlib import Path

import numpy

LENGTH = 1 << 19


def values(token):
    return numpy.arange(LENGTH, dtype="u4") + numpy.uint32(zlib.crc32(token.encode()))


def store(directory, token):
    array = numpy.memmap(path := directory / f"{token}.new", "u4", "w+", shape=LENGTH)
    array[:] = values(token)
    for other in directory.glob("*.new"):  # takes the locks of the arrays that other hosts are filling
        with contextlib.suppress(FileNotFoundError):
            other.stat()
    if sys.argv[2:] == ["pause"]:
        print("ok", flush=True)
        sys.stdin.readline()
    array.flush()
    path.rename(path.with_suffix(".done"))
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


if __name__ == "__main__":
    if sys.argv[2:] == ["check"]:
        for done in Path(sys.argv[1]).glob("*.done"):
            if not numpy.array_equal(numpy.memmap(done, "u4", "r"), values(done.stem)):
                sys.exit(f"{done} has wrong values")
            print(done.stem)
        sys.exit()
    for line in sys.stdin:
        try:
            store(Path(sys.argv[1]), line.strip())
            print("ok", flush=True)
        except OSError as error:
            print(repr(error), flush=True)
