"""System calls of other threads."""

from __future__ import annotations

import os
import threading
from types import SimpleNamespace

import pytest

from scoutfs.mount.callers import threads
from scoutfs.mount.callers.threads import Calls, SystemCall


async def test_an_unreadable_system_call_hides_no_other_thread_and_blocks_only_one_worker(monkeypatch):
    released, reads = threading.Event(), list[int]()

    def call(tid: int) -> SystemCall:
        reads.append(tid)
        if tid == 2:
            released.wait()
        return SystemCall(b"1")

    monkeypatch.setattr(threads, "_call", call)
    monkeypatch.setattr(threads, "PATIENCE", 0.3)
    calls = Calls()
    try:
        for _ in range(2):
            assert (await calls.of([1, 2, 3])).keys() == {1, 3}
        assert reads.count(2) == 1
    finally:
        released.set()


@pytest.mark.parametrize(
    ("machine", "pwrite", "ftruncate"),
    [
        ("x86_64", 18, 77),
        ("aarch64", 68, 46),
        ("riscv64", 68, 46),
        ("loongarch64", 68, 46),
        ("ppc64le", 180, 93),
        ("s390x", 181, 93),
    ],
)
def test_a_write_is_told_from_a_truncate_on_each_architecture(monkeypatch, machine: str, pwrite: int, ftruncate: int):
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(machine=machine))
    assert threads.is_write(b"%d 0x3 0x0 0x1000" % pwrite)
    assert not threads.is_write(b"%d 0x3 0x0 0x0" % ftruncate)


@pytest.mark.parametrize(
    ("call", "holds"),
    [
        ("8 {fd} 0x0 0x2 0x0 0x0 0x0 0x7ffc12345678 0x7f0012345678\n", True),
        ("8 {other} 0x0 0x2 0x0 0x0 0x0 0x7ffc12345678 0x7f0012345678\n", False),
        ("280 {fd} 0x0 0x0 0x0 0x0 0x0 0x7ffc12345678 0x7f0012345678\n", True),
        ("280 {fd} 0x5000 0x0 0x0 0x0 0x0 0x7ffc12345678 0x7f0012345678\n", False),
        ("188 0x5000 0x6000 0x0 0x0 0x0 0x0 0x7ffc12345678 0x7f0012345678\n", False),
        ("0 {fd} 0x0 0x2 0x0 0x0 0x0 0x7ffc12345678 0x7f0012345678\n", False),
        ("199 {fd} 0xffd01234 0x0 0x0 0x0 0x0 0xffd01200 0xf7f01234\n", False),
        ("-1 0x7ffc12345678 0x7f0012345678\n", False),
        ("", False),
    ],
    ids=["lseek", "another file", "futimens", "utimensat", "setxattr", "read", "32-bit", "page fault", "hidden"],
)
async def test_only_a_recognized_system_call_counts_as_holding_the_inode_lock(call: str, holds: bool, monkeypatch):
    """Through overlayfs, a call on a path or on another file sends a GETATTR without the lock of our inode."""
    with open(__file__, "rb") as file, open(threads.__file__, "rb") as other:
        line = call.format(fd=hex(file.fileno()), other=hex(other.fileno())).encode()
        status = os.fstat(file.fileno())
        device = f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}"
        monkeypatch.setattr(threads, "_read", lambda tid, name: line)
        monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(machine="x86_64"))
        assert await threads.holds_inode_lock(os.getpid(), device, status.st_ino) is holds
        assert not await threads.holds_inode_lock(os.getpid(), "0:0", status.st_ino)
