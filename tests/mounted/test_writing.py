"""Writable mounts of real volumes: results of programs, and the state after a remount or a crash."""

import contextlib
import hashlib
import mmap
import os
import random
import signal
import sqlite3
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from scoutfs.host.waiting import within
from scoutfs.locks.ranges import LOCK_GROUP
from tests.budget import budget, soak
from tests.mounted.cluster import Cluster, Mount, Volume, at_once, wait_until
from tests.mounted.warm import warm_server
from tests.sparse import data_segments

FAST = ("quorum_heartbeat_timeout_ms=2000", "wait=30")
PROJECT = Path(__file__).parents[2]

on_each_type = pytest.mark.usefixtures("each_type")


def run(*command: str | Path, **how: object) -> str:
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, timeout=120, **how)
    assert done.returncode == 0, done.stderr
    return done.stdout


def described(top: Path) -> dict[str, object]:
    """Return all persistent properties of the tree below a directory."""
    found: dict[str, object] = {}
    for directory, directories, files in os.walk(top):
        for name in sorted([".", *directories, *files]):
            path = Path(directory) / name
            status = path.lstat()
            contents = ""
            if stat.S_ISLNK(status.st_mode):
                contents = os.readlink(path)
            elif stat.S_ISREG(status.st_mode):
                contents = hashlib.sha256(path.read_bytes()).hexdigest()
            attributes = {
                key: os.getxattr(path, key, follow_symlinks=False)
                for key in sorted(os.listxattr(path, follow_symlinks=False))
            }
            fields = ("st_ino", "st_mode", "st_nlink", "st_uid", "st_gid", "st_size", "st_blocks", "st_rdev")
            times = (status.st_mtime_ns, status.st_ctime_ns)
            numbers = tuple(getattr(status, field) for field in fields)
            found[str(path.relative_to(top))] = (numbers, times, contents, attributes)
    return found


