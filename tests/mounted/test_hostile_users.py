"""No user makes a mount, or the programs of others, wait (kernel-caches §7)."""

import errno
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.format import ioctl as abi
from scoutfs.host.waiting import within
from scoutfs.ioctl.client import MountedPath
from tests.conformance.coherence.syscalls import has_io_uring
from tests.mounted.cluster import DEADLINE, Cluster, is_running, wait_until
from tests.mounted.stalling_fuse import READ, stalling_file

DATA = b"d" * 8192
USER, OTHER = 65534, 65533
PRELUDE = """
import fcntl, mmap, os, sys, threading, time
def start(function, *arguments):
    threading.Thread(target=function, args=arguments).start()
def become(uid):
    os.setgroups([]), os.setgid(uid), os.setuid(uid)
"""


class Scene:
    """Mount with the offline file `offline` and the sticky directory `shared`, on which programs of users run."""

    def __init__(self, cluster: Cluster) -> None:
        self.volume = cluster.volume(1, loop=False)
        self.mount = cluster.mount(self.volume, 0, "wait=30")
        self.top, self.started = self.mount.directory, list[subprocess.Popen[bytes]]()
        (self.top / "shared").mkdir()
        (self.top / "shared").chmod(0o1777)
        for name in ("online", "shared/offline"):
            (self.top / name).write_bytes(DATA)
            os.chown(self.top / name, USER, USER)
        self.ino = (self.top / "shared/offline").stat().st_ino
        # tests rename the file, and block its directory
        os.link(self.top / "shared/offline", self.top / "archived")
        with MountedPath(self.top / "archived") as file:
            self.version = file.attributes()["data_version"]
            file.release(0, len(DATA), self.version)

    def stage(self) -> None:
        with MountedPath(self.top / "archived") as file:
            within(DEADLINE, lambda: file.stage(0, DATA, self.version))

    def fail_waiters(self) -> None:
        with MountedPath(self.top) as mount:
            mount.call(abi.DATA_WAIT_ERR, ino=self.ino, offset=0, count=len(DATA), ops=7, err=-errno.ENOMEDIUM)

    def await_waiter(self) -> None:
        with MountedPath(self.top) as mount:
            wait_until(lambda: mount.call(abi.DATA_WAITING, room=1).result, "a wait for offline data")

    def run(self, program: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-ISc", PRELUDE + program]
        self.started.append(subprocess.Popen(command, cwd=self.top, stdin=subprocess.PIPE, bufsize=0))
        return self.started[-1]


@pytest.fixture
def scene(cluster: Cluster) -> Iterator[Scene]:
    found = Scene(cluster)
    yield found
    for process in found.started:
        process.kill()
        process.communicate(timeout=DEADLINE)


def await_sleep(process: subprocess.Popen[bytes], *places: str) -> None:
    """Wait until a thread of a process sleeps in a function of the kernel whose name contains one of `places`."""

    def sleeps() -> bool:
        found = [path.read_text() for path in Path(f"/proc/{process.pid}/task").glob("*/wchan")]
        return any(place in one for place in places for one in found)

    wait_until(sleeps, f"a sleep in {places}")


READ_INTO_LOCKED_PAGE = """
import ctypes
fd = os.open("{file}", os.O_RDWR)
become({user})
page, source = mmap.mmap(fd, 4096), os.open("shared/offline", os.O_RDONLY | os.O_DIRECT)
start(os.preadv, source, [page], 0)
os.read(0, 1)
# a store locks the page, and waits for its write-back
libc = ctypes.CDLL(None)
libc.sync_file_range(fd, ctypes.c_long(0), ctypes.c_long(0), 2)
libc.memset(ctypes.byref(ctypes.c_char.from_buffer(page)), 1, 1)
"""
DIRECT_READ = f"""
become({OTHER})
assert open(".scoutfs/rid").read()
page = mmap.mmap(-1, 8192)
assert os.preadv(os.open("online", os.O_RDONLY | os.O_DIRECT), [page], 0) == 8192 and page[:] == {DATA!r}
"""


@pytest.mark.real_kernel
@pytest.mark.parametrize("reply", ["data", "error", "none"])
def test_a_direct_read_into_a_locked_page_blocks_neither_the_mount_nor_its_shutdown(
    scene: Scene, tmp_path: Path, reply: str
):
    with stalling_file(tmp_path / "own") as (file, _):
        reader = scene.run(READ_INTO_LOCKED_PAGE.format(file=file, user=USER))
        scene.await_waiter()
        assert reader.stdin is not None
        reader.stdin.write(b"x")
        await_sleep(reader, "folio", "writeback")
        if reply != "none":
            scene.stage() if reply == "data" else scene.fail_waiters()
            assert scene.run(DIRECT_READ).wait(DEADLINE) == 0
            assert scene.run(f"become({USER}); assert open('.scoutfs/rid').read()").wait(DEADLINE) == 0
        pid = scene.mount.pids["mount"]
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        guardian = next(int(child) for child in children if "guard" in Path(f"/proc/{child}/comm").read_text())
        # it may be slower than the mount
        os.kill(guardian, signal.SIGSTOP)
        try:
            scene.mount.kill()
            wait_until(scene.mount.processes_gone, "the end of the mount")
        finally:
            os.kill(guardian, signal.SIGCONT)
        # a request that precedes the abort would end only after the read
        wait_until(
            lambda: not is_running(guardian) or "folio" in Path(f"/proc/{guardian}/wchan").read_text(), "the abort"
        )
        with pytest.raises(OSError, match="not connected"):
            within(DEADLINE, lambda: os.statvfs(scene.top))


LOCK_HOLDERS = {
    "write from a mapping": """
target = "shared/target"
start(os.write, os.open(target, os.O_WRONLY | os.O_CREAT), mmap.mmap(source, 4096, prot=mmap.PROT_READ))
os.read(0, 1)
""",
    "write to the page of a fault": """
target = "shared/offline"
if not os.fork():
    mmap.mmap(source, 4096, prot=mmap.PROT_READ)[0]
os.read(0, 1)
start(os.write, os.open(target, os.O_RDWR), b"x")
while not any("folio" in open(f"/proc/self/task/{tid}/wchan").read() for tid in os.listdir("/proc/self/task")):
    time.sleep(0.01)
""",
}


@pytest.mark.real_kernel
@pytest.mark.parametrize("holder", LOCK_HOLDERS)
def test_an_offline_file_does_not_freeze_a_directory(scene: Scene, holder: str):
    opening = f"become({USER}); source = os.open('shared/offline', os.O_RDONLY)"
    user = scene.run(f"{opening}{LOCK_HOLDERS[holder]}os.rename(target, 'shared/new')")
    scene.await_waiter()
    assert user.stdin is not None
    user.stdin.write(b"x")
    await_sleep(user, "vfs_rename", "lock_two")
    try:
        assert scene.run("os.mkdir('shared/other')").wait(DEADLINE) == 0
    finally:
        scene.stage()


def test_a_listing_into_a_mapping_of_an_offline_file_holds_no_cluster_lock(scene: Scene):
    other = scene.mount.cluster.mount(scene.volume, None, "wait=30")
    scene.run(f"""
import ctypes
become({USER}), os.listdir("shared")
page = mmap.mmap(os.open("shared/offline", os.O_RDONLY), 4096, mmap.MAP_PRIVATE)
ctypes.CDLL(None).getdents64(os.open("shared", os.O_RDONLY), ctypes.byref(ctypes.c_char.from_buffer(page)), 4096)
""")
    scene.await_waiter()
    assert scene.run(f"os.mkdir('{other.directory}/shared/new')").wait(DEADLINE) == 0


@pytest.mark.parametrize("listing", ["cached", "not cached"])
def test_a_listing_into_a_buffer_that_stalls_delays_another_node_only_briefly(
    scene: Scene, tmp_path: Path, listing: str
):
    other = scene.mount.cluster.mount(scene.volume, None, "wait=30")
    with stalling_file(tmp_path / "own", [READ]) as (file, stalled):
        scene.run(f"""
import ctypes
page = mmap.mmap(os.open("{file}", os.O_RDONLY), 4096, mmap.MAP_PRIVATE)
become({USER}), {listing == "cached"} and os.listdir("shared")
ctypes.CDLL(None).getdents64(os.open("shared", os.O_RDONLY), ctypes.byref(ctypes.c_char.from_buffer(page)), 4096)
""")
        wait_until(lambda: stalled, "the page fault")
        assert scene.run(f"os.mkdir('{other.directory}/shared/new')").wait(6) == 0
    assert "new" in os.listdir(scene.top / "shared")


@pytest.mark.real_kernel
@pytest.mark.parametrize("file", ["'shared/offline'", "os.open('shared/offline', os.O_WRONLY)"], ids=["path", "fd"])
def test_a_truncate_waits_without_the_lock_of_the_file(scene: Scene, file: str):
    # not `os.truncate`, which calls again after EINTR
    call = "ftruncate" if "open" in file else "truncate"
    argument = file if "open" in file else f"b{file}"
    waiter = scene.run(f"import ctypes; sys.exit(ctypes.CDLL(None).{call}({argument}, ctypes.c_long(5000)))")
    scene.await_waiter()
    seek = "os.lseek(os.open('shared/offline', os.O_RDONLY), 0, os.SEEK_DATA); os.chmod('shared/offline', 0o600)"
    assert scene.run(seek).wait(DEADLINE) == 0
    scene.stage()
    assert waiter.wait(DEADLINE) == 0
    assert (scene.top / "shared/offline").read_bytes() == DATA[:5000]


def test_a_truncate_gets_the_error_of_the_archive(scene: Scene):
    waiter = scene.run("try: os.truncate('shared/offline', 5000)\nexcept OSError as error: sys.exit(error.errno)")
    scene.await_waiter()
    scene.fail_waiters()
    assert waiter.wait(DEADLINE) == errno.ENOMEDIUM


EXIT_WHILE_WATCHED = f"""
import random
os.setgroups(range(1, 65000)), os.setgid({USER}), os.setuid({USER})  # the status of its threads takes long to read
log, (ready, is_ready), (go, may_go) = os.open("shared/log", os.O_CREAT | os.O_WRONLY), os.pipe(), os.pipe()
for _ in range(60):
    if not (child := os.fork()):
        page = mmap.mmap(os.open("online", os.O_RDWR), 4096)
        os.close(os.open("shared/log", os.O_RDONLY))
        page[0] = 1
        os.write(is_ready, b"x"), os.read(go, 1), time.sleep(random.random() * 0.003), os._exit(0)
    os.read(ready, 1), os.ftruncate(log, 0), os.write(may_go, b"x")
    os.pwrite(log, b"x", 0), os.waitpid(child, 0)
"""


@pytest.mark.slow
def test_a_reader_that_exits_with_dirty_pages_while_a_file_grows(scene: Scene):
    assert scene.run(EXIT_WHILE_WATCHED).wait(4 * DEADLINE) == 0


@pytest.mark.real_kernel
def test_readahead_of_offline_data_holds_no_file_lock(scene: Scene):
    holder = scene.run("""
fd = os.open("shared/offline", os.O_RDONLY)
fcntl.flock(fd, fcntl.LOCK_EX), os.posix_fadvise(fd, 0, 4096, os.POSIX_FADV_WILLNEED), os.close(fd), os.read(0, 1)
""")
    await_sleep(holder, "pipe")
    with open(scene.top / "shared/offline") as file:
        wait_until(lambda: not fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB), "the release of the lock")


