"""Permissions of the root directory: changes by another node (docs/guarantees.md#visibility), and their cost."""

import contextlib
import os
import re
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.memory import MemoryMount, memory_mount

ROOT, NULL, NOBODY = 1, 0, 65534


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[MemoryMount]:
    """A mount whose root is open to everybody, as are `file` and `directory` in it."""
    with memory_mount(tmp_path / "mnt") as mounted:
        (mounted.directory / "file").write_text("precious")
        (mounted.directory / "directory").mkdir()
        for name in (".", "file", "directory"):
            (mounted.directory / name).chmod(0o777)
        yield mounted


def start(mount: MemoryMount, *command: str, user: int = NOBODY) -> subprocess.Popen[str]:
    """Start a command in the root directory of the mount, as a user who need not be able to reach it."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(command, cwd=mount.directory, user=user, group=user, extra_groups=[], **output)


def change_mode_and_lose_leader(mount: MemoryMount, mode: int) -> None:
    os.listdir(mount.directory)
    mount.directory.stat()
    mount.tell("lose", ROOT, NULL)
    mount.tell("chmod", ROOT, mode)
    mount.tell("lose leader")


def regain_leader(mount: MemoryMount, *waiting: subprocess.Popen[str]) -> None:
    def is_past_the_check(process: subprocess.Popen[str]) -> bool:
        lines = mount.control("requests").splitlines()
        return any(line.endswith(f"thread {process.pid}") and not re.search("getx?attr", line) for line in lines)

    wait_until(lambda: all(map(is_past_the_check, waiting)), "blocked requests")
    mount.tell("grant", ROOT)
    mount.tell("release")


@pytest.mark.parametrize("command", ["cat file", "ls", "mkdir new", "rm file", "touch directory/new"])
def test_the_last_known_mode_does_not_grant_access(mount: MemoryMount, command: str):
    change_mode_and_lose_leader(mount, 0o700)
    assert stat.S_IMODE(mount.directory.stat().st_mode) == 0o777
    assert "requests\n" in start(mount, "ls", ".scoutfs").communicate(timeout=30)[0]
    intruder = start(mount, *command.split())
    regain_leader(mount, intruder)
    output = intruder.communicate(timeout=30)[0]
    assert intruder.returncode != 0, output
    assert sorted(os.listdir(mount.directory)) == ["directory", "file"]
    assert os.listdir(mount.directory / "directory") == []


def test_a_lookup_by_one_caller_does_not_grant_access_to_another(mount: MemoryMount):
    """Linux sends one LOOKUP for both, and gives its result to the second caller if that has a timeout."""
    change_mode_and_lose_leader(mount, 0o700)
    mount.tell("create", ROOT, "unseen")
    owner = start(mount, "stat", "unseen", user=0)
    wait_until(lambda: "lookup(" in mount.control("requests"), "the first lookup")
    intruder = start(mount, "stat", "unseen")
    wait_until(lambda: "State:\tD" in Path(f"/proc/{intruder.pid}/status").read_text(), "the second caller")
    regain_leader(mount)
    assert "Permission denied" in intruder.communicate(timeout=30)[0]
    assert "File: unseen" in owner.communicate(timeout=30)[0]


def test_callers_permitted_by_the_new_mode_see_no_error(mount: MemoryMount):
    change_mode_and_lose_leader(mount, 0o755)
    reader, lister = start(mount, "cat", "file"), start(mount, "ls")
    regain_leader(mount, reader, lister)
    assert [it.communicate(timeout=30)[0] for it in (reader, lister)] == ["precious", "directory\nfile\n"]


def test_a_refusal_does_not_detach_submounts(mount: MemoryMount):
    with contextlib.ExitStack() as stack:
        subprocess.run(["mount", "-t", "tmpfs", "none", mount.directory / "directory"], check=True, timeout=30)
        stack.callback(subprocess.run, ["umount", "-l", mount.directory / "directory"], timeout=30)
        change_mode_and_lose_leader(mount, 0o700)
        intruder = start(mount, "stat", "directory")
        regain_leader(mount, intruder)
        intruder.communicate(timeout=30)
        assert intruder.returncode != 0
        assert os.path.ismount(mount.directory / "directory")


@pytest.mark.parametrize("event", ["want deletion", "drop listing", "overtake replies"])
def test_an_invalidation_does_not_make_linux_ignore_a_new_mode(mount: MemoryMount, event: str):
    """Linux ignores the reply to a GETATTR that an invalidation has overtaken, and checks by the mode that it has."""
    mount.tell("skip group")
    (private := mount.directory / "private").mkdir()
    (private / "file").write_text("precious")
    ino = private.stat().st_ino
    command = ["sh", "-c", "echo ready; read go; cat file"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=private, user=NOBODY, group=NOBODY, extra_groups=[], **pipes) as intruder:
        assert intruder.stdout.readline() == "ready\n"
        mount.tell("lose", ino, NULL)
        mount.tell("chmod", ino, 0o700)
        intruder.stdin.close()
        wait_until(lambda: f"getattr({ino})" in mount.control("requests"), "the permission check")
        mount.tell(event, ino)
        mount.tell("grant", ino)
        assert "Permission denied" in intruder.stdout.read()


def test_paths_through_a_root_without_group_permissions_need_no_requests(cluster: Cluster):
    """The advice of docs/how-to/mounting.md.  Without it, most kernels ask for the root's ACL in each walk."""
    walks = 5000
    node = cluster.mount(cluster.volume(1), 0, "wait=60")
    (node.directory / "home").mkdir()
    (node.directory / "home/file").touch()
    cluster.run("chmod", "g=", str(node.directory))
    before = node.request_counts()
    as_user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    command = ["stat", "--printf=", *["home/file"] * walks]
    subprocess.run(command, cwd=node.directory, check=True, timeout=60, **as_user)
    requests = node.request_counts() - before
    # The first walk and the counting itself take a few.
    assert requests.total() < walks / 50, requests
