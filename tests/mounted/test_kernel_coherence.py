"""The kernel's caches while another mount changes the volume and locks are revoked."""

import contextlib
import ctypes
import mmap
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from scoutfs.host.scheduling import is_blocked
from scoutfs.mount.kernel_cache.file_size import PATIENCE
from tests.conformance.coherence import syscalls
from tests.mounted.cluster import wait_until
from tests.mounted.memory import MemoryMount, memory_mount

NULL, READ = 0, 1


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[MemoryMount]:
    with memory_mount(tmp_path / "mnt") as mounted:
        yield mounted


def other_mount(mount: MemoryMount, ino: int, *command: object) -> None:
    """Revoke the lock of an inode for another mount, which changes something and releases the lock."""
    mount.tell("lose", ino, NULL)
    mount.tell(*command)
    mount.tell("grant", ino)


def make(mount: MemoryMount, name: str, contents: str) -> tuple[Path, int]:
    path = mount.directory / name
    path.write_text(contents)
    return path, path.stat().st_ino


def test_changes_to_data_and_attributes_by_another_node(mount: MemoryMount):
    path, ino = make(mount, "file", "....contents")
    with open(path) as file:
        for number in range(30):
            before = path.stat()
            other_mount(mount, ino, "write", ino, 0, f"{number:04d}")
            file.seek(0)
            assert file.read() == f"{number:04d}contents"
            after = path.stat()
            assert after.st_mtime_ns > before.st_mtime_ns
            other_mount(mount, ino, "chmod", ino, 0o600 + number % 8)
            assert path.stat().st_mode == 0o100600 + number % 8


def test_a_blocked_read_of_a_truncated_range_returns_no_zeros(mount: MemoryMount):
    path, ino = make(mount, "file", "x" * 20_000)
    answers: list[bytes] = []

    def read(fd: int) -> None:
        answers.append(os.pread(fd, 20_000, 0))

    for size in (15_000, 10_000, 4096, 100):
        with open(path, "rb", buffering=0) as file:
            assert path.stat().st_size > size
            mount.tell("hold back")
            reader = threading.Thread(target=read, args=(file.fileno(),))
            reader.start()
            wait_until(lambda: "read" in mount.control("requests"), "a blocked read")
            mount.tell("lose", ino, NULL)
            mount.tell("truncate", ino, size)
            mount.tell("grant", ino)
            mount.tell("release")
            reader.join(30)
            assert answers.pop() == b"x" * size
            # the next reader has to ask again
            other_mount(mount, ino, "chmod", ino, 0o600)


@pytest.mark.parametrize("call", ["lseek", "setxattr"])
@pytest.mark.real_kernel
def test_a_call_that_holds_the_inode_lock_gets_the_size_of_a_shrunk_file_promptly(mount: MemoryMount, call: str):
    """Rule caller_holds_lock.  The node must detect these calls in /proc, or it waits for their own inode lock."""
    path, ino = make(mount, "file", "x" * 20_000)
    with open(path, "r+b", buffering=0) as file:
        for size in (15_000, 4096, 100):
            other_mount(mount, ino, "truncate", ino, size)
            begun = time.monotonic()
            if call == "setxattr":
                os.setxattr(file.fileno(), "user.name", b"value")
            assert file.seek(0, os.SEEK_END) == size
            assert time.monotonic() - begun < PATIENCE


