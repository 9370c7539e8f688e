"""A fenced node does not rejoin while a program believes that it holds a lock.

See docs/internals/design.md#lost-file-locks.
"""

import contextlib
import os
import re
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from tests.mounted.cluster import Mount, at_once, is_running, wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.test_leases import programs_on
from tests.mounted.test_rejoining import FLOCK, QUICK, await_holders, await_rejoin, fence

LOCKF = "__import__('fcntl').lockf(fd, 5)"
_HIDDEN = """
import ctypes, fcntl, os, sys, threading
libc, fd = ctypes.CDLL(None), os.open(sys.argv[1] + "/lock", os.O_RDONLY)
fcntl.flock(fd, fcntl.LOCK_SH)
def ready():
    print(os.getpid(), flush=True)
    input()
"""


@pytest.fixture
def hosts(make_hosts: Callable[..., Hosts]) -> Hosts:
    """A leader and a client, which are not mounted yet."""
    made = make_hosts("hosts", 1, 1)
    made.set_constants(QUICK)
    return made


def mounted(hosts: Hosts, *options: str) -> tuple[Mount, Mount]:
    """Return the leader, and the client with the given options."""
    at_once(lambda: hosts.mount(0, "wait=60"), lambda: hosts.mount(1, "wait=60", *options))
    return hosts.mounts[0], hosts.mounts[1]


@contextlib.contextmanager
def job(*command: object) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Yield a command that has printed a PID, and that PID.  All its processes are killed afterwards."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(list(map(str, command)), text=True, start_new_session=True, **pipes) as process:
        try:
            yield process, int(process.stdout.readline())
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_an_idle_transaction_cannot_undo_the_commit_of_a_healthy_host(hosts: Hosts) -> None:
    healthy, victim = mounted(hosts)
    with contextlib.closing(sqlite3.connect(healthy.directory / "db", isolation_level=None, timeout=60)) as db:
        db.executescript("create table t (id integer primary key, v); insert into t values (1, 'first')")
        with programs_on(hosts) as start:
            program = start(victim.directory)
            program("globals().update(db=__import__('sqlite3').connect(path + '/db', isolation_level=None))")
            program("globals().update(Error=__import__('sqlite3').Error)")
            assert program("db.execute('begin exclusive').execute('select count(*) from t').fetchall()") == "[(1,)]"
            rid = fence(hosts, 1)
            db.execute("begin immediate")
            db.executemany("insert into t (v) values (?)", [("x" * 200,)] * 500)
            db.execute("commit")

            pid = program.process.pid
            await_holders(victim, pid)
            remedy = rf"lost file locks; stop these processes .*: {pid} \(python"
            assert re.search(remedy, victim.log())
            assert re.search(remedy, hosts.scoutfs(1, "status", "--timeout", "60").stdout)
            metrics = hosts.scoutfs(1, "metrics", "--timeout", "60").stdout
            assert re.search(rf'scoutfs_lost_lock_holder\{{.*pid="{pid}".*\}} 1', metrics)
            assert victim.rid == rid

            update = "db.execute('update t set v = 0'); db.execute('commit')"
            program(f"exec(\"with __import__('contextlib').suppress(Error): {update}\")")
            assert program("db.close()") == "None"
            await_rejoin(victim, rid)
        assert db.execute("select count(*) from t where v != 0").fetchall() == [(501,)]


@pytest.mark.parametrize("options", [(), ("ro",)], ids=["rw", "ro"])
def test_the_node_waits_for_the_last_lock(hosts: Hosts, options: tuple[str, ...]) -> None:
    healthy, mount = mounted(hosts, *options)
    paths = [mount.directory / name for name in ("closed", "killed", "inherited")]
    for path in paths:
        (healthy.directory / path.name).touch()
    hosts.clusters[0].run("scoutfs", "sync", str(healthy.directory))
    wait_until(paths[-1].exists, "the files")
    inheriting = ("sh", "-c", 'exec 9< "$0"; flock 9; echo $$; read line', paths[2])
    with programs_on(hosts) as start, job(*inheriting) as (shell, _):
        closing, killed = start(paths[0]), start(paths[1])
        on_directory = start(mount.directory)
        assert (closing(LOCKF), killed(FLOCK), on_directory(FLOCK)) == ("None", "None", "None")
        # a duplicate keeps the file open, so only the close of the descriptor shows that the lock has ended
        closing("os.dup(fd)")
        rid = fence(hosts, 1)
        await_holders(mount, closing.process.pid, killed.process.pid, shell.pid, on_directory.process.pid)
        on_directory("__import__('fcntl').flock(fd, 8)")
        closing("os.close(fd)")
        await_holders(mount, killed.process.pid, shell.pid)
        killed.process.kill()
        await_holders(mount, shell.pid)
        assert mount.rid == rid
        shell.stdin.close()
        await_rejoin(mount, rid)
        await_holders(mount)


