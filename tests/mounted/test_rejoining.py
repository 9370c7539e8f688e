"""A fenced mount joins the cluster again in the same FUSE connection (docs/internals/design.md#rejoining)."""

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.format import ioctl as abi
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.cluster.storage import StorageFault
from tests.mounted.cluster import Mount, Scenarios, at_once, wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.test_file_handles import opened
from tests.mounted.test_leases import programs_on

QUICK = {"scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 1}
NO_COMMITS = {
    f"scoutfs.{name}.COMMIT_INTERVAL": 600 for name in ("client.volume.transactions", "mount.session.writable")
} | {"scoutfs.server.trees.idle_nodes.RENEWAL_INTERVAL": 600}
PAGE = 4096
FLOCK = "__import__('fcntl').flock(fd, 6)"
UNLOCK = "__import__('fcntl').flock(fd, 8)"


def fence(hosts: Hosts, nr: int) -> str:
    """Freeze a host until it is fenced, and let it continue; return the rid that it had."""
    rid = hosts.mounts[nr].rid
    hosts[nr].freeze()
    wait_until(lambda: rid in [each.rid for each in hosts.separate.fences()], "the fence", 60)
    hosts[nr].resume()
    return rid


def await_rejoin(mount: Mount, rid: str) -> None:
    wait_until(lambda: mount.has_rejoined(rid), "the next life", 60)


def children_of(pid: int) -> set[int]:
    return {int(child) for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()}


def aio_contexts(pid: int) -> set[str]:
    return {line for line in Path(f"/proc/{pid}/maps").read_text().splitlines() if "[aio]" in line}


def fenced(mount: Mount) -> dict:
    return json.loads(mount.read("metrics"))["fenced"]


def await_holders(mount: Mount, *pids: int) -> None:
    """Wait until a fenced node names exactly these processes as the holders of its lost locks."""
    wait_until(lambda: {each["pid"] for each in fenced(mount)["lock_holders"]} == {*pids}, f"the holders {pids}", 60)


def the_old_life_fails_and_the_new_one_works(hosts: Hosts) -> None:
    hosts.set_constants(QUICK | NO_COMMITS)
    leader, nr = hosts.start()
    mount, top, other = hosts.mounts[nr], hosts.mounts[nr].directory / "d", hosts.mounts[leader].directory / "d"
    top.mkdir()
    assert other.parent.stat().st_nlink == top.parent.stat().st_nlink  # later, taking the root's lock would commit
    for name in ("read", "mapped", "locked", "appended", "removed"):
        (top / name).write_bytes(b"a" * PAGE)
    hosts.clusters[nr].run("sync", *map(str, top.iterdir()))
    with programs_on(hosts) as start:
        reader, inside = start(top / "read"), start(top, os.O_RDONLY)
        mapper, locker = start(top / "mapped", os.O_RDWR), start(top / "locked", os.O_RDWR)
        neighbor, pool = start(top, os.O_RDONLY), start(top, os.O_RDONLY)
        assert inside("os.fchdir(fd), os.path.exists('new'), len(os.listdir())") == "(None, False, 5)"
        assert reader("os.pread(fd, 1, 0)") == "b'a'"
        assert mapper("globals().update(mapped=mmap.mmap(fd, 0)) or mapped.__setitem__(0, ord('x'))") == "None"
        assert locker(FLOCK) == "None"
        with (top / "appended").open("ab") as file:
            file.write(b"unsynced")
        (top / "unsynced").touch()
        (top / "link").symlink_to("lost")
        assert os.readlink(top / "link") == "lost"
        pid = mount.note_pids()["mount"]
        with MountedPath(top) as directory:
            directory.call(abi.DATA_WAITING, room=1)  # starts a worker
        helpers = children_of(pid) - set(mount.note_pids().values())
        contexts = aio_contexts(pid)

        rid = fence(hosts, nr)
        (other / "removed").unlink()
        (other / "link").symlink_to("current")
        (other / "new").write_bytes(b"new")
        (other / "read").write_bytes(b"b" * PAGE)
        await_holders(mount, locker.process.pid)
        assert locker(UNLOCK) == "None"
        await_rejoin(mount, rid)

        # before any lookup of its name, and while an old descriptor is open
        assert opened(top, ino := (other / "read").stat().st_ino) == (ino, "b" * 99)
        assert os.readlink(top / "link") == "current"
        (other / "link").unlink()
        expected = {"read": b"b" * PAGE, "mapped": b"a" * PAGE, "locked": b"a" * PAGE, "appended": b"a" * PAGE}
        for directory in (top, other):
            assert {path.name: path.read_bytes() for path in directory.iterdir()} == expected | {"new": b"new"}
        assert not (top / "removed").exists()
        assert not (top / "unsynced").exists()
        assert inside("open('new').read(), len(os.listdir()), os.getcwd() == path") == "('new', 5, True)"
        # although the kernel has pages of these files again
        for expression in (
            "os.pread(fd, 1, 0)", "os.fstat(fd)", "os.fsync(fd)", "os.fchmod(fd, 0)", "os.lseek(fd, 0, 3)", FLOCK
        ):  # fmt: skip
            assert reader(expression) == "EIO", expression
        for expression in ("os.pwrite(fd, b'x', 0)", "os.ftruncate(fd, 0)", "os.posix_fallocate(fd, 0, 9999)"):
            assert locker(expression) == "EIO", expression
        assert start(other / "locked")(FLOCK) == "None"
        mapper.begin("mapped.__setitem__(1, ord('x'))")
        assert mapper.process.wait(30) == -signal.SIGBUS
        assert (other / "mapped").read_bytes() == b"a" * PAGE

        # as the checkpointer of PostgreSQL does, which opens a file only to sync it
        syncer = start(top / "appended")
        assert [syncer("os.fsync(fd)") for _ in range(2)] == ["EIO", "None"]
        assert [each("os.fsync(fd)") for each in (inside, neighbor) * 2] == ["EIO", "EIO", "None", "None"]
        in_thread = "(asyncio := __import__('asyncio')).run(asyncio.to_thread(os.fsync, fd))"
        assert [pool(in_thread) for _ in range(2)] == ["EIO", "None"]
        assert [start(top, os.O_RDONLY)("os.fsync(fd)") for _ in range(2)] == ["EIO", "None"]
        assert start(top / "mapped")("os.fsync(fd)") == "EIO"
        assert start(top / "read")("os.fsync(fd)") == "None"
        assert reader("os.close(fd)") == "EIO"

    (top / "read").write_bytes(b"c")
    assert (other / "read").read_bytes() == b"c"
    (other / "read").write_bytes(b"d")
    assert (top / "read").read_bytes() == b"d", "the end of the old inode was taken for that of the new one"
    assert mount.note_pids()["mount"] == pid
    wait_until(lambda: len(helpers & children_of(pid)) <= 1, "the end of all old children but the guardian")
    wait_until(lambda: not contexts & aio_contexts(pid), "the release of the memory of the fenced node")
    lost = "it lost the unsynced changes of 4 files, 3 open files, 1 file lock"
    assert mount.log().count(f"was fenced: all requests fail until it has rejoined the cluster; {lost}\n") == 1
    assert (fenced(mount)["count"], fenced(mount)["last"]["loss"], mount.read("errors")) == (1, lost, "")
    assert f" s ago; {lost}\n" in hosts.scoutfs(nr, "status", "--timeout", "60").stdout
    assert re.search(r'losses\{.*kind="open_files".*\} 3', hosts.scoutfs(nr, "metrics", "--timeout", "60").stdout)
    mount.umount()
    assert mount.processes_gone()
    assert hosts.clusters[nr].links() == ["fenced.lock"]


def bind_mounts_of_closed_files_work_again(hosts: Hosts) -> None:
    """Such a mount keeps the kernel's inode, and no lookup ever replaces it."""
    hosts.set_constants(QUICK | NO_COMMITS)
    at_once(lambda: hosts.mount(0, "wait=60"), lambda: hosts.mount(1, "wait=60"))
    # not in the root: a lookup on the other mount takes the root's lock, and so causes a commit
    other, top, views = hosts.mounts[0].directory / "d", hosts.mounts[1].directory / "d", hosts.directory / "views"
    old = b"a" * (PAGE + 9)
    expected = {"same": old, "lost": old, "changed": b"b" * len(old), "grown": b"c" * 3 * PAGE, "shrunk": b"d"}
    top.mkdir()
    assert other.parent.stat().st_nlink == top.parent.stat().st_nlink
    views.mkdir()
    with programs_on(hosts) as start, contextlib.ExitStack() as stack:
        for name in (*expected, "open", "unlinked"):
            (top / name).write_bytes(old)
            (views / name).touch()
            subprocess.run(["mount", "--bind", top / name, views / name], check=True)
            stack.callback(subprocess.run, ["umount", "-i", "-l", views / name], check=True)
        hosts.clusters[1].run("sync", str(top / "same"))
        with (views / "lost").open("ab") as file:
            file.write(b"unsynced")
        assert all(view.read_bytes().startswith(old) for view in views.iterdir())
        writer = start(views / "open", os.O_RDWR)
        assert writer("os.pread(fd, 1, 0)") == "b'a'"

        rid = fence(hosts, 1)
        for name in ("changed", "grown", "shrunk"):
            (other / name).write_bytes(expected[name])
        assert (other / "lost").read_bytes() == old
        # it stays on the volume, but nothing tells the fenced node that its deletion has not begun
        stack.enter_context((other / "unlinked").open("rb"))
        (other / "unlinked").unlink()
        await_rejoin(hosts.mounts[1], rid)

        assert {name: (views / name).read_bytes() for name in expected} == expected
        assert {name: (views / name).stat().st_size for name in expected} == {k: len(v) for k, v in expected.items()}
        assert start(views / "lost")("os.fsync(fd)") == "EIO"
        with pytest.raises(OSError, match="Stale file handle"):
            (views / "unlinked").read_bytes()
        assert (top / "open").read_bytes() == old
        assert [writer(each) for each in ("os.pread(fd, 1, 0)", "os.ftruncate(fd, 0)")] == ["EIO", "EIO"]

        (views / "same").write_bytes(b"e")
        assert (other / "same").read_bytes() == b"e"
        (other / "same").write_bytes(b"f")
        (other / "same").unlink()
        assert (views / "same").read_bytes() == b"f"


def a_leader_gets_its_slot_back(hosts: Hosts) -> None:
    hosts.set_constants(QUICK)
    nr, *others = hosts.start()
    mount = hosts.mounts[nr]
    mount.control("mount_options/lock_idle_count").write_text("77")
    with mount.control("rid").open("rb", buffering=0) as rid:
        await_rejoin(mount, fence(hosts, nr))
        wait_until(lambda: "file access has returned" in mount.log(), "the change of the frontend")
        assert rid.read(100).decode() == mount.read("rid")
    wait_until(lambda: "member" in mount.read("pids"), "the member")
    assert mount.read("mount_options/lock_idle_count") == "77"
    # its vote counts
    leader = hosts.await_leader(nr, *others)
    hosts[leader].power_off()
    hosts.await_leader(*{nr, *others} - {leader})
    (mount.directory / "file").write_bytes(b"data")
    assert hosts.fenced() == [nr, leader]


def it_waits_for_its_devices_and_longer_each_time(hosts: Hosts) -> None:
    hosts.set_constants(QUICK)
    leader, nr = 0, 1
    at_once(lambda: hosts.mount(leader, "wait=60"), lambda: hosts.mount(nr, "wait=60", "lost_lock_signal=USR1"))
    mount = hosts.mounts[nr]
    for name in ("locked", "open"):
        (mount.directory / name).touch()
    with programs_on(hosts) as start:
        locker, reader = start(mount.directory / "locked"), start(mount.directory / "open")
        assert locker(FLOCK) == "None"
        hosts[nr].storage.set_fault(StorageFault.FAILS_WRITES)
        rid = fence(hosts, nr)
        assert locker.process.wait(60) == -signal.SIGUSR1
        wait_until(lambda: "Input/output error" in mount.read("waiting"), "the refusal of the devices", 60)
        assert (reader("os.fstat(fd)"), mount.rid) == ("EIO", rid)
    hosts[nr].storage.set_fault(None)
    await_rejoin(mount, rid)

    rid = fence(hosts, nr)
    await_rejoin(mount, rid)
    assert fenced(mount)["count"] == 2
    hosts[nr].storage.set_fault(StorageFault.FAILS_WRITES)
    fence(hosts, nr)
    wait_until(lambda: "waiting 4 s, because it was fenced again" in mount.read("waiting"), "the pause", 60)
    mount.umount()
    assert mount.processes_gone()


def a_read_only_mount_rejoins(hosts: Hosts) -> None:
    hosts.set_constants(QUICK)
    at_once(lambda: hosts.mount(0, "wait=60"), lambda: hosts.mount(1, "wait=60", "ro"))
    mount, path = hosts.mounts[1], hosts.mounts[1].directory / "file"
    (hosts.mounts[0].directory / "file").write_bytes(b"data")
    hosts.clusters[0].run("sync", str(hosts.mounts[0].directory / "file"))
    wait_until(path.exists, "the file")
    with programs_on(hosts) as start:
        reader = start(path)
        assert reader("os.pread(fd, 9, 0)") == "b'data'"
        await_rejoin(mount, fence(hosts, 1))
        assert (path.read_bytes(), reader("os.pread(fd, 9, 0)")) == (b"data", "EIO")


def a_file_that_was_open_is_freed(hosts: Hosts) -> None:
    hosts.set_constants(QUICK)
    at_once(lambda: hosts.mount(0, "wait=60"), lambda: hosts.mount(1, "wait=60"))
    other, top = hosts.mounts[0].directory, hosts.mounts[1].directory
    (other / "log").write_bytes(bytes(8 << 20))
    with programs_on(hosts) as start:
        reader = start(top / "log")
        assert reader("os.pread(fd, 1, 0)") == "b'\\x00'"
        await_rejoin(hosts.mounts[1], fence(hosts, 1))
        (other / "log").rename(other / "rotated")
        assert (top / "rotated").stat().st_size == 8 << 20
        free = os.statvfs(other).f_bfree
        (other / "rotated").unlink()
        assert not (top / "rotated").exists()  # the kernel now forgets the new inode, before the retired one
    wait_until(lambda: os.statvfs(other).f_bfree >= free + 2000, "the deletion", 60)


def a_covered_mount_waits_for_its_files(hosts: Hosts) -> None:
    """A bind mount pins the file's inode, so that even Linux 6.18 cannot evict it once it is closed."""
    hosts.set_constants(QUICK)
    at_once(lambda: hosts.mount(0, "wait=60"), lambda: hosts.mount(1, "wait=60"))
    top, view = hosts.mounts[1].directory, hosts.directory / "view"
    (top / "file").write_bytes(b"data")
    (top / "d").mkdir()
    view.mkdir()
    pinned = hosts.directory / "pinned"
    pinned.touch()
    with programs_on(hosts) as start, contextlib.ExitStack() as stack:
        writer, rid = start(top / "file", os.O_RDWR), hosts.mounts[1].rid
        assert (writer("os.fsync(fd)"), writer("os.pread(fd, 9, 0)")) == ("None", "b'data'")
        hosts.clusters[0].run("sync", str(top / "d"))
        mounts = (("--bind", top / "d", view), ("--bind", top / "file", pinned), ("-t", "tmpfs", "cover", top))
        for arguments in mounts:
            subprocess.run(["mount", *arguments], check=True)
            stack.callback(subprocess.run, ["umount", "-i", "-l", arguments[-1]], check=True)
        (top / ".scoutfs").mkdir()
        (top / ".scoutfs/retired").touch()
        hosts[1].freeze()
        wait_until(lambda: rid in [each.rid for each in hosts.separate.fences()], "the fence", 60)
        hosts[1].resume()
        wait_until(lambda: "its directory is covered" in hosts.log_file(1).read_text(), "the wait", 60)
        assert writer("os.ftruncate(fd, 0)") == "EIO"
        (hosts.mounts[0].directory / "file").write_bytes(b"newer")
        writer.process.kill()
        wait_until(lambda: os.listdir(view) == [], "the next life", 60)
        assert pinned.read_bytes() == b"newer"


def test_a_fenced_node_rejoins(make_hosts: Callable[..., Hosts], scenarios: Scenarios) -> None:
    """The scenarios mostly wait, so they run concurrently."""
    client, member = make_hosts("client", 1, 1), make_hosts("member")
    binds = make_hosts("binds", 1, 1)
    scenarios(
        {
            "client": lambda: the_old_life_fails_and_the_new_one_works(client),
            "binds": lambda: bind_mounts_of_closed_files_work_again(binds),
            "leader": lambda: a_leader_gets_its_slot_back(member),
        }
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        it_waits_for_its_devices_and_longer_each_time,
        a_read_only_mount_rejoins,
        a_file_that_was_open_is_freed,
        a_covered_mount_waits_for_its_files,
    ],
)
def test_other_ways_to_rejoin(make_hosts: Callable[..., Hosts], scenario: Callable[[Hosts], None]) -> None:
    scenario(make_hosts("hosts", 1, 1))