def test_a_store_survives_after_a_write_whose_last_page_was_evicted(mount: MemoryMount):
    """Rule drop_refills.  The writer keeps that page locked, which must not delay the drop of other pages."""
    page = mmap.PAGESIZE
    path, ino = make(mount, "file", "o" * 16 * page)
    with open(path, "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapping, ThreadPoolExecutor(1) as other:
        fd = file.fileno()
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
        for _ in range(4):
            other_mount(mount, ino, "write", ino, 10 * page, "x")
            for offset in (page, 0):
                other.submit(os.pread, fd, 10, offset).result()
            os.posix_fadvise(fd, page, page, os.POSIX_FADV_DONTNEED)
            os.pwrite(fd, b"w" * (page + 100), 0)
            mapping[:4] = b"mmap"
            other_mount(mount, ino, "write", ino, 10 * page, "x")  # writes the page back, and drops it
            assert os.pread(fd, 5, 0) == b"mmapw"


def test_a_read_during_an_append_elsewhere_returns_the_old_data(mount: MemoryMount):
    path, ino = make(mount, "file", "x" * 100)
    answers: list[bytes] = []
    with open(path, "rb", buffering=0) as file:
        other_mount(mount, ino, "write", ino, 100, "y" * 100)
        mount.tell("hold back")
        reader = threading.Thread(target=lambda: answers.append(os.pread(file.fileno(), 100, 100)))
        reader.start()
        wait_until(lambda: "getattr(" in mount.control("requests"), "asking for the size")
        other_mount(mount, ino, "write", ino, 200, "z" * 100)
        mount.tell("release")
        reader.join(30)
    assert answers == [b"y" * 100]


def test_data_appended_by_another_node_can_be_read_through_a_mapping(mount: MemoryMount):
    """A page fault behind the kernel's size gives SIGBUS, so a fault for any other page has to bring the size."""
    path, ino = make(mount, "file", "x" * 100)
    read = """
import ctypes, os, sys
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
at = libc.mmap(None, 1 << 20, 1, 1, os.open(sys.argv[1], os.O_RDONLY), 0)
for offset in 0, 8192:
    ctypes.string_at(at, 1)
    print(ctypes.string_at(at + offset, 1).decode(), flush=True)
    input()
"""
    command = [sys.executable, "-I", "-c", read, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdin is not None
        assert reader.stdout is not None
        assert reader.stdout.readline() == "x\n"
        other_mount(mount, ino, "write", ino, 100, "y" * 10_000)
        reader.stdin.write("\n")
        reader.stdin.flush()
        assert reader.stdout.readline() == "y\n"
        reader.stdin.close()
        reader.wait(20)


def test_a_file_whose_size_was_probed_is_deleted(mount: MemoryMount):
    """The dentry of a probe must not keep the inode cached."""
    path, ino = make(mount, "file", "contents")
    with open(path, "rb", buffering=0) as file:
        other_mount(mount, ino, "truncate", ino, 3)
        assert os.pread(file.fileno(), 8, 0) == b"con"
    path.unlink()
    wait_until(lambda: not mount.tell("exists", ino), "its deletion")


def fill(mount: MemoryMount) -> None:
    with open(mount.directory / "filler", "wb", buffering=0) as filler, contextlib.suppress(OSError):
        while filler.write(bytes(4096)):
            pass


def test_a_failed_direct_write_keeps_data_appended_by_another_node(tmp_path: Path):
    """After the failure the kernel requests a truncate to the size that it knows."""
    with memory_mount(tmp_path / "mnt", 100) as mount:
        path, ino = make(mount, "file", "x" * 4096)
        with open(os.open(path, os.O_RDWR | os.O_DIRECT), "r+b", buffering=0) as file:
            other_mount(mount, ino, "write", ino, 4096, "y" * 4096)
            fill(mount)
            with mmap.mmap(-1, 4096) as page, pytest.raises(OSError, match="No space"):
                os.pwrite(file.fileno(), page, 1 << 20)
        assert path.read_text() == "x" * 4096 + "y" * 4096


@pytest.mark.real_kernel
@pytest.mark.parametrize("write", [syscalls.write_by_aio, syscalls.write_by_io_uring], ids=["aio", "io_uring"])
@pytest.mark.parametrize(("allocated", "length"), [(0, 8192), (4 << 20, (4 << 20) + 4096)], ids=["start", "end"])
def test_a_partly_failed_direct_write_keeps_data_appended_by_another_node(tmp_path: Path, write, allocated, length):
    """Only one block at the start or the end has space.  The kernel fails the whole write, and keeps its old size."""
    if write is syscalls.write_by_io_uring and not syscalls.has_io_uring():
        pytest.skip("io_uring is disabled")
    offset = 1 << 20
    with memory_mount(tmp_path / "mnt", 100) as mount, mmap.mmap(-1, length) as buffer:
        path, ino = make(mount, "file", "x" * 4096)
        with open(os.open(path, os.O_RDWR | os.O_DIRECT), "r+b", buffering=0) as file:
            syscalls.fallocate(file.fileno(), syscalls.KEEP_SIZE, offset + allocated, 4096)
            other_mount(mount, ino, "write", ino, 4096, "y" * 4096)
            fill(mount)
            with pytest.raises(OSError, match=r"No space|Input/output"):
                write(file.fileno(), ctypes.addressof(ctypes.c_char.from_buffer(buffer)), length, offset)
            assert path.read_text() == ("x" * 4096 + "y" * 4096).ljust(offset + allocated + 4096, "\0")


@pytest.mark.real_kernel
def test_a_program_can_truncate_a_file_after_its_direct_write_has_failed(tmp_path: Path):
    """The write goes to a hole, so the kernel has nothing to clean up."""
    with memory_mount(tmp_path / "mnt", 100) as mount, mmap.mmap(-1, 4096) as page:
        path, ino = make(mount, "file", "x" * 4096)
        with open(os.open(path, os.O_RDWR | os.O_DIRECT), "r+b", buffering=0) as file:
            file.truncate(8192)
            other_mount(mount, ino, "write", ino, 8192, "y" * 4096)
            fill(mount)
            with pytest.raises(OSError, match="No space"):
                os.pwrite(file.fileno(), page, 4096)
            file.truncate(8192)
        assert path.stat().st_size == 8192


def test_names_created_and_removed_by_another_node(mount: MemoryMount):
    root = mount.directory.stat().st_ino
    new = mount.directory / "new"
    for _ in range(20):
        assert not new.exists()
        assert os.listdir(mount.directory) == []
        other_mount(mount, root, "create", root, "new")
        assert new.exists()
        assert os.listdir(mount.directory) == ["new"]
        other_mount(mount, root, "unlink", root, "new")


def test_a_name_that_was_moved_into_a_contended_directory_is_removed_by_another_node(mount: MemoryMount):
    """The dentry keeps the timeout that it had in its old directory."""
    path, file_ino = make(mount, "file", "contents")
    os.link(path, path.with_name("link"))
    mount.tell("skip group")
    (spool := mount.directory / "spool").mkdir()
    ino = spool.stat().st_ino
    other_mount(mount, ino, "create", ino, "other")
    path = path.rename(spool / "file")
    mount.tell("lose", file_ino, NULL)
    other_mount(mount, ino, "unlink", ino, "file")
    mount.tell("grant", file_ino)
    assert not path.exists()


def test_a_mapping_is_written_back_and_sees_writes_of_another_node(mount: MemoryMount):
    path, ino = make(mount, "mapped", "0" * 10_000)
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 10_000) as mapped:
        for number in range(20):
            mapped[5000:5004] = b"%04d" % number
            # the store has sent no request to the mount
            mount.tell("lose", ino, NULL)
            assert mount.tell("read", ino)[5000:5004] == f"{number:04d}"
            mount.tell("write", ino, 9000, f"{number:04d}")
            mount.tell("grant", ino)
            assert mapped[9000:9004] == b"%04d" % number


def test_a_store_to_a_mapping_after_a_downgrade_takes_the_lock(mount: MemoryMount):
    path, ino = make(mount, "mapped", "0" * 10_000)
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 10_000) as mapped:
        mapped[1:2] = b"1"
        mount.tell("lose", ino, READ)
        assert mount.tell("read", ino)[:3] == "010"
        mount.tell("grant", ino)
        assert mapped[:3] == b"010"


