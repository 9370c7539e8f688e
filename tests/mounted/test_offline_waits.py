"""A program that waits for an offline file stops no other program, and can be killed."""

import errno
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.format import ioctl as abi
from scoutfs.ioctl.client import MountedPath
from scoutfs.mount.callers.threads import sleeps
from tests.budget import SEED, budget, soak
from tests.mounted.cluster import Cluster, wait_until

TIMEOUT = 20
DATA = Path("/bin/dash").read_bytes()
_MAP = "import mmap; f = open('f', '%s'); m = mmap.mmap(f.fileno(), 0, mmap.MAP_%s, %d); assert m[:4] == b'\\x7fELF'"
WAITERS = {
    "read": ["cmp", "f", "/bin/dash"],
    "inherited": ["cmp", "-", "/bin/dash"],
    "direct": ["dd", "if=f", "of=/dev/null", "iflag=direct", "bs=64k", "status=none"],
    "copy": ["cp", "f", "copy"],
    "private": [sys.executable, "-ISc", _MAP % ("rb", "PRIVATE", 1)],
    "shared": [sys.executable, "-ISc", _MAP % ("rb", "SHARED", 1)],
    "writable": [sys.executable, "-ISc", _MAP % ("r+b", "SHARED", 3)],
    "exec": ["sh", "-c", "exec ./f -c :"],
    "append": ["sh", "-c", "echo more >>f"],
    "overwrite": ["dd", "if=/bin/dash", "of=f", "bs=100", "count=1", "conv=notrunc", "status=none"],
    "cached": [sys.executable, "-ISc", "import os; os.write(os.open('f', os.O_RDWR), b'\\x7fELF')"],
    "truncate": [sys.executable, "-ISc", "import os; os.ftruncate(os.open('f', os.O_WRONLY), 5000)"],
}
"""Programs that wait for `f`, which is also their standard input, and succeed once it is staged."""
_MEMORY = "cat /proc/{pid}/cmdline >/dev/null"
UNHINDERED = f"stat f; ls -l; cat neighbour; echo x >>neighbour; touch new; rm new; {_MEMORY}; getfattr -d f; : <f"
"""Commands that need no lock that a waiter has."""
CHANGES = {
    "setxattr": "setfattr -n user.state -v staging f",
    "fchmod": f"{sys.executable} -ISc 'import os; os.fchmod(0, 0o750)' <f",
    "link": "ln f other",
    "rename": "mv f g && mv g f",
    "unlink": "rm f",
    "replace": "echo new >n && mv n f",
    "empty": "truncate -s 0 f",
}


class Archive:
    """Offline files in new directories of a volume with two mounts."""

    def __init__(self, mounts: list[Path]) -> None:
        self.mounts, self.count, self.started = mounts, 0, list[subprocess.Popen[bytes]]()

    def start(self, waiter: str) -> subprocess.Popen[bytes]:
        """Make an offline file on the first mount, and return a program that waits for it."""
        self.count += 1
        here = self.directory(0)
        here.mkdir()
        (here / "neighbour").write_text("x")
        (here / "f").write_bytes(DATA)
        (here / "f").chmod(0o755)
        os.link(here / "f", here / "kept")
        with open(here / "f", "rb") as before:
            self.ino = os.fstat(before.fileno()).st_ino
            with MountedPath(here / "f") as file:
                self.version = file.attributes()["data_version"]
                file.release(0, 1 << 30, self.version)
            process = self.run(WAITERS[waiter], 0, stdin=before)
        wait_until(self.is_awaited, f"{waiter} to wait")
        return process

    def directory(self, mount: int) -> Path:
        return self.mounts[mount] / str(self.count)

    def run(self, command: list[str] | str, mount: int, **options) -> subprocess.Popen[bytes]:
        command = ["sh", "-ec", command] if isinstance(command, str) else command
        self.started.append(subprocess.Popen(command, cwd=self.directory(mount), stdout=subprocess.DEVNULL, **options))
        return self.started[-1]

    def is_awaited(self) -> bool:
        with MountedPath(self.mounts[0]) as mount:
            return any(row.ino == self.ino for row in mount.call(abi.DATA_WAITING, room=99).entries(abi.WaitingEntry))

    def stage(self, mount: int) -> None:
        with MountedPath(self.directory(mount) / "kept") as file:
            file.stage(0, DATA, self.version)


@pytest.fixture
def archive(cluster: Cluster) -> Iterator[Archive]:
    volume = cluster.volume(1, loop=False)
    mounts = [cluster.mount(volume, 0, "wait=30"), cluster.mount(volume, None, "wait=30", name="other")]
    found = Archive([mount.directory for mount in mounts])
    try:
        yield found
        assert [mount.read("errors") for mount in mounts] == ["", ""]
    finally:
        for process in found.started:
            process.kill()
            process.poll()


@pytest.mark.real_kernel
@pytest.mark.slow
def test_other_programs_continue_and_waiters_can_be_killed(archive: Archive):
    for number, waiter in enumerate(WAITERS):
        first = archive.start(waiter)
        with open(archive.directory(0) / "f", "rb") as file:
            second = archive.run(WAITERS[waiter], 0, stdin=file)
        for mount in (0, 1):
            assert archive.run(UNHINDERED.format(pid=second.pid), mount).wait(TIMEOUT) == 0, waiter
        for process in (second, first):
            assert process.poll() is None, waiter
            process.kill()
            assert process.wait(TIMEOUT) == -signal.SIGKILL, waiter
        wait_until(lambda: not archive.is_awaited(), f"the end of the wait of {waiter}")
        archive.stage(number % 2)
        assert (archive.directory(0) / "f").read_bytes() == DATA, waiter