def assert_undamaged(volume: Volume) -> None:
    devices = [volume.device] if volume.metadev is None else [volume.metadev, volume.device]
    done = warm_server().run(["fsck.scoutfs", *devices], os.environ, {}, "", timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def volume(cluster: Cluster) -> Iterator[Volume]:
    """A volume with one member; checked for damage at the end."""
    made = cluster.volume(1, loop=False)
    yield made
    cluster.clean_up()
    assert_undamaged(made)


def remounted(cluster: Cluster, volume: Volume, mount: Mount) -> Mount:
    assert mount.read("errors") == ""
    mount.umount()
    return cluster.mount(volume, 0, *FAST)


@on_each_type
@pytest.mark.slow
def test_file_trees_persist_across_a_remount(cluster: Cluster, volume: Volume):
    mount = cluster.mount(volume, 0, *FAST)
    top = mount.directory / "top"
    top.mkdir()
    run("cp", "-a", PROJECT / "tests" / "data", top)
    run("sh", "-c", f"tar -C {PROJECT} -cf - docs | tar -C {top} -xf -")
    run("diff", "-r", PROJECT / "docs", top / "docs")
    kinds = top / "kinds"
    kinds.mkdir()
    os.mkfifo(kinds / "fifo")
    os.mknod(kinds / "device", stat.S_IFBLK | 0o640, os.makedev(300, 70_000))
    os.symlink("fifo", kinds / "link")
    (kinds / "file").write_bytes(b"contents")
    os.link(kinds / "file", kinds / "other")
    os.chown(kinds / "file", 12, 13)
    os.utime(kinds / "file", ns=(10**18 + 1, 10**18 + 2))
    os.setxattr(kinds / "file", "user.large", bytes(range(256)) * 200)
    os.setxattr(kinds / "file", "trusted.small", b"")
    os.setxattr(kinds / "file", "scoutfs.srch.name", b"value")
    before = described(kinds)
    with open(kinds / "sparse", "wb") as file:
        file.seek(1 << 40)
        file.write(b"end")
        file.truncate((1 << 40) + 10)
    with pytest.raises(OSError):
        os.setxattr(kinds / "file", "user.too_large", bytes(65536))
    mount = remounted(cluster, volume, mount)
    kinds = mount.directory / "top" / "kinds"
    with open(kinds / "sparse", "rb") as file:
        assert (os.fstat(file.fileno()).st_size, os.fstat(file.fileno()).st_blocks <= 4096) == ((1 << 40) + 10, True)
        file.seek((1 << 40) - 5)
        assert file.read() == bytes(5) + b"end" + bytes(7)
    (kinds / "sparse").unlink()
    after = described(kinds)
    for found in (before, after):
        found.pop(".")
    assert after == before
    for name, source in (("data", PROJECT / "tests" / "data"), ("docs", PROJECT / "docs")):
        run("diff", "-r", source, mount.directory / "top" / name)
    run("rm", "-r", mount.directory / "top")
    assert os.listdir(mount.directory) == []
    remounted(cluster, volume, mount).umount()


def test_programs_run_and_their_files_persist(cluster: Cluster, volume: Volume):
    mount = cluster.mount(volume, 0, *FAST)
    git = ["git", "-c", "user.name=x", "-c", "user.email=x@y", "-C", mount.directory / "repository"]
    run("git", "init", "-q", mount.directory / "repository")
    run("cp", "-a", PROJECT / "docs", mount.directory / "repository")
    run(*git, "add", ".")
    run(*git, "commit", "-qm", "first")
    run(*git, "gc", "-q")
    for mode in ("delete", "wal"):
        with closing(sqlite3.connect(mount.directory / f"{mode}.db")) as database:
            assert database.execute(f"pragma journal_mode={mode}").fetchone() == (mode,)
            database.execute("create table numbers(number integer)")
            for start in range(0, 500, 100):
                with database:
                    database.executemany("insert into numbers values(?)", [(n,) for n in range(start, start + 100)])
            with database:
                database.execute("delete from numbers where number % 3 = 0")
    mount = remounted(cluster, volume, mount)
    git[-1] = mount.directory / "repository"
    assert run(*git, "status", "--short") == ""
    run(*git, "fsck", "--strict")
    assert run(*git, "log", "--format=%s") == "first\n"
    for mode in ("delete", "wal"):
        with closing(sqlite3.connect(mount.directory / f"{mode}.db")) as database:
            expected = [number for number in range(500) if number % 3]
            assert database.execute("select count(*), sum(number) from numbers").fetchone() == (
                len(expected),
                sum(expected),
            )
            assert database.execute("pragma integrity_check").fetchone() == ("ok",)
    mount.umount()


def test_time_never_goes_back(cluster: Cluster, volume: Volume):
    path = cluster.mount(volume, 0, *FAST).directory / "file"
    for number in range(50):
        path.write_text(str(number))
        written = path.stat()
        os.utime(path)
        touched = path.stat()
        assert (touched.st_mtime_ns, touched.st_ctime_ns) >= (written.st_mtime_ns, written.st_ctime_ns)


@on_each_type
def test_lseek_finds_the_holes_and_the_unsynced_stores_of_a_mapped_file(cluster: Cluster, volume: Volume):
    mount, page = cluster.mount(volume, 0, *FAST), mmap.PAGESIZE
    with open(mount.directory / "image", "w+b", buffering=0) as file:
        file.write(b"x" * page)
        file.truncate(100 * page)
        os.pwrite(fd := file.fileno(), b"x", 3 * page)
        with mmap.mmap(fd, 0) as mapped:
            assert mapped[:].count(b"x") == page + 1
            assert list(data_segments(fd)) == [(0, page), (3 * page, page)]
            for number in (1, 2, 4, 50, 99):
                mapped[number * page] = 1
            assert list(data_segments(fd)) == [(0, 5 * page), (50 * page, page), (99 * page, page)]
            mapped[70 * page] = 1
            assert os.lseek(fd, 60 * page, os.SEEK_DATA) == 70 * page
    mount.umount()


@on_each_type
def test_preallocated_blocks_exist_and_holes_stay_holes(cluster: Cluster, volume: Volume):
    mount = cluster.mount(volume, 0, *FAST)
    path, copy = mount.directory / "image", mount.directory / "copy"
    run("fallocate", "-l", "1G", path)
    assert (path.stat().st_size, path.stat().st_blocks) == (1 << 30, 1 << 21)
    with open(path, "r+b") as file:
        file.seek(512 << 20)
        file.write(b"x" * 16384)
    run("fallocate", "-n", "-l", "2G", path)
    assert path.stat().st_size == 1 << 30
    run("cp", "--sparse=always", path, copy)
    for each in (path, copy):
        fd = os.open(each, os.O_RDONLY)
        assert os.lseek(fd, 0, os.SEEK_DATA) == 512 << 20
        assert os.lseek(fd, 512 << 20, os.SEEK_HOLE) == (512 << 20) + 16384
        with pytest.raises(OSError, match="No such device or address"):
            os.lseek(fd, 1 << 30, os.SEEK_HOLE)
        os.close(fd)
    free = os.statvfs(path).f_bfree
    run("fallocate", "--punch-hole", "-l", "4G", path)
    assert (path.stat().st_size, path.stat().st_blocks) == (1 << 30, 0)
    mount = remounted(cluster, volume, mount)
    status = os.statvfs(mount.directory)
    assert (status.f_bfree - free) * status.f_frsize > 1900 << 20
    assert (mount.directory / "copy").stat().st_blocks == 32
    mount.umount()


def test_acls_are_inherited_and_enforced(cluster: Cluster, volume: Volume):
    mount = cluster.mount(volume, 0, *FAST)
    shared = mount.directory / "shared"
    shared.mkdir(mode=0o700)
    run("setfacl", "-m", "u:1234:rwx,d:u:1234:rwx,d:g::-,d:o::-", shared)
    # the umask does not apply in a directory with a default ACL
    umask = os.umask(0o077)
    (shared / "file").write_text("contents")
    assert stat.S_IMODE((shared / "file").stat().st_mode) == 0o660
    (mount.directory / "private").touch()
    assert stat.S_IMODE((mount.directory / "private").stat().st_mode) == 0o600
    os.umask(umask)
    (shared / "below").mkdir()
    assert "default:user:1234:rwx" in run("getfacl", "-cp", shared / "below")
    mount = remounted(cluster, volume, mount)
    path = mount.directory / "shared" / "file"
    assert "user:1234:rwx" in run("getfacl", "-cp", path)
    for user, readable in ((1234, True), (4321, False)):
        assert may_read(path, user) == readable
    os.chmod(path, 0o600)
    assert not may_read(path, 1234)
    mount.umount()


def may_read(path: Path, user: int) -> bool:
    # relative paths, because other users cannot traverse the directories of tests
    how = {"cwd": path.parent, "user": user, "group": user, "extra_groups": []}
    return subprocess.run(["cat", path.name], capture_output=True, timeout=20, **how).returncode == 0


@pytest.mark.smoke
@on_each_type
def test_synced_data_exists_after_the_node_was_killed(cluster: Cluster, volume: Volume):
    mount = cluster.mount(volume, 0, *FAST)
    synced = mount.directory / "synced"
    synced.mkdir()
    fd = os.open(synced / "file", os.O_RDWR | os.O_CREAT)
    os.write(fd, b"x" * 100_000)
    with mmap.mmap(fd, 100_000) as mapped:
        mapped[50_000:50_004] = b"page"
        mapped.flush()
    os.fsync(fd)
    before = described(synced)
    os.pwrite(fd, b"unsynced", 200_000)
    os.mkdir(mount.directory / "unsynced")
    mount.kill()
    with contextlib.suppress(OSError):
        os.close(fd)
    subprocess.run(["umount", "-l", mount.directory], check=True, timeout=30)
    mount = cluster.mount(volume, 0, *FAST)
    found = described(mount.directory / "synced")
    contents = (mount.directory / "synced" / "file").read_bytes()
    assert (len(contents), contents[50_000:50_004]) in ((100_000, b"page"), (200_008, b"page"))
    if len(contents) == 100_000:
        assert found == before
    assert set(os.listdir(mount.directory)) in ({"synced"}, {"synced", "unsynced"})
    (mount.directory / "after").write_text("it can be written")
    mount.umount()


@pytest.mark.smoke
def test_two_nodes_see_each_others_changes_immediately(cluster: Cluster):
    volume = cluster.volume(1, loop=True)
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    one, other = first.directory, second.directory
    for number in range(10):
        (one / "file").write_text(f"{number}")
        assert (other / "file").read_text() == f"{number}"
        (other / "file").write_text(f"other {number}")
        assert (one / "file").read_text() == f"other {number}"
        assert (one / "file").stat().st_mtime_ns == (other / "file").stat().st_mtime_ns
        (one / f"new{number}").mkdir()
        assert f"new{number}" in os.listdir(other)
        (other / f"new{number}").rename(other / "moved")
        assert not (one / f"new{number}").exists()
        (one / "moved").rmdir()
        assert not (other / "moved").exists()
    with open(one / "file", "a") as a, open(other / "file", "a") as b:
        for number in range(20):
            print(number, file=a if number % 2 else b, flush=True)
    assert (one / "file").read_text() == "other 9" + "".join(f"{number}\n" for number in range(20))
    second.umount()
    first.umount()
    assert_undamaged(volume)


def test_two_nodes_share_a_file_of_the_maximum_size(cluster: Cluster):
    volume, size = cluster.volume(1, loop=True), 2**63 - 1
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    with open(first.directory / "file", "w+b", buffering=0) as file:
        file.write(b"first")
        file.truncate(size)
        for number in range(3):
            assert os.pread(file.fileno(), 6, 0) == b"first\0"
            assert os.pread(file.fileno(), 5, size - 5)[:4] == bytes(4)
            with open(second.directory / "file", "r+b", buffering=0) as other:
                assert os.fstat(other.fileno()).st_size == size
                assert os.pwrite(other.fileno(), b"%d" % number, size - 1) == 1
            assert os.pread(file.fileno(), 2, size - 2) == b"\0%d" % number
    second.umount()
    first.umount()
    assert_undamaged(volume)


@soak
@on_each_type
def test_mappings_on_two_nodes_are_coherent(cluster: Cluster):
    volume = cluster.volume(1, loop=True)
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    size, order = 40_000, random.Random(1)
    (first.directory / "file").write_bytes(bytes(size))
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(mount.directory / "file", "r+b")) for mount in (first, second)]
        maps = [stack.enter_context(mmap.mmap(file.fileno(), size)) for file in files]
        for number in range(budget(20, 100)):
            writer, offset = order.randrange(2), order.randrange(size - 8)
            data = b"%08d" % number
            maps[writer][offset : offset + 8] = data
            assert os.pread(files[1 - writer].fileno(), 8, offset) == data
            assert maps[1 - writer][offset : offset + 8] == data
    second.umount()
    first.umount()
    assert_undamaged(volume)