def test_the_kernel_sends_no_requests_for_cached_data_under_a_lock(mount: MemoryMount):
    path, _ = make(mount, "file", "contents")
    with open(path, "rb", buffering=0) as file:
        assert file.read() == b"contents"
        assert sorted(os.listdir(mount.directory)) == ["file"]
        path.stat()
        mount.tell("hold back")
        # a request would block now
        assert os.fstat(file.fileno()).st_size == 8
        assert os.pread(file.fileno(), 100, 0) == b"contents"
        assert mount.control("requests") == ""
        mount.tell("release")


def test_pages_stay_cached_after_a_write(mount: MemoryMount):
    path, _ = make(mount, "file", "x" * 20_000)
    with open(path, "r+b", buffering=0) as file:
        file.read()
        os.pwrite(file.fileno(), b"new", 5000)
        mount.tell("hold back")
        # a request would block now
        assert os.pread(file.fileno(), 10_000, 0) == b"x" * 5000 + b"new" + b"x" * 4997
        mount.tell("release")


def test_a_listing_stays_cached_while_the_lock_is_held(mount: MemoryMount):
    # created through another mount, so that the kernel knows them only from the listing, which has several replies
    for number in range(2000):
        mount.tell("create", mount.directory.stat().st_ino, f"f{number}")
    names = os.listdir(mount.directory)
    assert len(names) == 2000
    mount.tell("hold back")
    assert os.listdir(mount.directory) == names
    assert mount.control("requests") == ""
    mount.tell("release")
    (mount.directory / "f7").unlink()
    (mount.directory / "f8").rename(mount.directory / "new")
    assert sorted(os.listdir(mount.directory)) == sorted({*names, "new"} - {"f7", "f8"})


