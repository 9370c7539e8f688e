"""Last known attributes of the root directory (docs/guarantees.md#visibility)."""

import errno
import stat
from functools import partial

import pytest
import trio

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control.root_guard import CHECKED_FOR, FIRST_TIMEOUT, NEXT_TIMEOUT
from tests.mount.fakes import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import caller, refused

USER = caller(1000, 1000)


@pytest.fixture
def mounted() -> Mounted:
    return Mounted(Kernel())


async def timed_mode(mounted: Mounted) -> tuple[int, float]:
    """Return the mode in the reply to a GETATTR of the root directory, and the seconds that it took."""
    begun = trio.current_time()
    entry = await mounted.operations.getattr(ROOT_INO, USER)
    return stat.S_IMODE(entry.st_mode), round(trio.current_time() - begun, 3)


async def chmod_elsewhere(mounted: Mounted, mode: int) -> None:
    await mounted.operations.setattr(ROOT_INO, CALLER, mode=0o777)
    await mounted.operations.getattr(ROOT_INO, CALLER)
    await mounted.client.lose(ROOT_INO)
    mounted.world.run(set_attributes, ROOT_INO, NewAttributes(mode=mode), ROOT)


async def test_a_slow_lock_is_awaited(mounted, nursery, autojump_clock):
    async def grant_later() -> None:
        await trio.sleep(3)
        mounted.client.grant(ROOT_INO)

    await chmod_elsewhere(mounted, 0o700)
    nursery.start_soon(grant_later)
    assert await timed_mode(mounted) == (0o700, 3)


async def test_the_lock_of_a_failed_node_is_awaited_once(mounted, autojump_clock):
    await chmod_elsewhere(mounted, 0o700)
    assert [await timed_mode(mounted) for _ in range(2)] == [(0o777, FIRST_TIMEOUT), (0o777, NEXT_TIMEOUT)]
    mounted.client.grant(ROOT_INO)
    assert await timed_mode(mounted) == (0o700, 0)
    await mounted.client.lose(ROOT_INO)
    assert await timed_mode(mounted) == (0o700, FIRST_TIMEOUT)


async def test_nothing_is_awaited_without_a_leader(mounted, autojump_clock):
    await chmod_elsewhere(mounted, 0o700)
    mounted.client.has_leader = False
    assert await timed_mode(mounted) == (0o777, 0)


@pytest.mark.parametrize("is_inherited", [False, True])
async def test_requests_are_checked_again_after_old_attributes_were_shown(mounted, autojump_clock, is_inherited):
    operations = mounted.operations
    directory = (await operations.mkdir(ROOT_INO, b"directory", 0o777, CALLER)).st_ino
    await operations.mkdir(directory, b"inner", 0o777, CALLER)
    await chmod_elsewhere(mounted, 0o700)
    if is_inherited:
        operations.files.root.inherit_doubt()
    else:
        await timed_mode(mounted)
    mounted.client.grant(ROOT_INO)
    for request in (
        partial(operations.lookup, ROOT_INO, b"new"),
        partial(operations.mkdir, ROOT_INO, b"new", 0o777),
        partial(operations.rmdir, ROOT_INO, b"directory"),
        partial(operations.getxattr, ROOT_INO, b"user.a"),
        partial(operations.setxattr, ROOT_INO, b"user.a", b"1"),
        partial(operations.setattr, ROOT_INO, mtime=0),
        partial(operations.rename, directory, b"inner", ROOT_INO, b"new", 0),
    ):
        await refused(errno.EACCES, request(USER))
    assert (await operations.lookup(ROOT_INO, b".scoutfs", USER)).st_ino


async def test_no_dentry_is_cached_in_the_root_while_it_is_in_doubt(mounted, autojump_clock):
    await chmod_elsewhere(mounted, 0o700)
    await trio.sleep(60)
    await timed_mode(mounted)
    mounted.client.grant(ROOT_INO)
    assert (await mounted.operations.lookup(ROOT_INO, b"name", CALLER)).entry_timeout == 0
    await trio.sleep(CHECKED_FOR)
    assert (await mounted.operations.lookup(ROOT_INO, b"name", CALLER)).entry_timeout > 0


async def test_the_doubt_ends_immediately_if_nothing_has_changed(mounted, autojump_clock):
    await chmod_elsewhere(mounted, 0o777)
    await trio.sleep(60)
    await timed_mode(mounted)
    mounted.client.grant(ROOT_INO)
    assert (await mounted.operations.lookup(ROOT_INO, b"name", USER)).entry_timeout > 0


async def test_a_refused_lookup_of_a_cached_directory_fails_so_that_linux_keeps_its_dentry(mounted, autojump_clock):
    await mounted.operations.mkdir(ROOT_INO, b"directory", 0o777, CALLER)
    await chmod_elsewhere(mounted, 0o700)
    await timed_mode(mounted)
    mounted.client.grant(ROOT_INO)
    await refused(errno.EINTR, mounted.operations.lookup(ROOT_INO, b"directory", USER))
