"""The guardian, which aborts the FUSE connection of a killed mount process."""

import errno
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.host.mount_table import mounted_at
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import MountOptions
from scoutfs.mount.session.guardian import _POLL_INTERVAL, Guardian, open_abort
from tests.mounted.cluster import is_running, wait_until


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[str]:
    yield str(tmp_path)
    while mounted_at(str(tmp_path)):
        syscalls.detach(str(tmp_path), lazy=True)


def attached(directory: str) -> tuple[int, str]:
    """Mount a FUSE filesystem without a server; return its descriptor and its device number."""
    fuse = syscalls.attach("test", directory, MountOptions(), root_mode=0o40755)
    os.set_blocking(fuse, False)
    mounted = mounted_at(directory)
    assert mounted is not None
    return fuse, mounted.device


def test_a_connection_is_aborted(directory: str):
    fuse, device = attached(directory)
    with open_abort(device) as abort:
        assert os.read(fuse, 1 << 17)
        abort.write(b"1")
    with pytest.raises(OSError) as caught:
        os.read(fuse, 1 << 17)
    assert caught.value.errno in (errno.ENODEV, errno.ECONNABORTED)
    os.close(fuse)


def test_the_next_mount_with_the_same_number_is_not_aborted(directory: str):
    fuse, device = attached(directory)
    for _ in range(100):
        with open_abort(device) as abort:
            syscalls.detach(directory)
            os.close(fuse)
            # The kernel reuses the lowest free number.  Another test may take that one, or free a lower one for good.
            earlier = device
            fuse, device = attached(directory)
            if device == earlier:
                abort.write(b"1")
                break
    assert device == earlier
    assert os.read(fuse, 1 << 17)
    os.close(fuse)


def test_a_pause_aborts_nothing(directory: str):
    """As in a paused container: the guardian is stopped for longer than it waits at a time."""
    guardian = Guardian()
    fuse, device = attached(directory)
    guardian.guard(device, fuse)
    pid = guardian._pid

    def is_waiting() -> bool:
        return "sigtimedwait" in Path(f"/proc/{pid}/stack").read_text()

    try:
        wait_until(is_waiting, "the wait of the guardian")
        os.kill(pid, signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
        end = time.monotonic() + _POLL_INTERVAL
        wait_until(lambda: time.monotonic() > end, "the timeout of that wait")
        os.kill(pid, signal.SIGCONT)
        wait_until(lambda: is_waiting() or not is_running(pid), "the next step of the guardian")
        assert os.read(fuse, 1 << 17)
    finally:
        guardian.dismiss()
        os.close(fuse)


def test_a_connection_kept_by_an_open_file_ends_with_the_mount(directory: str):
    """A process has a file open and the directory is detached: without an abort not even SIGKILL would end its call."""
    guardian = Guardian()
    fuse, device = attached(directory)
    guardian.guard(device, fuse)
    kept = os.open(directory, os.O_PATH)
    syscalls.detach(directory, lazy=True)
    assert os.read(fuse, 1 << 17)
    guardian.dismiss()
    with pytest.raises(OSError) as caught:
        os.read(fuse, 1 << 17)
    assert caught.value.errno in (errno.ENODEV, errno.ECONNABORTED)
    os.close(kept)
    os.close(fuse)
