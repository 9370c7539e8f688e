"""A SIGKILL for all processes of a node at once, the guardian included, as service managers send it."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.host.mount_table import mounted_at
from scoutfs.mount.host import syscalls
from scoutfs.mount.session.guardian import open_abort
from tests.mounted.cluster import Cluster, Mount, Volume, is_running, no_copies_of_mounts, wait_until
from tests.mounted.test_rejoining import children_of

HOLD_UNTIL_ABORT = """
import contextlib, ctypes, os, sys
PTRACE_SEIZE, PTRACE_O_TRACEEXIT, WALL = 0x4206, 0x40, 0x40000000
thread, mount = int(sys.argv[1]), os.open(sys.argv[2], os.O_PATH)
assert ctypes.CDLL(None).ptrace(*map(ctypes.c_long, (PTRACE_SEIZE, thread, 0, PTRACE_O_TRACEEXIT))) == 0
print("attached", flush=True)
os.waitpid(thread, WALL)
with contextlib.suppress(OSError):
    os.fstatvfs(mount)  # nobody answers, so only an abort ends this
"""
"""Program that keeps a thread of a killed node from exiting until the FUSE connection is aborted."""


def wait_for_thread_in(pid: int, function: str) -> str:
    """Wait until a thread of a process is in a kernel function; return its ID."""
    found: list[str] = []

    def search() -> list[str]:
        stacks = Path(f"/proc/{pid}/task").glob("*/stack")
        found.extend(path.parent.name for path in stacks if function in path.read_text())
        return found

    wait_until(search, f"a wait in {function}")
    return found[0]


def kill_all(pid: int) -> None:
    """Kill a mount process after its children, so that the guardian cannot act."""
    for each in (*children_of(pid), pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(each, signal.SIGKILL)


@pytest.fixture
def nodes(cluster: Cluster) -> Iterator[tuple[Volume, Mount, Mount]]:
    """A volume, its leader and a client.  Whatever a test leaves of the client is released afterwards."""
    volume = cluster.volume(1)
    leader = cluster.mount(volume, 0, "wait=60")
    client = cluster.mount(volume, None, "wait=60")
    with open_abort(mounted_at(str(client.directory)).device) as abort:
        yield volume, leader, client
        abort.write(b"1")


def test_a_node_exits_while_it_waits_for_its_own_mount(nodes: tuple[Volume, Mount, Mount], cluster: Cluster) -> None:
    """Without a leader, the node pins `.scoutfs`.  It drops the last reference, and DESTROY waits for a commit."""
    _, leader, client = nodes
    if not mounted_at(str(client.directory)).type.startswith("fuseblk"):
        pytest.skip("only fuseblk mounts get DESTROY")
    pid = client.pids["mount"]
    (client.directory / "file").write_text("unsynced")
    leader.kill()

    def is_pinned() -> bool:
        with contextlib.suppress(OSError):
            return any(os.readlink(path) == "/.scoutfs" for path in Path(f"/proc/{pid}/task").glob("*/fd/*"))
        return False

    wait_until(is_pinned, "the descriptor of .scoutfs")
    with no_copies_of_mounts():
        # If the node closed its descriptor before umount(2) returned, this process would drop the last reference.
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda: "(stopped)" in Path(f"/proc/{pid}/status").read_text(), "the stop")
        syscalls.detach(str(client.directory), lazy=True)
        os.kill(pid, signal.SIGCONT)
    wait_for_thread_in(pid, "fuse_conn_destroy")
    kill_all(pid)
    wait_until(lambda: not is_running(pid), "the exit of all threads")


@pytest.mark.parametrize("command", ["mount", "umount"])
def test_the_next_command_ends_a_node_that_was_killed_in_a_notification(
    nodes: tuple[Volume, Mount, Mount], cluster: Cluster, command: str
) -> None:
    """When the lease expires, the invalidation of a dirty mapped page waits for its write-back."""
    volume, leader, client = nodes
    pid = client.pids["mount"]
    path = client.directory / "file"
    path.write_text("old")
    code = f"import mmap, signal; f = open('{path}', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0] = 1; print(flush=True)"
    program = cluster.start(sys.executable, "-Ic", f"{code}; signal.pause()")
    program.stdout.readline()
    leader.kill()
    thread = wait_for_thread_in(pid, "fuse_reverse_inval_inode")
    # Some kernels let SIGKILL end that wait.  The node would then exit without help, and the test would show nothing.
    tracer = cluster.start(sys.executable, "-Ic", HOLD_UNTIL_ABORT, thread, str(client.directory))
    assert tracer.stdout.readline()
    syscalls.detach(str(client.directory), lazy=True)
    kill_all(pid)
    if command == "mount":
        cluster.mount(volume)
    else:
        client.umount(check=False)
    wait_until(lambda: not is_running(pid), "the exit of all threads")