STORE_AND_WRITE = """
import mmap, os, sys
writes = os.open(sys.argv[1], os.O_WRONLY)
maps = os.open(sys.argv[1], os.O_RDWR)
parent, ends = os.pipe()
if not os.fork():
    os.close(ends)
    os.set_blocking(parent, False)
    page, number = mmap.mmap(maps, 4096), 0
    while True:
        for number in range(number, number + 10):
            page[8:16] = b"%08d" % number
        page.flush()
        try:
            if not os.read(parent, 1):
                os._exit(0)
        except BlockingIOError:
            pass
for number in range(50):
    os.pwrite(writes, b"%08d" % number, 0)
    if (found := os.pread(maps, 8, 0)) != b"%08d" % number:
        sys.exit(f"after write {number} there is {found}")
"""


@on_each_type
def test_written_data_stays_after_the_file_is_mapped(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, *FAST)
    path = mount.directory / "file"
    path.write_bytes(bytes(4096))
    job = cluster.start(sys.executable, "-c", STORE_AND_WRITE, str(path))
    assert job.communicate(timeout=60) == ("", "")
    mount.umount()
    assert_undamaged(volume)


@on_each_type
def test_a_mapped_file_is_truncated_while_another_node_wants_it(cluster: Cluster):
    """The kernel writes back none of its pages before the truncate is answered, and the revocation waits for them."""
    volume = cluster.volume(1, loop=True)
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    (first.directory / "file").write_bytes(bytes(8192))
    store = "m.__setitem__(slice(4), b'%04d' % n)"
    truncate = f"m = mmap.mmap(fd, 8192); [({store}, os.ftruncate(fd, 8192)) for n in range(150)]"
    write = "[os.pwrite(fd, b'x', 5000) for n in range(150)]"
    # processes, because they can be abandoned if they hang
    jobs = [
        cluster.start(sys.executable, "-c", f"import mmap, os, sys; fd = os.open(sys.argv[1], os.O_RDWR); {work}", path)
        for work, path in ((truncate, str(second.directory / "file")), (write, str(first.directory / "file")))
    ]
    for job in jobs:
        assert job.wait(timeout=60) == 0
    contents = (first.directory / "file").read_bytes()
    assert (contents[:4], contents[5000:5001], len(contents)) == (b"0149", b"x", 8192)
    second.umount()
    first.umount()
    assert_undamaged(volume)