def test_with_local_locks_the_node_waits_for_every_open_file(hosts: Hosts) -> None:
    """A lock through such a descriptor would succeed after the rejoin, and exclude no other process."""
    _, mount = mounted(hosts, "local_lock")
    with programs_on(hosts) as start:
        daemon = start(mount.directory / "lock", os.O_RDWR | os.O_CREAT)
        rid = fence(hosts, 1)
        await_holders(mount, daemon.process.pid)
        daemon("os.close(fd)")
        await_rejoin(mount, rid)


def test_the_signal_reaches_holders_that_show_no_descriptor(hosts: Hosts) -> None:
    _, mount = mounted(hosts, "lost_lock_signal=KILL")
    (mount.directory / "lock").write_text("x")
    python = (sys.executable, "-Ic")
    with (
        job(*python, _HIDDEN + "libc.mmap(0, 1, 1, 1, fd, 0); os.close(fd); ready()", mount.directory) as (mapper, _),
        job(*python, _HIDDEN + "threading.Thread(target=ready).start(); libc.pthread_exit(0)", mount.directory) as (
            threaded,
            _,
        ),
    ):
        await_rejoin(mount, fence(hosts, 1))
        assert (mapper.wait(60), threaded.wait(60)) == (-signal.SIGKILL, -signal.SIGKILL)


def test_the_node_waits_for_background_jobs_of_a_signaled_holder(hosts: Hosts) -> None:
    _, mount = mounted(hosts, "lost_lock_signal=TERM")
    under_lock = ("flock", "--shared", "--close", mount.directory / "lock", "sh", "-c")
    with (
        job(*under_lock, "(trap '' TERM; sleep 600 & echo $!); read line") as (_, detached),
        job(*under_lock, "trap 'sleep 600 & echo $!; exit' TERM; echo $$; read line") as (trapping, _),
    ):
        rid = fence(hosts, 1)
        cleanup = int(trapping.stdout.readline())
        await_holders(mount, detached, cleanup)
        assert mount.rid == rid
        for pid in (detached, cleanup):
            os.kill(pid, signal.SIGKILL)
        await_rejoin(mount, rid)


def test_the_signal_spares_other_programs(hosts: Hosts) -> None:
    """One has another file open, and one was started by the same script."""
    healthy, mount = mounted(hosts, "ro", "lost_lock_signal=KILL")
    path = mount.directory / "lock"
    (healthy.directory / "lock").touch()
    hosts.clusters[0].run("scoutfs", "sync", str(healthy.directory))
    wait_until(path.exists, "the file")
    script = 'flock --shared "$0" sh -c "echo 0; exec sleep 600" & (sleep 600 & echo $!)'
    with programs_on(hosts) as start, job("sh", "-c", script, path) as (shell, first):
        service = max(first, int(shell.stdout.readline()))
        (healthy.directory / "other").touch()
        reader = start(mount.directory / "other")
        await_rejoin(mount, fence(hosts, 1))
        assert is_running(service)
        assert reader("os.pread(fd, 1, 0)") == "EIO"


def test_the_node_waits_for_the_children_of_a_signaled_holder(hosts: Hosts) -> None:
    _, mount = mounted(hosts, "lost_lock_signal=TERM")
    under_lock = ("flock", "--shared", "--close", mount.directory / "lock", "sh", "-c")
    with (
        job(*under_lock, "echo $$; read line") as (obedient, _),
        job(*under_lock, "trap '' TERM; echo $$; read line") as (stubborn, survivor),
    ):
        rid = fence(hosts, 1)
        assert (obedient.wait(60), stubborn.wait(60)) == (-signal.SIGTERM, -signal.SIGTERM)
        await_holders(mount, survivor)
        wait_until(lambda: f"{survivor} (sh)" in mount.read("waiting"), "the name of the child")
        assert mount.rid == rid
        stubborn.stdin.close()
        await_rejoin(mount, rid)


def test_a_leader_fences_while_an_open_file_delays_its_lazy_unmount(hosts: Hosts) -> None:
    leader, _ = mounted(hosts)
    with programs_on(hosts) as start:
        assert start(leader.directory / "lock", os.O_RDWR | os.O_CREAT)(FLOCK) == "None"
        leader.umount("-l")
        fence(hosts, 1)
