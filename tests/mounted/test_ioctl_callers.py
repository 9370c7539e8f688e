"""Hostile callers of ioctl(2): each gets the kernel's error number, delays nobody else, and gains no right."""

import contextlib
import fcntl
import json
import mmap
import os
import random
import re
import signal
import struct
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from errno import EACCES, EBADF, EFAULT, EINVAL, EIO, EPERM, EROFS, EXDEV
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format import ioctl as abi
from scoutfs.mount.ioctl.caller import USER_REQUESTS_MAX
from tests.budget import SEED, budget, only_soak, soak
from tests.mounted import ioctl_calls as calls
from tests.mounted.cluster import BIN, Cluster, Mount, Volume, cluster_in, wait_until
from tests.mounted.ioctl_calls import (
    GET_ATTR_X,
    INO_PATH,
    MOVE,
    NOBODY,
    ONES,
    RELEASE,
    SET_ATTR_X,
    STAGE,
    WALK,
    address,
    as_user,
    call,
    ioctl,
    opened,
    stalling_page,
    started,
    stat_more,
    write_pages,
)
from tests.mounted.test_ioctl_vectors import recorded
from tests.mounted.test_ioctls import FAST, scoutfs
from tests.mounted.test_writing import PROJECT, assert_undamaged

MIB = 1 << 20


@pytest.fixture(scope="module")
def volume(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Volume]]:
    """A volume that is checked for damage at the end, and its cluster."""
    with contextlib.contextmanager(cluster_in)(tmp_path_factory.mktemp("callers")) as cluster:
        made = cluster.volume(1, loop=False)
        yield cluster, made
        assert_undamaged(made)


@pytest.fixture(scope="module")
def mount(volume: tuple[Cluster, Volume]) -> Iterator[Mount]:
    """A writable mount with the original's rules."""
    cluster, made = volume
    mount = cluster.mount(made, 0, *FAST, "user_archive")
    yield mount
    assert mount.read("errors") == ""
    mount.umount()


@pytest.fixture
def reader(volume: tuple[Cluster, Volume], mount: Mount) -> Iterator[Mount]:
    """A read-only mount.  It lasts for one test, because an idle node holds back the inode indexes of the others."""
    cluster, made = volume
    reader = cluster.mount(made, None, "wait=30", "ro", name="reader")
    yield reader
    assert reader.read("errors") == ""
    reader.umount()


@pytest.fixture
def top(mount: Mount, request: pytest.FixtureRequest) -> Path:
    (path := mount.directory / request.node.name).mkdir()
    return path


@contextlib.contextmanager
def released(path: Path, data: bytes = b"x" * 4096) -> Iterator[tuple[int, int]]:
    """Yield a descriptor of a new offline file, and its data version."""
    path.write_bytes(data)
    with opened(path, os.O_RDWR) as fd:
        version = stat_more(fd)[0]
        assert call(fd, RELEASE, 0, 1 << 40, version) == 0
        yield fd, version


def walk(fd: int, buffer: int, room: int = 1) -> int:
    return call(fd, WALK, 0, 0, 0, ONES, ONES, 0, buffer, room)


def free_blocks(fd: int, buffer: int) -> int:
    return call(fd, calls.ALLOC_DETAIL, buffer, 99)


def python(code: str, *arguments: object) -> list[str]:
    """Return a command that runs code with the names of `ioctl_calls`."""
    start = f"import sys; sys.path.insert(0, {str(PROJECT)!r}); from tests.mounted.ioctl_calls import *\n"
    return [sys.executable, "-c", start + code, *map(str, arguments)]


def blocked_for(mount: Mount) -> list[float]:
    return [float(seconds) for seconds in re.findall(r"^([\d.]+) s: ioctl", mount.read("requests"), re.MULTILINE)]