@soak
@pytest.mark.timeout(budget(300, 1200))
@pytest.mark.real_kernel
@pytest.mark.slow
def test_a_file_and_its_names_can_be_changed_while_a_program_waits_for_its_data(archive: Archive):
    table = [(waiter, change, mount) for waiter in WAITERS for change in CHANGES for mount in (0, 1)]
    random.Random(SEED).shuffle(table)
    # each way to wait once, and each change beside a waiter that holds the inode lock
    short = [next(row for row in table if row[0] == waiter) for waiter in WAITERS]
    short += [(("overwrite", "truncate")[number % 2], change, 0) for number, change in enumerate(CHANGES)]
    for number, row in enumerate(budget(short, table)):
        waiter, change, mount = row
        process = archive.start(waiter)
        status = archive.run(CHANGES[change], mount, stderr=subprocess.DEVNULL).wait(TIMEOUT)
        if change == "empty" and waiter == "exec" and status:
            # Text file busy
            change = "none"
        else:
            assert status == 0, row
        if change == "empty":
            process.wait(TIMEOUT)
            continue
        archive.stage(number % 2)
        assert process.wait(TIMEOUT) == 0, row
        expected = {"append": DATA + b"more\n", "truncate": DATA[:5000]}.get(waiter, DATA)
        assert (archive.directory(1) / "kept").read_bytes() == expected, row


# The pipe takes descriptor 4.  That is also the value of MS_SYNC, which must not pass for a descriptor of the file.
_OPEN_AND_MAP = "import mmap, os; os.pipe(); fd = os.open('f', os.O_RDWR); m = mmap.mmap(fd, 0); "
UNNAMED = {"close": "os.close(fd)", "exit": "os._exit(0)", "msync": "m.flush()"}
"""Calls that need the inode lock, but for which /proc shows no descriptor.  The first two need it before Linux 6.16."""


@pytest.mark.real_kernel
@pytest.mark.parametrize("call", UNNAMED)
def test_a_write_gives_way_to_a_call_without_a_descriptor(archive: Archive, call: str):
    bystander = archive.start("append")
    writer = archive.start("cached")
    assert archive.run([sys.executable, "-ISc", _OPEN_AND_MAP + UNNAMED[call]], 0).wait(TIMEOUT) == 0
    archive.stage(0)
    assert writer.wait(TIMEOUT) == 0
    bystander.kill()
    assert bystander.wait(TIMEOUT) == -signal.SIGKILL, "the write to the other file has failed"


@pytest.mark.parametrize("waiter", ["overwrite", "append", "cached"])
def test_attributes_from_another_node_arrive_while_a_write_waits(archive: Archive, waiter: str):
    process = archive.start(waiter)
    assert archive.run("chmod 700 f; ln f other", 1).wait(TIMEOUT) == 0
    found = (archive.directory(0) / "f").stat()
    assert (found.st_mode & 0o777, found.st_nlink, process.poll()) == (0o700, 3, None)
    archive.stage(0)
    assert process.wait(TIMEOUT) == 0


_READ_ONCE = "import ctypes, os; assert ctypes.CDLL(None).read(os.open('f', 0), ctypes.create_string_buffer(9), 9) == 9"
"""Read that is not repeated after EINTR, as those of Python are."""


@pytest.mark.parametrize("access", [_MAP % ("rb", "PRIVATE", 1), _READ_ONCE], ids=["page fault", "read"])
def test_a_program_with_a_timer_gets_its_data(archive: Archive, access: str):
    timer = "import signal; signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(0, 0.01, 0.01); "
    archive.start("read").kill()
    process = archive.run([sys.executable, "-ISc", timer + access + "; signal.alarm(0)"], 0)
    requests = archive.mounts[0] / ".scoutfs" / "requests"

    def has_waited() -> bool:
        assert process.poll() is None
        return any(float(line.split()[0]) > 2.5 for line in requests.read_text().splitlines())

    wait_until(has_waited, "several polls of the caller")
    archive.stage(1)
    assert process.wait(TIMEOUT) == 0


@pytest.mark.real_kernel
def test_one_archive_error_fails_all_programs_waiting_for_a_page(archive: Archive):
    processes = [archive.start("private"), *(archive.run(WAITERS[kind], 0) for kind in ("read", "read", "shared"))]
    pids = {process.pid for process in processes[1:]}
    wait_until(lambda: pids <= {sleep.tid for sleep in sleeps() if sleep.waits_for_page}, "all to wait")
    with MountedPath(archive.mounts[0]) as mount:
        mount.call(abi.DATA_WAIT_ERR, ino=archive.ino, offset=0, count=1 << 30, ops=1, err=-errno.EIO)
    assert [process.wait(TIMEOUT) for process in processes] == [-signal.SIGBUS, 2, 2, -signal.SIGBUS]


def test_many_waiting_writers_yield_together(archive: Archive):
    writers = [archive.start("overwrite"), *(archive.run(WAITERS["overwrite"], 0) for _ in range(40))]
    pids = {writer.pid for writer in writers}
    wait_until(lambda: len(pids & {sleep.tid for sleep in sleeps()}) >= 39, "the others to block")
    assert archive.run("rm f", 0).wait(TIMEOUT) == 0
    archive.stage(1)
    assert {writer.wait(TIMEOUT) for writer in writers} == {0}
