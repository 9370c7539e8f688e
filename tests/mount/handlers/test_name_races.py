"""Requests of one node that overlap, or fail halfway, and so could leave a wrong dentry (kernel-caches §5)."""

import errno
from unittest import mock

import pytest
import trio
import trio.testing

from scoutfs.files.namespace.rename import Names, rename
from scoutfs.locks.ranges import LOCK_GROUP
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted


@pytest.fixture
async def mounted() -> Mounted:
    found = Mounted(Kernel())
    found.world.next_ino += LOCK_GROUP
    return found


async def test_a_lookup_that_waits_for_its_inode_reads_the_name_again(mounted: Mounted, nursery: trio.Nursery):
    ino, _ = await mounted.new(b"a")
    await mounted.while_waiting_for(ino, lambda: mounted.other_mount(rename, Names(1, b"a", 1, b"b")), nursery)
    assert (await mounted.operations.lookup(1, b"a", CALLER)).st_ino == 0


async def test_a_lookup_during_the_rename_of_a_directory_has_no_timeout(mounted: Mounted, nursery: trio.Nursery):
    await mounted.operations.mkdir(1, b"a", 0o755, CALLER)
    looked_up = trio.Event()

    async def report_slowly(inos):
        await looked_up.wait()

    mounted.cache.moved_directories.report = report_slowly
    nursery.start_soon(mounted.operations.rename, 1, b"a", 1, b"b", 0, CALLER)
    await trio.testing.wait_all_tasks_blocked()
    assert (await mounted.operations.lookup(1, b"a", CALLER)).entry_timeout == 0
    looked_up.set()
    await trio.testing.wait_all_tasks_blocked()
    assert (await mounted.operations.lookup(1, b"a", CALLER)).entry_timeout > 0


async def test_a_link_that_is_made_but_fails_leaves_no_negative_dentry(mounted: Mounted, nursery, mock_clock):
    nursery.start_soon(mounted.cache.run)
    ino, _ = await mounted.new(b"a")
    assert (await mounted.operations.lookup(1, b"b", CALLER)).entry_timeout > 0
    interrupted = mock.patch.object(mounted.cache.sizes, "set", side_effect=OSError(errno.EINTR, "killed"))
    with interrupted, pytest.raises(OSError, match="Interrupted"):
        await mounted.operations.link(ino, 1, b"b", CALLER)
    await mounted.operations.getattr(1, CALLER)
    assert ("name", 1, b"b") in mounted.cache._notifications.told


async def test_a_revoked_root_that_cannot_be_read_keeps_no_dentry(mounted: Mounted, nursery, mock_clock):
    nursery.start_soon(mounted.cache.run)
    await mounted.new(b"a")
    await mounted.client.lose(1)
    mounted.client.has_leader = False
    await mounted.operations.getattr(1, CALLER)
    assert ("name", 1, b"a") in mounted.cache._notifications.told