def test_bad_and_read_only_addresses(top: Path):
    pages = mmap.mmap(-1, 3 * mmap.PAGESIZE)
    writable, read_only, absent = (address(pages) + number * mmap.PAGESIZE for number in range(3))
    pages[mmap.PAGESIZE] = 1
    for at, protection in ((read_only, mmap.PROT_READ), (absent, 0)):
        assert calls.LIBC.mprotect(calls.ctypes.c_void_p(at), mmap.PAGESIZE, protection) == 0
    with released(top / "file", bytes(8192)) as (fd, version):
        for at in (0, 8, read_only, read_only - 8, absent, 1 << 63, ONES - 7, ONES):
            assert free_blocks(fd, at) == -EFAULT
        assert free_blocks(fd, writable) == 2
        # the number of GET_ATTR_X says that it has no output, and that of GET_QUOTA_RULES that it has no input
        assert ioctl(fd, GET_ATTR_X, read_only) == ioctl(fd, 0x8020E814, absent) == -EFAULT
        assert pages[mmap.PAGESIZE : 2 * mmap.PAGESIZE].rstrip(b"\0") == b"\1"
        assert call(fd, STAGE, version, absent - 4096, 0, 8192) == -EFAULT
        assert stat_more(fd) == (version, 0, 2)
        assert call(fd, STAGE, version, absent - 4096, 0, 4096) == 4096


def test_buffers_in_mappings_of_this_mount(top: Path):
    data = random.Random(1).randbytes(2 * MIB + 5)
    (top / "archive").write_bytes(data)
    with released(top / "file", data) as (fd, version), opened(top / "archive", os.O_RDWR) as archive:
        os.fsync(archive)
        mapped = mmap.mmap(archive, len(data))
        os.posix_fadvise(archive, 0, 0, os.POSIX_FADV_DONTNEED)
        assert started(call, fd, STAGE, version, address(mapped), 0, len(data)).result(60) == len(data)
        assert os.pread(fd, 4 * MIB, 0) == data
        mapped.madvise(mmap.MADV_DONTNEED)
        os.posix_fadvise(archive, 0, 0, os.POSIX_FADV_DONTNEED)
        ino = os.fstat(archive).st_ino
        assert started(call, fd, INO_PATH, ino, 0, 0, address(mapped) + MIB, 999).result(60) == 0
        mapped.close()
    assert (top / "archive").read_bytes()[MIB + 24 :].startswith(f"{top.name}/archive\0".encode())


def test_stalled_buffers_delay_only_their_own_user_and_survive_signals(mount: Mount, top: Path):
    buffer = bytearray(4096)
    old = signal.signal(signal.SIGURG, lambda *_: None)
    with opened(top) as fd:
        with stalling_page() as page:
            stalled = [started(free_blocks, fd, page, uid=NOBODY) for _ in range(USER_REQUESTS_MAX + 4)]
            stalled += [started(free_blocks, fd, page) for _ in range(USER_REQUESTS_MAX + 4)]
            wait_until(lambda: len(blocked_for(mount)) == len(stalled), "the stalled calls")
            for each in stalled:
                signal.pthread_kill(each.thread.ident, signal.SIGURG)
            signalled = max(blocked_for(mount))
            assert as_user(1234, free_blocks, fd, address(buffer)) == free_blocks(fd, address(buffer)) == 2
            write_pages(top / "file", b"others go on")
            os.fsync(fd)
            # other requests end a second after a signal
            wait_until(lambda: min(blocked_for(mount)) > signalled + 1.6, "the time for interrupts")
            assert not any(each.done() for each in stalled)
        assert [each.result(60) for each in stalled] == [2] * len(stalled)
    signal.signal(signal.SIGURG, old)


STALLS = "with stalling_page() as page: call(os.open(sys.argv[1], 0), ALLOC_DETAIL, page, 99)"


def test_a_caller_whose_buffer_stalls_can_be_killed(mount: Mount, top: Path):
    process = mount.cluster.start(*python(STALLS, top))
    wait_until(lambda: blocked_for(mount), "the stalled call")
    process.kill()
    assert process.wait(30) == -signal.SIGKILL


