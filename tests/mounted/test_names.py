"""Dentries that outlive their lock, on the real kernel (kernel-caches §5)."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from scoutfs.host.scheduling import is_blocked
from tests.mounted.cluster import wait_until
from tests.mounted.memory import MemoryMount, memory_mount

NULL, READ = 0, 1
NAMES = ("absent", "removed", "replaced", "kept")


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[MemoryMount]:
    """A mount with the files of `NAMES` in the directory `d`.  Without PRUNE, a revocation evicts none of them."""
    with memory_mount(tmp_path / "mnt", 1 << 20, "older-kernel") as mounted:
        mounted.tell("skip group")
        (mounted.directory / "d").mkdir()
        for name in NAMES[1:]:
            (mounted.directory / "d" / name).touch()
        yield mounted


@contextlib.contextmanager
def mounted_on(directory: Path, kind: str = "tmpfs", options: str = "rw") -> Iterator[None]:
    subprocess.run(["mount", "-t", kind, "-o", options, "none", directory], check=True, timeout=30)
    try:
        yield
    finally:
        subprocess.run(["umount", directory], check=True, timeout=30)


def inos(directory: Path) -> dict[str, int]:
    return {name: (directory / name).stat().st_ino for name in NAMES if (directory / name).exists()}


def change_elsewhere(mount: MemoryMount, directory: Path) -> dict[str, int]:
    """Cache the names, and let another node change them; return what `inos` must find once the lock is back."""
    ino = directory.stat().st_ino
    kept = inos(directory)["kept"]
    mount.tell("lose", ino, NULL)
    for name in ("removed", "replaced"):
        mount.tell("unlink", ino, name)
    return {"kept": kept} | {name: mount.tell("create", ino, name) for name in ("absent", "replaced")}


@pytest.mark.parametrize("is_covered", [False, True], ids=["visible", "covered"])
def test_wrong_dentries_are_dropped_while_a_caller_holds_their_directory(mount: MemoryMount, is_covered: bool):
    with contextlib.ExitStack() as stack:
        (mount.directory / "d/below").mkdir()
        stack.enter_context(mounted_on(mount.directory / "d/below"))
        fd = os.open(mount.directory / "d", os.O_RDONLY)
        stack.callback(os.close, fd)
        directory = Path(f"/proc/{os.getpid()}/fd/{fd}")
        ino = directory.stat().st_ino
        inos(directory)
        mount.tell("lose", ino, READ)
        threads = stack.enter_context(ThreadPoolExecutor(2))
        stack.callback(mount.tell, "grant", ino)
        holder = threads.submit(os.setxattr, fd, "user.label", b"")
        wait_until(lambda: "setxattr(" in mount.control("requests"), "the wait for the write lock")
        expected = change_elsewhere(mount, directory)
        if is_covered:
            stack.enter_context(mounted_on(mount.directory))
        mount.tell("grant", ino, READ)
        threads.submit(os.fstat, fd).result(30)  # Linux would not repeat this call after ESTALE
        assert (directory / "kept").stat().st_ino == expected["kept"]
        finders = [subprocess.Popen(["test", "-e", directory / name]) for name in ("absent", "removed")]
        wait_until(lambda: all(each.poll() is not None or is_blocked(each.pid) for each in finders), "their walks")
        mount.tell("grant", ino)
        assert [each.wait(30) for each in finders] == [0, 1]
        holder.result(30)
        assert inos(directory) == expected
        assert (directory / "below").stat().st_dev != directory.stat().st_dev


def test_a_new_overlay_sees_changes_to_its_lower_layer(mount: MemoryMount, tmp_path: Path):
    directory = mount.directory / "d"
    ino = directory.stat().st_ino
    for name in ("top", "merged"):
        (tmp_path / name).mkdir()
    expected = change_elsewhere(mount, directory)
    mount.tell("grant", ino)
    with mounted_on(tmp_path / "merged", "overlay", f"lowerdir={tmp_path}/top:{directory},xino=off"):
        assert inos(tmp_path / "merged") == expected
