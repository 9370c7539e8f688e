"""Asynchronous direct appends keep their order, even if they have to wait."""

import ctypes
import mmap
import os
import platform
import struct
from pathlib import Path

import pytest

from tests.mounted.cluster import Cluster

MIB = 1 << 20
COUNT = 100
"""Length of the write in MiB, which is more than a node accepts without waiting."""
_CALLS = {"x86_64": (206, 209, 207), "aarch64": (0, 2, 1)}
"""Numbers of io_setup, io_submit and io_destroy."""

pytestmark = pytest.mark.skipif(platform.machine() not in _CALLS, reason="unknown system call numbers")


def append_asynchronously(path: Path, memory: mmap.mmap) -> None:
    setup, submit, destroy = _CALLS[platform.machine()]
    call = ctypes.CDLL(None).syscall
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT | os.O_APPEND), "r+b", 0) as file:
        address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        block = struct.pack("=16xHhIQQ24x", 1, 0, file.fileno(), address, len(memory))
        context = ctypes.c_ulong()
        assert call(setup, 1, ctypes.byref(context)) == 0
        submitted = call(submit, context, ctypes.c_long(1), ctypes.byref(ctypes.c_char_p(block)))
        call(destroy, context)  # waits for the write
        assert submitted == 1


def test_the_parts_of_an_append_stay_in_order(cluster: Cluster) -> None:
    path = cluster.mount(cluster.volume(1, loop=False), 0, "wait=60").directory / "file"
    memory = mmap.mmap(-1, COUNT * MIB)
    for number in range(COUNT):
        memory.write(bytes([number]) * MIB)
    append_asynchronously(path, memory)
    assert list(path.read_bytes()[::MIB]) == list(range(COUNT))