WRITES_LATE = """fd = os.open(sys.argv[1], os.O_RDWR)
mapped = mmap.mmap(fd, 4096)
assert call(fd, RELEASE, 0, 4096, stat_more(fd)[0]) == 0
call(fd, ALLOC_DETAIL, address(mapped), 99)"""


def test_killing_a_caller_aborts_the_copy_of_its_buffer(mount: Mount, top: Path):
    """It would keep the mount busy, and write into the file when that is staged."""
    (top / "file").write_bytes(data := b"x" * 4096)
    process = mount.cluster.start(*python("import mmap\n" + WRITES_LATE, top / "file"))
    wait_until(lambda: " read(" in mount.read("requests"), "the page fault of the copy")
    process.kill()
    assert process.wait(30) == -signal.SIGKILL
    wait_until(lambda: not mount.read("requests"), "the end of the copy", 20)
    with opened(top / "file", os.O_RDWR) as fd:
        assert call(fd, STAGE, stat_more(fd)[0], address(buffer := bytearray(data)), 0, len(buffer)) == 4096
        assert os.pread(fd, 9999, 0) == data


@pytest.mark.parametrize("change", ["stage", "punch", "move into", "move out"])
def test_only_an_archiver_changes_a_privileged_program(top: Path, change: str):
    """It has CAP_FSETID, and restores the program as it was."""
    buffer, capability = bytearray(b"y" * 4096), struct.pack("<5I", 0x02000000, 1 << 13, 0, 0, 0)
    for uid in (0, NOBODY):
        (top / "other").write_bytes(buffer)
        (top / "other").chmod(0o666)
        with released(top / f"program{uid}") as (fd, version), opened(top / "other", os.O_RDWR) as other:
            if change == "move out":
                assert call(fd, STAGE, version, address(buffer), 0, 4096) == 4096
            os.fchmod(fd, 0o6777)
            os.setxattr(fd, "security.capability", capability)
            assert os.fstat(fd).st_mode & 0o7777 == 0o6777
            arguments = {
                "stage": (fd, STAGE, version, address(buffer), 0, 4096),
                "punch": (fd, calls.PUNCH, 0, 4096, version),
                "move into": (fd, MOVE, other, 0, 4096, 0, version, 1),
                "move out": (other, MOVE, fd, 0, 4096, 4096, 0, 0),
            }[change]
            assert as_user(uid, call, *arguments) == -EPERM if uid else call(*arguments) >= 0
            assert (os.fstat(fd).st_mode & 0o7777, os.listxattr(fd)) == (0o6777, ["security.capability"])


def test_a_forced_unmount_does_not_wait_for_a_buffer(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, *FAST)
    with opened(mount.directory) as fd, stalling_page() as page:
        stalled = started(free_blocks, fd, page)
        wait_until(lambda: blocked_for(mount), "the stalled call")
        mount.umount("-f", "-l")
        assert stalled.result(30) < 0
        wait_until(mount.processes_gone, "the end of the mount")


def test_huge_counts(top: Path):
    buffer = mmap.mmap(-1, 4 * MIB)
    with released(top / "file", bytes(2 * MIB)) as (fd, version):
        os.setxattr(fd, "scoutfs.hide.srch.huge", b"")
        calls.LIBC.syncfs(fd)
        ino, name = os.fstat(fd).st_ino, bytearray(b"scoutfs.hide.srch.huge")
        assert walk(fd, address(buffer), 2**32 - 1) >= 3
        assert call(fd, calls.SEARCH, 0, ONES, address(name), address(buffer), 0, ONES, len(name)) == 1
        assert call(fd, calls.ENTRIES, ino, 0, 0, address(buffer), ONES) == 1
        assert call(fd, calls.HIDDEN, 0, address(buffer), 2**32 - 1) == len(name) + 1
        # the first pieces would fit the file
        assert call(fd, STAGE, version, address(buffer), 0, 2**31 - 4096) == -EINVAL
        assert stat_more(fd) == (version, 0, 512)


