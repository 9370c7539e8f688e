"""System calls of other threads."""

import os
import subprocess
import threading

import pytest

from scoutfs.host import linux
from scoutfs.mount.callers import call_numbers, threads
from scoutfs.mount.callers.threads import Calls, SystemCall
from scoutfs.mount.host import syscalls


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


on_x86_64 = pytest.mark.skipif(os.uname().machine != "x86_64", reason="uses the system call numbers of x86_64")


@on_x86_64
def test_the_compiled_numbers_are_those_of_the_abi():
    assert call_numbers.ARE_KNOWN
    assert (call_numbers.OPENAT, call_numbers.UTIMENSAT, call_numbers.MSYNC) == (257, 280, 26)
    assert set(call_numbers.TRUNCATES) == {76, 77}
    assert set(call_numbers.WRITES) == {1, 18, 20, 40, 209, 275, 296, 326, 328}
    assert set(call_numbers.SILENT_SYNCS) == {162, 165, 166, 431}
    assert set(call_numbers.POPULATING) == {9, 25, 149, 151, 216, 325}
    # -1 stands for a page fault, so the missing _llseek must not get that number.
    assert {number for number in call_numbers.UNDER_INODE_LOCK if number >= -1} == {8, 190, 199}


def numbers_in_headers(*names: str) -> list[int]:
    command = ["cc", "-E", "-P", "-include", "sys/syscall.h", "-"]
    output = subprocess.check_output(command, input=" ".join(f"__NR_{name}" for name in names), text=True, timeout=60)
    return [int(word) for word in output.split()[-len(names) :]]


@pytest.mark.parametrize("module", [linux, syscalls])
def test_the_numbers_in_modules_that_need_no_compiler_match_the_headers(module):
    ours = {name.removeprefix("_SYS_").lower(): it for name, it in vars(module).items() if name.startswith("_SYS_")}
    assert ours
    assert list(ours.values()) == numbers_in_headers(*ours)


def test_a_write_is_told_from_a_truncate():
    pwrite, ftruncate = numbers_in_headers("pwrite64", "ftruncate")
    assert threads.truncated_size(b"%d 0x3 0x10 0x0" % ftruncate) == 16
    assert threads.is_write(b"%d 0x3 0x0 0x1000" % pwrite)
    assert not threads.is_write(b"%d 0x3 0x0 0x0" % ftruncate)


@on_x86_64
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
        assert await threads.holds_inode_lock(os.getpid(), device, status.st_ino) is holds
        assert not await threads.holds_inode_lock(os.getpid(), "0:0", status.st_ino)