def test_a_listing_is_current_even_if_the_mtime_is_unchanged(mount: MemoryMount):
    """Programs that copy trees reset the times of a directory after they have filled it."""
    directory = mount.directory / "d"
    directory.mkdir()
    ino = directory.stat().st_ino
    names: list[str] = []
    for number in range(20):
        before = directory.stat().st_mtime_ns
        assert sorted(os.listdir(directory)) == names
        mount.tell("lose", ino, NULL)
        mount.tell("create", ino, f"f{number:02d}")
        mount.tell("date", ino, before)
        mount.tell("grant", ino)
        assert directory.stat().st_mtime_ns == before
        names.append(f"f{number:02d}")
        assert sorted(os.listdir(directory)) == names


def test_seek_data_and_seek_hole_stay_within_the_file(mount: MemoryMount):
    path, _ = make(mount, "file", "x" * 5000)
    with open(path, "rb") as file:
        assert os.lseek(file.fileno(), 4999, os.SEEK_DATA) == 4999
        assert os.lseek(file.fileno(), 0, os.SEEK_HOLE) == 5000
        for offset in (-1, -(1 << 63), 5000, (1 << 63) - 1):
            for whence in (os.SEEK_DATA, os.SEEK_HOLE):
                with pytest.raises(OSError, match="No such device or address"):
                    os.lseek(file.fileno(), offset, whence)


def test_fsync_works_on_directories(mount: MemoryMount):
    make(mount, "new", "")
    before = mount.tell("commits")
    for path, commits in ((mount.directory, 1), (mount.directory / ".scoutfs", 1)):
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        os.fsync(fd)
        os.close(fd)
        assert mount.tell("commits") == before + commits


def test_blocked_lookups_do_not_lock_the_directory(mount: MemoryMount):
    mount.tell("hold back")
    processes = [subprocess.Popen(["stat", mount.directory / name], stderr=subprocess.DEVNULL) for name in "abc"]
    wait_until(lambda: all(f"of thread {it.pid}\n" in mount.control("requests") for it in processes), "all to wait")
    # so each of them can be interrupted, even the last one
    for process in reversed(processes):
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == -signal.SIGINT
    mount.tell("release")


def test_readers_continue_while_locks_are_revoked(mount: MemoryMount):
    """Reads that wait for a lock keep their pages locked, which must not block its revocation."""
    size = 1 << 20
    path, ino = make(mount, "large", "x" * size)
    ended = threading.Event()
    failures: list[str] = []

    def read() -> None:
        with open(path, "rb") as file:
            while not ended.is_set():
                file.seek(0)
                if file.read().count(b"x") != size:
                    failures.append("short")

    readers = [threading.Thread(target=read) for _ in range(4)]
    for reader in readers:
        reader.start()
    try:
        deadline = time.monotonic() + 60
        for _ in range(60):
            mount.tell("lose", ino, NULL)
            mount.tell("grant", ino)
            assert time.monotonic() < deadline
    finally:
        ended.set()
        for reader in readers:
            reader.join(30)
    assert failures == []


def test_blocked_callers_are_listed_and_can_be_killed(mount: MemoryMount):
    path, _ = make(mount, "file", "contents")
    mount.tell("hold back")
    with subprocess.Popen(["touch", path.with_name("new")]) as process:
        wait_until(lambda: f"of thread {process.pid}" in mount.control("requests"), "a request that waits")
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == -signal.SIGINT
    wait_until(lambda: mount.control("requests") == "", "its end")
    mount.tell("release")
    assert sorted(os.listdir(mount.directory)) == ["file"]


def test_an_unlinked_open_file_exists_until_it_is_closed(mount: MemoryMount):
    path, ino = make(mount, "file", "contents")
    with open(path) as file:
        path.unlink()
        assert file.read() == "contents"
        assert os.fstat(file.fileno()).st_nlink == 0
        assert mount.tell("exists", ino)
    wait_until(lambda: not mount.tell("exists", ino), "its deletion")