@pytest.mark.real_kernel
def test_flags_that_forbid_staging_can_be_cleared(top: Path):
    data = bytearray(4096)
    with released(top / "file") as (_, version):
        for flag in (os.O_APPEND, os.O_DIRECT):
            with opened(top / "file", os.O_WRONLY | os.O_NONBLOCK | flag) as fd:
                assert call(fd, STAGE, version, address(data), 0, 4096) == -EINVAL
                fcntl.fcntl(fd, fcntl.F_SETFL, 0)
                assert call(fd, STAGE, version, address(data), 0, 4096) == 4096


@pytest.mark.real_kernel
def test_descriptors_of_other_mounts_and_read_only_bind_mounts(reader: Mount, top: Path, tmp_path: Path):
    for name, data in (("source", b"a" * 8192), ("target", b"")):
        write_pages(top / name, data)
    with opened(top) as fd:
        os.fsync(fd)
    other = reader.directory / top.name / "source"
    wait_until(other.exists, "the file on the other mount")
    with contextlib.ExitStack() as stack:
        target, source = (stack.enter_context(opened(top / name)) for name in ("target", "source"))
        pipe, writing = os.pipe()
        os.close(writing)
        for foreign in (stack.enter_context(opened(other)), stack.enter_context(open(pipe, "rb")).fileno()):
            assert call(target, MOVE, foreign, 0, 4096, 0) == -EXDEV
        assert call(target, MOVE, 2**32 - 1, 0, 4096, 0) == -EBADF
        subprocess.run(["mount", "-i", "--bind", "-o", "ro", top, tmp_path], check=True, timeout=30)
        try:
            bound, bound_source = (stack.enter_context(opened(tmp_path / name)) for name in ("target", "source"))
        finally:
            # the descriptors are in no mount table then
            subprocess.run(["umount", "-i", "-l", tmp_path], check=True, timeout=30)
        assert call(bound, MOVE, source, 0, 4096, 0) == call(bound, SET_ATTR_X, 512) == -EROFS
        assert call(bound_source, RELEASE, 0, 4096, 2) == as_user(NOBODY, call, bound, SET_ATTR_X, 512) == -EROFS
        for request in (abi.GROW, abi.ADD_QUOTA_RULE, abi.RELEASE_INODE, abi.SET_HIDDEN):
            with pytest.raises(OSError, match=os.strerror(EROFS)):
                fcntl.ioctl(bound, request.number, request.build({}))
        assert call(target, MOVE, 7 << 32 | source, 0, 4096, 0) == 0
        assert call(target, MOVE, bound_source, 4096, 4096, 4096) == -EROFS
    assert (top / "target").read_bytes() == b"a" * 4096


def test_only_capabilities_grant_privileges_regardless_of_the_user(top: Path):
    buffer = bytearray(999)
    with released(top / "file") as (fd, version):
        os.fchown(fd, 1234, 1234)
        os.fchmod(fd, 0o600)
        path = fd, INO_PATH, os.fstat(fd).st_ino, 0, 0, address(buffer), 999
        for uid in (0, NOBODY):
            assert as_user(uid, call, *path, caps=calls.SYS_ADMIN) == -EPERM
            assert as_user(uid, call, *path, caps=calls.DAC_READ_SEARCH) == 0
            assert as_user(uid, call, fd, SET_ATTR_X, 512, caps=calls.DAC_READ_SEARCH) == -EPERM
            assert as_user(uid, call, fd, SET_ATTR_X, 512, caps=calls.SYS_ADMIN) == 0
            assert as_user(uid, call, fd, calls.PUNCH, 0, 4096, version, caps=calls.SYS_ADMIN) == -EACCES
        assert call(fd, SET_ATTR_X, 256, *[0] * 10, 1) == 0
        # otherwise the owner could replace retained contents
        assert as_user(1234, call, fd, STAGE, version, address(bytearray(4096)), 0, 4096) == -EPERM