@on_each_type
@pytest.mark.slow
def test_repeated_writes_of_one_page_with_concurrent_syncs_and_reads(cluster: Cluster):
    """Like a database.  The kernel keeps the page locked while a write is blocked on a commit or the lock."""
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    synced, shared = first.directory / "synced", first.directory / "shared"
    synced.touch()
    for number in range(LOCK_GROUP):
        (first.directory / f"{number}").touch()
    shared.write_bytes(bytes(4096))
    assert synced.stat().st_ino // LOCK_GROUP != shared.stat().st_ino // LOCK_GROUP
    written = threading.Event()

    def write() -> None:
        with shared.open("r+b", buffering=0) as file:
            for number in range(200):
                os.pwrite(file.fileno(), b"%08d" % number, 0)
        written.set()

    def sync() -> None:
        with synced.open("r+b", buffering=0) as file:
            while not written.is_set():
                os.pwrite(file.fileno(), b"again", 0)
                os.fsync(file.fileno())

    def read() -> None:
        latest = 0
        while not written.is_set():
            found = int((second.directory / "shared").read_bytes()[:8].strip(b"\0") or b"0")
            assert found >= latest
            latest = found

    def everything() -> str:
        at_once(write, sync, read)
        return (second.directory / "shared").read_bytes()[:8].decode()

    assert within(60.0, everything) == "00000199"
    second.umount()
    first.umount()
    assert_undamaged(volume)