def test_an_older_kernel_evicts_deleted_inodes_and_keeps_those_in_use(tmp_path: Path):
    """No mount can delete a file and free its blocks while a kernel caches the inode."""
    with memory_mount(tmp_path / "mnt", 1 << 20, "older-kernel") as mount:
        _, ino = make(mount, "file", "contents")
        directory, dir_ino = mount.directory / "directory", mount.directory.stat().st_ino
        directory.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", directory], check=True, timeout=30)
        try:
            (directory / "inside").touch()
            other_mount(mount, ino, "unlink", dir_ino, "file")
            mount.tell("want deletion", ino)
            wait_until(lambda: not mount.tell("exists", ino), "its deletion")
            assert os.listdir(directory) == ["inside"]
        finally:
            subprocess.run(["umount", "-l", directory], check=True, timeout=30)


@pytest.mark.parametrize("is_locked", [False, True])
def test_dentries_are_cached_until_their_lock_is_revoked_and_submounts_survive(mount: MemoryMount, is_locked: bool):
    with contextlib.ExitStack() as stack:
        top, root = mount.directory, mount.directory.stat().st_ino
        (top / "below").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", top / "below"], check=True, timeout=30)
        stack.callback(subprocess.run, ["umount", "-l", top / "below"], timeout=30)
        mount.tell("skip group")
        _, slow = make(mount, "slow", "")
        if is_locked:
            mount.tell("create", root, "unseen")
            mount.tell("lose", slow, NULL)
            # this lookup holds the inode lock of the directory
            looker = stack.enter_context(subprocess.Popen(["test", "-e", top / "unseen"]))
            stack.callback(mount.tell, "grant", slow)
            wait_until(lambda: f"of thread {looker.pid}" in mount.control("requests"), "a blocked lookup")

        names: list[Path] = []

        def misses_a_name() -> bool:
            names.append(path := top / f"new{len(names)}")
            assert not path.exists()
            mount.tell("create", root, path.name)  # without a revocation
            return not path.exists()

        wait_until(misses_a_name, "a cached dentry")
        mount.tell("lose", root, NULL)
        mount.tell("grant", root)
        if is_locked:
            # while the notification is still blocked, only a valid dentry would give an answer
            finder = subprocess.Popen(["test", "-e", names[-1]])
            status = Path(f"/proc/{finder.pid}/status")
            wait_until(lambda: re.search(r"State:\t[DZ]", status.read_text()), "a blocked or finished lookup")
            mount.tell("grant", slow)
            assert finder.wait(30) == 0
        assert names[-1].exists()
        assert os.path.ismount(top / "below")


@pytest.mark.parametrize("where", [".", "directory"])
def test_a_create_that_waits_for_the_revoked_lock_leaves_no_stale_dentry(mount: MemoryMount, where: str):
    """The create holds the inode lock of the directory, so that no dentry in it can expire."""
    (directory := mount.directory / where).mkdir(exist_ok=True)
    ino = directory.stat().st_ino
    (mount.directory / "below").mkdir()
    with contextlib.ExitStack() as stack:
        subprocess.run(["mount", "-t", "tmpfs", "none", mount.directory / "below"], check=True, timeout=30)
        stack.callback(subprocess.run, ["umount", "-l", mount.directory / "below"], timeout=30)
        mount.tell("lose", ino, READ)
        assert not (directory / "theirs").exists()
        creator = stack.enter_context(subprocess.Popen(["mkdir", directory / "mine"]))
        stack.callback(mount.tell, "grant", ino)
        wait_until(lambda: "mkdir(" in mount.control("requests"), "a blocked mkdir")

        mount.tell("lose", ino, NULL)
        mount.tell("create", ino, "theirs")
        mount.tell("grant", ino, READ)
        finder = subprocess.Popen(["test", "-e", directory / "theirs"])
        wait_until(lambda: finder.poll() is not None or is_blocked(finder.pid), "its walk")
        mount.tell("grant", ino)
        assert (creator.wait(30), finder.wait(30)) == (0, 0)
        assert os.path.ismount(mount.directory / "below")