def test_only_administrators_and_the_archive_group_archive_files(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, *FAST, "archive_group=1234")
    buffer, top = bytearray(4096), mount.directory
    (top / "source").write_bytes(buffer)
    with released(top / "file", bytes(8192)) as (fd, version), opened(top / "source") as source:
        for each in (fd, source):
            os.fchmod(each, 0o666)
        requests = (
            (STAGE, version, address(buffer), 0, 4096),
            (RELEASE, 0, 8192, version),
            (calls.PUNCH, 0, 8192, version),
            (MOVE, source, 8192, 4096, 0),
            (WALK, 0, 0, 0, ONES, ONES, 0, address(buffer), 1),
            (calls.WAITING, 0, 0, 0, address(buffer), 1),
        )
        for number, *values in requests:
            for uid in (0, NOBODY):
                assert as_user(uid, call, fd, number, *values) == -EPERM
                envelope = calls.words(calls.ENVELOPE, number, *values)
                assert as_user(uid, ioctl, fd, calls.ENVELOPE, envelope) == 0
                assert struct.unpack_from("<i", envelope, 4) == (-EPERM,)
                assert b"archive_group" in envelope[112:]
            assert as_user(1234, call, fd, number, *values) >= 0
            assert as_user(NOBODY, call, fd, number, *values, caps=calls.SYS_ADMIN) >= 0
        # the group gets no more than every user has with the original
        assert as_user(1234, call, fd, INO_PATH, 1, 0, 0, address(buffer), 999) == -EPERM
    walks = "fd, buffer = os.open(sys.argv[1], 0), bytearray(99)\nos.setgroups([1234]); os.setgid(7); os.setuid(7)\n"
    walks += "print(call(fd, WALK, 0, 0, 0, ONES, ONES, 0, address(buffer), 1))"
    assert int(cluster.run(*python(walks, top)).stdout) >= 0


def test_write_permission_does_not_let_a_user_read(top: Path):
    for name, mode, data in (("box", 0o622, b"secret! " * 512), ("own", 0o666, b"")):
        (top / name).write_bytes(data)
        (top / name).chmod(mode)
    with opened(top / "box", os.O_WRONLY) as box, opened(top / "own", os.O_RDWR) as own:
        assert as_user(NOBODY, call, own, MOVE, box, 0, 4096, 0) == -EACCES
        assert as_user(NOBODY, call, box, calls.HIDDEN, 0, address(bytearray(99)), 99) == -EACCES
        assert os.pread(own, 16, 0) == b""
        os.fchmod(box, 0o666)
        assert as_user(NOBODY, call, own, MOVE, box, 0, 4096, 0) == 0


def test_a_user_without_a_path_to_the_mount_has_no_way_in(mount: Mount, top: Path):
    """No socket admits users, and no request that they may make takes an inode number."""
    run = Path(mount.read("control").strip()).parent
    assert {path.lstat().st_mode & 0o777 for path in run.iterdir() if path.is_socket()} == {0o600}
    (top / "file").touch()
    with opened(top) as fd:
        for ino, result in (((top / "file").stat().st_ino, -EPERM), (top.stat().st_ino, 168)):
            assert as_user(NOBODY, call, fd, calls.GET_INODE, ino, address(buffer := bytearray(999))) == result
        assert any(buffer)


@pytest.mark.real_kernel
def test_a_running_program_can_be_staged_with_write_permission(mount: Mount, top: Path):
    """Linux does not open it for writing."""
    with released(top / "program", data := Path("/bin/dash").read_bytes()) as (fd, version):
        os.fchmod(fd, 0o755)
    process = mount.cluster.start("sh", "-c", f"exec {top}/program -c :")
    wait_until(lambda: " read(" in mount.read("requests"), "the program to wait")
    with opened(top / "program") as fd:
        envelope = calls.words(calls.ENVELOPE, STAGE, version, 112, 0, 4096)
        assert as_user(NOBODY, ioctl, fd, calls.ENVELOPE, envelope) == 0
        assert struct.unpack_from("<i", envelope, 4) == (-EACCES,)
    (top / "copy").write_bytes(data)
    scoutfs("stage", "-V", version, top / "copy", top / "program")
    assert process.wait(30) == 0