FLOOD = 16_000
# the structures are those of <linux/io_uring.h>
READ_DURING_FLOOD = f"""
import ctypes, struct
libc, parameters, page = ctypes.CDLL(None), (ctypes.c_uint32 * 30)(), mmap.mmap(-1, 4096)
ring, source = libc.syscall(425, {FLOOD}, parameters), os.open("online", os.O_RDONLY | os.O_DIRECT)
entries, submitted, array, completed = parameters[0], parameters[11], parameters[16], parameters[21]
queues, requests = mmap.mmap(ring, array + 4 * entries), mmap.mmap(ring, 64 * entries, offset=0x10000000)
address = ctypes.addressof(ctypes.c_char.from_buffer(page))
for number in range({FLOOD}):
    struct.pack_into("=BxxxiQQI", requests, 64 * number, 22, source, 0, address, 4096)
    struct.pack_into("=I", queues, array + 4 * number, number)
struct.pack_into("=I", queues, submitted, {FLOOD})
os.seteuid({USER})
assert libc.syscall(426, ring, {FLOOD}, 0, 0, None, 0) == {FLOOD}
os.seteuid(0), os.seteuid({OTHER})
before = struct.unpack_from("=I", queues, completed)[0]
assert open("online", "rb").read() == {DATA!r}
after = struct.unpack_from("=I", queues, completed)[0]
assert after - before <= ({FLOOD} - before) / 2, (before, after)
"""


@pytest.mark.real_kernel
@pytest.mark.skipif(not has_io_uring(), reason="needs io_uring")
def test_a_read_overtakes_the_asynchronous_reads_of_another_user(scene: Scene):
    assert scene.run(READ_DURING_FLOOD).wait(DEADLINE) == 0
