"""Credentials and flags of the caller of a request: its signals, its privileges, and the flags of its call."""

import errno
import os
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.mounted.cluster import wait_until
from tests.mounted.memory import MemoryMount, memory_mount

NOBODY = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
IN_GROUP = ["setpriv", "--reuid=65534", "--regid=65534", "--groups=77"]
NO_FSETID = ["setpriv", "--bounding-set=-fsetid", "--inh-caps=-fsetid"]

CALL = """
import ctypes, os, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
signal.signal(signal.SIGUSR1, lambda *_: None)
path = os.fsencode(sys.argv[1])
fd = os.open(path, os.O_RDWR | os.O_DIRECT * ("direct" in sys.argv[2]))
os.stat(path)
if "write" in sys.argv[2]:
    os.write(fd, bytes(4096))  # before the first write, the kernel requests the capabilities of the file
print(flush=True)
input()
page = ctypes.create_string_buffer(4096)
calls = {"setxattr": lambda: libc.setxattr(path, b"user.a", b"", 0, 0), "read": lambda: libc.read(fd, page, 4096),
         "write": lambda: libc.write(fd, page, 4096)}
os._exit(ctypes.get_errno() if calls[sys.argv[2].split()[0]]() < 0 else 0)
"""


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[MemoryMount]:
    with memory_mount(tmp_path / "mnt") as mounted:
        yield mounted


@contextmanager
def blocked(mount: MemoryMount, call: str) -> Iterator[subprocess.Popen[bytes]]:
    """Yield a process whose system call waits for a lock.  It catches SIGUSR1, and exits with the error number."""
    path = mount.directory / "file"
    path.write_bytes(bytes(8192))
    command = [sys.executable, "-I", "-c", CALL, path, call]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            process.stdout.readline()
            mount.tell("hold back")
            process.stdin.write(b"\n")
            request = f" {call.split()[0]}("
            wait_until(lambda: request in mount.control("requests"), "a blocked request")
            yield process
        finally:
            mount.tell("release")
            process.kill()


@pytest.mark.parametrize("call", ["setxattr", "write", "write direct", "read", "read direct"])
def test_a_fatal_signal_ends_a_blocked_call(mount: MemoryMount, call: str):
    with blocked(mount, call) as process:
        process.terminate()
        assert process.wait(20) == -signal.SIGTERM
        wait_until(lambda: not mount.control("requests"), "the end of the request")


@pytest.mark.parametrize("first", [signal.SIGUSR1, signal.SIGSTOP])
def test_a_fatal_signal_after_another_one_ends_the_call(mount: MemoryMount, first: int):
    """The kernel sends an interrupt only for the first signal."""
    with blocked(mount, "setxattr") as process:
        process.send_signal(first)
        state = Path(f"/proc/{process.pid}/stat")
        wait_until(lambda: state.read_text().split()[2] == "D", "the wait after the interrupt")
        process.kill()
        assert process.wait(20) == -signal.SIGKILL


@pytest.mark.parametrize("call", ["setxattr", "write", "read direct"])
def test_a_caught_signal_does_not_end_a_blocked_call(mount: MemoryMount, call: str):
    """As on ext4, and on a hard NFS mount."""
    with blocked(mount, call) as process:
        process.send_signal(signal.SIGUSR1)
        wait_until(lambda: float(mount.control("requests").partition(" ")[0] or 9) > 2, "several polls of the caller")
        mount.tell("release")
        assert process.wait(20) == 0


def test_xattr_create_and_replace(mount: MemoryMount):
    path = mount.directory / "file"
    path.touch()
    with pytest.raises(OSError, match=os.strerror(errno.ENODATA)):
        os.setxattr(path, "user.a", b"0", os.XATTR_REPLACE)
    os.setxattr(path, "user.a", b"1", os.XATTR_CREATE)
    with pytest.raises(FileExistsError):
        os.setxattr(path, "user.a", b"2", os.XATTR_CREATE)
    assert os.getxattr(path, "user.a") == b"1"
    os.setxattr(path, "user.a", b"3", os.XATTR_REPLACE)
    assert os.getxattr(path, "user.a") == b"3"


def test_set_id_bits_depend_on_the_writer_and_not_on_the_opener(mount: MemoryMount):
    """As on ext4: write(2) and capabilities(7).  S_ISGID without S_IXGRP stays for members of the group."""
    path = mount.directory / "program"
    cases = [(NOBODY, 0o6755, 0o755), (NO_FSETID, 0o6755, 0o755), ([], 0o6755, 0o6755)]
    cases += [(NOBODY, 0o2644, 0o644), (IN_GROUP, 0o2644, 0o2644)]
    for flags in (os.O_WRONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR):
        for writer, before, after in cases:
            for change in (["printf", "new"], ["perl", "-e", "truncate STDOUT, 3 or die"]):
                path.write_bytes(b"old code")
                os.chown(path, 0, 77)
                path.chmod(before)
                with open(os.open(path, flags), "wb") as file:
                    subprocess.run([*writer, *change], stdout=file, check=True, timeout=20)
                assert stat.S_IMODE(path.stat().st_mode) == after, (flags, writer, oct(before), change)
                path.unlink()


@pytest.mark.parametrize(("change", "before"), [(["fallocate", "-l", "8192"], 0o6777), (["chgrp", "77"], 0o2666)])
def test_the_superuser_keeps_set_id_bits_only_with_the_capability(mount: MemoryMount, change: list[str], before: int):
    """As on ext4."""
    path = mount.directory / "program"
    for caller, after in (([], before), (NO_FSETID, before & 0o777)):
        path.touch()
        os.chown(path, 0, 77)
        path.chmod(before)
        subprocess.run([*caller, *change, path], check=True, timeout=20)
        assert stat.S_IMODE(path.stat().st_mode) == after