TRIES = """fd, buffer = os.open(sys.argv[1], 0), bytearray(99)
print(call(fd, STAT_MORE), call(fd, ALLOC_DETAIL, address(buffer), 2), call(fd, SET_ATTR_X, 512))"""


@pytest.mark.parametrize(
    ("unshare", "results"),
    [(["--user", "--map-root-user"], [0, 2, -EPERM]), (["--pid", "--fork"], [0, 2, 0])],
    ids=["user", "pid"],
)
def test_callers_in_other_namespaces(mount: Mount, top: Path, unshare: list[str], results: list[int]):
    assert mount.cluster.run("unshare", *unshare, *python(TRIES, top)).stdout.split() == list(map(str, results))


def test_callers_that_are_out_of_reach(cluster: Cluster):
    cluster.prefix = ["setpriv", "--bounding-set=-sys_ptrace"]
    mount = cluster.mount(cluster.volume(1, loop=False), 0, *FAST, "archive_group=0")
    cluster.prefix = []
    _check_out_of_reach(mount.directory, cluster.directory / "copy")
    assert mount.log().count("the mount needs CAP_SYS_PTRACE") == 1


@only_soak
def test_callers_outside_of_the_pid_namespace_of_the_mount(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    (directory := cluster.directory / "m").mkdir()
    words = ["mount.scoutfs", "-o", volume.options(0, "foreground", *FAST, "archive_group=0")]
    words += [volume.device, str(directory)]
    # the cluster would take the numbers in the records of this mount for processes of its own namespace
    elsewhere = f"SCOUTFS_STATE_DIR={cluster.directory / 'elsewhere'}"
    cluster.start("env", elsewhere, "unshare", "--pid", "--kill-child", *words)
    wait_until((directory / ".scoutfs").exists, "the mount", 60)
    assert cluster.records() == []
    _check_out_of_reach(directory, cluster.directory / "copy")


def _check_out_of_reach(directory: Path, copy: Path) -> None:
    """Commands need no access to their memory.  The group of the caller counts, but uid 0 is no capability."""
    buffer, data = bytearray(99), random.Random(1).randbytes(100_000)
    with released(directory / "file", data) as (fd, version):
        assert call(fd, STAGE, version, address(bytearray(4096)), 0, 4096) == -EPERM
    with opened(directory) as fd:
        assert (stat_more(fd), call(fd, calls.STATFS_MORE)) == ((0, 0, 0), 0)
        assert free_blocks(fd, address(buffer)) == call(fd, calls.ADD_RULE) == call(fd, SET_ATTR_X, 512) == -EPERM
    copy.write_bytes(data)
    scoutfs("stage", "-V", version, copy, directory / "file")
    assert scoutfs("get-attr-x", "-f", directory / "file") == "0\n"
    assert (directory / "file").read_bytes() == data
    assert "inaccessible" in scoutfs("set-attr-x", "-p", "7", directory, status=1)


def test_a_read_only_mount_answers_queries(reader: Mount, top: Path):
    write_pages(top / "file", bytes(4096))
    os.setxattr(top / "file", "scoutfs.hide.read", b"")
    scoutfs("sync", top)
    path, buffer = reader.directory / top.name / "file", bytearray(999)
    scoutfs("sync", reader.directory)
    with opened(path) as fd:
        assert (stat_more(fd), walk(fd, address(buffer)), call(fd, calls.STATFS_MORE)) == ((1, 1, 0), 1, 0)
        assert call(fd, INO_PATH, os.fstat(fd).st_ino, 0, 0, address(buffer), 999) == 0
        assert buffer[24:].startswith(f"{top.name}/file\0".encode())
        for number, *values in (
            (RELEASE, 0, 4096, 1), (STAGE, 1, 8, 0, 4096), (MOVE, fd, 0, 4096), (calls.PUNCH, 0, 4096, 1),
            (SET_ATTR_X, 512), (calls.ADD_RULE,), (calls.INJECT,), (0x4010E80E,),
        ):  # fmt: skip
            assert call(fd, number, *values) == -EROFS, hex(number)
        assert call(fd, 0x4028E806) == 0, "DATA_WAITING"
    assert scoutfs("list-hidden-xattrs", path) == "scoutfs.hide.read\n"
    assert "mounted read-only" in scoutfs("release", "-V", "1", path, status=1)


def test_commands_need_only_the_ioctls_of_the_kernel_module(
    mount: Mount, top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
):
    def scoutfs(*words: object, status: int = 0) -> str:
        assert cli.main(list(map(str, words))) == status
        return capfd.readouterr()[status]

    monkeypatch.setattr(abi, "ENVELOPE", abi.ENVELOPE + 100)
    for name in ("SYNC", "GROW"):
        monkeypatch.setattr(abi, name, abi.SYNC._replace(number=abi.SYNC.number + 100))
    file, rule = top / "file", "  7 13,L,- 15,U,S 17,P,- I 33 C\n"
    for path in (file, tmp_path / "copy"):
        write_pages(path, b"a" * 8192)
    os.setxattr(file, "scoutfs.hide.one", b"")
    (top / "new").touch()
    ino = file.stat().st_ino
    assert "a different data version" in scoutfs("release", "-V", "9", file, status=1)
    scoutfs("release", "-V", "2", file)
    reader = started(file.read_bytes)
    wait_until(lambda: "read(" in mount.read("requests"), "a blocked read")
    assert scoutfs("data-waiting", "-p", top, "-I", "0", "-B", "0") == f"ino {ino} iblock 0 ops read\n"
    failing = "-I", ino, "-V", "2", "-F", "0", "-C", "1M", "-O", "read", "-E", -EIO
    assert "found 1 waiters" in scoutfs("data-wait-err", "-p", top, *failing)
    assert reader.exception(30).errno == EIO
    scoutfs("stage", "-V", "2", tmp_path / "copy", file)
    scoutfs("setattr", "-V", "7", "-s", "8K", "-o", "-t", "1000.5", top / "new")
    scoutfs("punch-offline", "-V", "7", "-o", "0", "-l", "8K", top / "new")
    found = json.loads(scoutfs("get-attr-x", "--json", top / "new"))
    assert (found["size"], found["offline_blocks"], found["retention"]) == (8192, 0, False)
    assert (top / "new").stat().st_ctime_ns == 1000 * 10**9 + 5
    scoutfs("move-blocks", file, "-f", "0", "-l", "4K", top / "new", "-t", "4K")
    assert (top / "new").read_bytes() == bytes(4096) + b"a" * 4096
    assert scoutfs("list-hidden-xattrs", file) == "scoutfs.hide.one\n"
    assert scoutfs("get-referring-entries", "-p", top, ino) == f"dir {top.stat().st_ino} pos 2 type 8 name file\n"
    assert scoutfs("get-allocated-inos", "-p", top, "-s", "-i", ino) == f"{ino}\n"
    assert scoutfs("statfs", "-s", "rid", top) == f"{mount.rid}\n"
    scoutfs("quota-add", "-p", top, "-r", rule)
    assert (scoutfs("quota-wipe", "-p", top), scoutfs("quota-list", "-p", top)) == (rule, "")
    scoutfs("resize-devices", "-p", top, "-d", "0")
    assert "give the new sizes" in scoutfs("resize-devices", "-p", top, status=1)
    scoutfs("sync", top)


def test_ctrl_c_aborts_a_command_that_waits_in_an_ioctl(mount: Mount, top: Path):
    code = "from scoutfs import cli\nfrom scoutfs.ioctl.client import MountedPath, abi\nwith stalling_page() as page:\n"
    code += " cli.load = lambda _: lambda _: MountedPath(sys.argv[1]).call(abi.STAGE, 1, data=page, length=1)\n"
    code += " cli.main(['df'])"
    (top / "file").touch()
    process = mount.cluster.start("env", "--default-signal=INT", *python(code, top / "file"))
    wait_until(lambda: blocked_for(mount), "the stalled call")
    process.send_signal(signal.SIGINT)
    assert process.wait(30) == -signal.SIGINT


@pytest.mark.parametrize("language", ["c", "python"])
def test_the_examples_in_the_guide(top: Path, tmp_path: Path, language: str):
    chapter = (PROJECT / "docs/reference/archive-interfaces.md").read_text()
    code = textwrap.dedent(re.search(rf"```{language}\n(.*?)```", chapter, re.DOTALL)[1])
    command = [BIN / "python", "-c", code]
    if language == "c":
        command = [tmp_path / "example"]
        subprocess.run(["cc", "-Wall", "-Werror", "-xc", "-", "-o", *command], input=code, text=True, check=True)
    (file := top / "file").write_bytes(b"contents" * 1000)
    scoutfs("sync", top)
    done = subprocess.run([*command, file], capture_output=True, text=True, timeout=60, check=True)
    if language == "c":
        assert done.stdout == "released: 0 blocks online, 2 offline\nstaged: 2 blocks online, 0 offline\n"
        assert file.read_bytes() == b"contents" * 1000
    else:
        assert re.search(rf"^\d+ {re.escape(top.name)}/file$", done.stdout, re.MULTILINE)


@soak
def test_arbitrary_arguments(mount: Mount, top: Path):
    """Recorded calls with other numbers in some words.  Afterwards the mount has had no error, and fsck finds none."""
    rng, vectors = random.Random(SEED), recorded("utility") + recorded("edges")
    memory = mmap.mmap(-1, 4 * MIB)
    assert calls.LIBC.mprotect(calls.ctypes.c_void_p(address(memory) + 3 * MIB), MIB, 0) == 0
    pointers = [address(memory) + at for at in (0, 0, 0, 0, 0, 0, 1, 3 * MIB - 8)] + [0, ONES]
    edges = [0, 1, 2, 3, 255, 4096, 8192, 10**9, ONES, ONES - 4, ONES - 4095, 2**63 - 4096]
    edges += [2**bits - less for bits in (16, 31, 32, 52, 63) for less in (0, 1)]
    for round in range(budget(3, 100)):
        with contextlib.ExitStack() as stack:
            paths = [top / f"{round}.{blocks}" for blocks in (0, 2, 3)]
            for path in paths:
                write_pages(path, bytes(4096 * int(path.suffix[1:])))
            fds = [stack.enter_context(opened(path, flags)) for path in paths for flags in (os.O_RDWR, os.O_RDONLY)]
            fds.append(stack.enter_context(opened(top)))
            inos = [os.fstat(fd).st_ino for fd in fds]
            for vector in rng.choices(vectors, k=200):
                number, argument = int(vector["request"], 16), bytearray.fromhex(vector["argument_in"])
                nr, name = number & 0xFF, bytes.fromhex(vector.get("buffer_in", ""))
                memory[: len(name)] = name
                values = [rng.choice(inos) if 11264 <= v < 11300 else v for (v,) in struct.iter_unpack("<Q", argument)]
                for _ in range(rng.randrange(4)):
                    values[rng.randrange(len(values))] = rng.choice([*edges, rng.getrandbits(64)])
                for at in {calls.OUTPUT_AT.get(nr), calls.INPUT_AT.get(nr)} - {None}:
                    values[at // 8] = rng.choice(pointers)
                if number == MOVE:
                    values[0] = rng.choice(fds)
                fd = rng.choice(fds)
                result = as_user(NOBODY, call, fd, number, *values) if rng.random() < 0.1 else call(fd, number, *values)
                assert result != -EIO, (vector["name"], values, mount.read("errors"))
                # totals must match the attributes, and rules could forbid the next files
                if result == 0 and number == calls.INJECT:
                    assert call(fd, number, *values[:3], -values[3] & ONES, -values[4] & ONES) == 0
                if result == 0 and number == calls.ADD_RULE:
                    assert call(fd, number + 1, *values) == 0