def test_a_file_replaced_by_a_rename_is_deleted(mount: MemoryMount):
    path, _ = make(mount, "file", "new")
    victim, ino = make(mount, "victim", "old")
    path.rename(victim)
    assert victim.read_text() == "new"
    wait_until(lambda: not mount.tell("exists", ino), "its deletion")


def test_fsync_commits_changes(mount: MemoryMount):
    path, _ = make(mount, "file", "contents")
    for flags in (os.O_RDWR, os.O_RDONLY, os.O_WRONLY | os.O_APPEND):
        os.utime(path)
        before = mount.tell("commits")
        fd = os.open(path, flags)
        os.fsync(fd)
        assert mount.tell("commits") == before + 1
        os.fsync(fd)
        os.close(fd)
        assert mount.tell("commits") == before + 1, "an inode without changes needs no commit"
    for flags in (os.O_RDWR, os.O_WRONLY):
        before = mount.tell("commits")
        fd = os.open(path, flags | os.O_SYNC)
        os.write(fd, b"x")
        os.close(fd)
        assert mount.tell("commits") > before
    os.rename(path, f"{path}2")
    before = mount.tell("commits")
    fd = os.open(f"{path}2", os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)
    assert mount.tell("commits") == before + 1, "its new name is a change"


def test_a_full_volume_returns_enospc_and_files_can_be_deleted(tmp_path: Path):
    with memory_mount(tmp_path / "mnt", 1000) as mount:
        path, written = mount.directory / "file", 0
        free = os.statvfs(mount.directory).f_bfree
        with open(path, "wb", buffering=0) as file:
            with contextlib.suppress(OSError):
                while written < 1 << 30:
                    written += file.write(os.urandom(300_000))
            with pytest.raises(OSError, match="No space"):
                file.write(bytes(8192))
        assert 3_500_000 < path.stat().st_size == written < 4_096_000
        with open(path, "r+b") as file:
            file.write(b"in place")
        path.unlink()
        wait_until(lambda: os.statvfs(mount.directory).f_bfree == free, "the space")
        path.write_bytes(b"x" * 3_000_000)


def test_a_read_of_offline_data_blocks(mount: MemoryMount):
    path, ino = make(mount, "file", "a" * 4096 + "b" * 5000)
    assert path.read_text().count("a") == 4096
    other_mount(mount, ino, "archive", ino, 12288)
    assert path.stat().st_blocks == 24
    # Each uses another page, because the kernel sends only one request for a page.  The last page comes first, or the
    # readahead of `cat` could take it.
    killed = subprocess.Popen(["dd", f"if={path}", "bs=4096", "skip=2"])
    wait_until(lambda: f"thread {killed.pid}" in mount.control("requests"), "the read of the last page")
    reader = subprocess.Popen(["cat", path], stdout=subprocess.PIPE)
    write = ["dd", f"of={path}", "bs=4096", "seek=1", "conv=notrunc", "status=none"]
    writer = subprocess.Popen(write, stdin=subprocess.PIPE)
    writer.stdin.write(b"written")
    writer.stdin.close()
    waiting = {reader.pid, writer.pid, killed.pid}
    wait_until(lambda: all(f"thread {pid}" in mount.control("requests") for pid in waiting), "all of them to wait")
    # the file stays accessible meanwhile
    assert path.stat().st_size == 9096
    killed.terminate()
    assert killed.wait(10) == -signal.SIGTERM
    other_mount(mount, ino, "stage", ino, "a" * 4096 + "b" * 5000)
    assert writer.wait(10) == 0
    assert len(reader.communicate(timeout=10)[0]) == 9096
    assert path.read_text() == "a" * 4096 + "written" + "b" * 4993


def test_a_private_mapping_of_an_append_only_descriptor_is_coherent(mount: MemoryMount):
    """Such a descriptor bypasses the page cache for read(2) and write(2), but not for mappings."""
    path, ino = make(mount, "file", "....contents")
    with path.open("r+b") as shared, path.open("a+b") as appending:
        private = mmap.mmap(appending.fileno(), 12, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)
        mapped = mmap.mmap(shared.fileno(), 12)
        with private, mapped:
            assert private[:4] == b"...."
            mapped[:4] = b"mine"
            other_mount(mount, ino, "write", ino, 4, "OTHER")
            assert mapped[:] == b"mineOTHERnts"
            mapped[:1] = b"M"
            mapped.flush()
    assert path.read_bytes() == b"MineOTHERnts"
