"""Lookups of cached directories on a fenced node (kernel-caches §5)."""

import errno
import stat

import pytest

from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume.retry import wait_for
from scoutfs.files.namespace.directory import entry_ino
from scoutfs.files.namespace.rename import RenameFlag
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.mount_table import mount_table
from scoutfs.mount.host import submounts
from scoutfs.mount.kernel_cache.directory_names import DirectoryNames
from scoutfs.storage.device import DeviceError
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import caller, refused

WALKER = caller(pid=4711)


def fenced(*arguments: object) -> None:
    async def take_lock() -> None:
        raise NodeEnded("this node was fenced")

    raise wait_for(take_lock)


async def test_only_the_lookup_of_a_cached_directory_succeeds_on_a_fenced_node(monkeypatch: pytest.MonkeyPatch):
    mounted = Mounted(Kernel())
    operations = mounted.operations
    await mounted.new(b"file")
    ino = (await operations.mkdir(ROOT_INO, b"old", 0o755, CALLER)).st_ino
    await operations.rename(ROOT_INO, b"old", ROOT_INO, b"new", RenameFlag.NOREPLACE, CALLER)
    monkeypatch.setattr(mounted.client, "try_ask", fenced)

    entry = await operations.lookup(ROOT_INO, b"new", WALKER)
    assert (entry.st_ino, stat.S_ISDIR(entry.st_mode), entry.entry_timeout, entry.attr_timeout) == (ino, True, 0, 0)
    await refused(errno.EIO, operations.getattr(ino, WALKER))
    for name in (b"old", b"file"):
        await refused(errno.EIO, operations.lookup(ROOT_INO, name, WALKER))


async def test_a_path_walk_restarts_if_the_node_rejoins_midway(monkeypatch: pytest.MonkeyPatch):
    """Another node may have moved the directory meanwhile."""
    mounted = Mounted(Kernel())
    ino = (await mounted.operations.mkdir(ROOT_INO, b"directory", 0o755, CALLER)).st_ino
    with monkeypatch.context() as patch:
        patch.setattr(mounted.client, "try_ask", fenced)
        await mounted.operations.lookup(ROOT_INO, b"directory", WALKER)
    await refused(errno.ESTALE, mounted.operations.getattr(ino, WALKER))
    assert (await mounted.operations.getattr(ino, WALKER)).st_ino == ino


async def test_a_path_walk_gets_the_error_of_the_device_if_only_the_parent_is_unreadable(monkeypatch):
    """The directory's own inode is in the node's cache.  With ESTALE, Linux would retry once and then report that."""
    mounted = Mounted(Kernel())
    ino = (await mounted.operations.mkdir(ROOT_INO, b"directory", 0o755, CALLER)).st_ino
    try_ask = mounted.client.try_ask

    async def read_block():
        raise DeviceError("meta", "reading failed", errno.EIO)

    def ask_without_entries(request, question, *arguments):
        if question is entry_ino:
            raise wait_for(read_block)
        return try_ask(request, question, *arguments)

    monkeypatch.setattr(mounted.client, "try_ask", ask_without_entries)
    await mounted.operations.lookup(ROOT_INO, b"directory", WALKER)
    await refused(errno.EIO, mounted.operations.getattr(ino, WALKER))


@pytest.mark.parametrize(("is_exchange", "expected"), [(False, [None, 10]), (True, [11, 10])])
def test_a_rename_moves_or_swaps_the_names(is_exchange: bool, expected: list[int | None]):
    names = DirectoryNames()
    names.add(1, b"a", 10)
    names.add(2, b"b", 11)
    names.renamed((1, b"a"), (2, b"b"), is_exchange=is_exchange)
    assert [names.find(1, b"a"), names.find(2, b"b")] == expected
    for ino in (10, 11):
        names.remove(ino)
    assert [names.find(1, b"a"), names.find(2, b"b")] == [None, None]


TABLE = """\
1 1 8:1 / / rw - ext4 /dev/root rw
2 1 0:50 /claim /data rw - fuse.scoutfs /dev/lun rw
3 2 8:1 /secret /data/my\\040config rw - ext4 /dev/root rw
4 2 0:60 / /data/tmp rw - tmpfs none rw
5 1 8:1 /secret /claim/other rw - ext4 /dev/root rw
"""


async def test_a_failing_lookup_of_a_covered_file_gets_the_error_that_keeps_its_mount(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(submounts, "_tables", lambda: [mount_table(TABLE)])
    names = DirectoryNames("0:50")
    names.add(ROOT_INO, b"claim", 10)
    names.add(10, b"tmp", 11)
    assert names.covered_files() == {(10, b"my config"): "/claim/my config"}
    with pytest.raises(OSError, match="memory"):
        names.spare_covered_file(10, b"my config")
    for name in (b"tmp", b"other"):
        names.spare_covered_file(10, name)