def test_a_submount_survives_when_another_node_changes_the_directory(cluster: Cluster):
    """The kernel has to look up names again then, but must not drop their dentries."""
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    below = first.directory / "a" / "b"
    below.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", str(below)], check=True)
    try:
        (below / "inside").touch()
        subprocess.run(["ls", "-lR", str(first.directory)], check=True, stdout=subprocess.DEVNULL)
        for number in range(5):
            (second.directory / f"{number}").touch()
            assert (first.directory / f"{number}").exists()
            assert [path.name for path in below.iterdir()] == ["inside"]
    finally:
        subprocess.run(["umount", "-l", str(below)], check=True)


def test_many_concurrent_readers_do_not_block_writers(cluster: Cluster):
    """The kernel keeps pages of queued reads locked, and the revocation of the lock waits for these pages."""
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, *FAST)
    second = cluster.mount(volume, None, "wait=30")
    size, names = 1 << 20, [f"{number}" for number in range(20)]
    for name in names:
        (first.directory / name).write_bytes(bytes(size))
    written = threading.Event()

    def read(number: int) -> None:
        chance = random.Random(number)
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context((first.directory / name).open("rb", buffering=0)) for name in names]
            while not written.is_set():
                os.pread(chance.choice(files).fileno(), 4096, chance.randrange(size))

    def write() -> None:
        for number in range(40):
            with (second.directory / names[number % len(names)]).open("r+b") as file:
                file.write(b"%08d" % number)
        written.set()

    def everything() -> str:
        at_once(write, *(partial(read, number) for number in range(30)))
        return (first.directory / names[-1]).read_bytes()[:8].decode()

    assert within(60.0, everything) == "00000039"


@on_each_type
def test_requests_blocked_on_a_server_are_listed_and_end_with_their_caller(cluster: Cluster):
    mount = cluster.mount(cluster.volume(3, loop=False), 0, *FAST[:1])
    process = cluster.start(sys.executable, "-c", "import os,sys; os.mkdir(sys.argv[1])", str(mount.directory / "d"))
    wait_until(lambda: f"of thread {process.pid}" in mount.read("requests"), "its request")
    line = next(line for line in mount.read("requests").splitlines() if f"thread {process.pid}" in line)
    assert "lookup(1, b'd')" in line
    process.send_signal(signal.SIGTERM)
    assert process.wait(20) == -signal.SIGTERM


def test_a_revocation_does_not_cut_a_write_short(cluster: Cluster, volume: Volume):
    """Each write needs many operations, and a commit between them."""
    cluster.constants["scoutfs.files.data.writing.RUNS_MAX"] = 1
    cluster.constants["scoutfs.client.volume.data_space.DATA_COMMIT_LOW"] = 1 << 60
    here, there = (cluster.mount(volume, slot, "wait=60,data_prealloc_blocks=1").directory for slot in (0, None))
    with (here / "file").open("w+b", buffering=0) as file:
        reader = cluster.start("sh", "-c", f"while stat {there}/file >/dev/null; do :; done")
        counts = set()
        for number in range(8):
            for block in range(0, 16, 2):
                os.posix_fallocate(file.fileno(), (16 * number + block) * 4096, 4096)
            counts.add(file.write(bytes(16 * 4096)))
    (here / "file").unlink()
    reader.communicate(timeout=60)
    assert counts == {16 * 4096}
