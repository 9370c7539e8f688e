"""The dentry of `.scoutfs`: open while there is no server, and closed before or soon after the unmount."""

import os

import pytest
import trio

from scoutfs.mount.control import control_dentry
from scoutfs.mount.control.control_dentry import ControlDentry


class Connection:
    """Connection to a server that appears when a test sets `connected`."""

    def __init__(self) -> None:
        self._usable = trio.Event()

    @property
    def connected(self) -> bool:
        return self._usable.is_set()

    def connect(self) -> None:
        self._usable.set()

    async def wait_usable(self) -> None:
        await self._usable.wait()


class Kernel:
    """Counts open descriptors."""

    def __init__(self) -> None:
        self.fds: list[int] = []
        self.lookups = 0
        self.mounted = True
        self.connection = Connection()

    def open(self) -> int | None:
        self.lookups += 1
        if not self.mounted:
            return None
        self.fds.append(os.open("/", os.O_PATH | os.O_CLOEXEC))
        return self.fds[-1]

    @property
    def held(self) -> int:
        return sum(os.path.exists(f"/proc/self/fd/{fd}") for fd in set(self.fds))


async def until(condition) -> None:
    with trio.fail_after(20):
        while not condition():
            await trio.sleep(0.005)


@pytest.fixture
async def world(nursery, monkeypatch):
    monkeypatch.setattr(control_dentry, "INTERVAL", 0.1)
    kernel = Kernel()
    dentry = ControlDentry(kernel.open, lambda: kernel.mounted, kernel.connection)
    nursery.start_soon(dentry.run)
    await dentry.cached.wait()
    return kernel, dentry


async def test_the_dentry_is_open_while_there_is_no_server(world):
    kernel, _ = world
    await until(lambda: kernel.lookups == 4)
    await until(lambda: kernel.held == 1)
    kernel.connection.connect()
    await until(lambda: kernel.held == 0)


async def test_a_mount_with_a_server_does_not_keep_the_dentry_open(world):
    kernel, _ = world
    kernel.connection.connect()
    await until(lambda: kernel.held == 0)
    lookups = kernel.lookups
    await until(lambda: kernel.lookups > lookups)
    await until(lambda: kernel.held == 0)


async def test_a_mount_becomes_ready_only_after_the_dentry_is_closed(world):
    kernel, dentry = world
    await dentry.close_unneeded()
    assert kernel.held == 1
    kernel.connection.connect()
    await dentry.close_unneeded()
    assert kernel.held == 0


async def test_the_dentry_is_closed_after_an_unmount(world):
    kernel, _ = world
    assert kernel.held == 1
    kernel.mounted = False
    await until(lambda: kernel.held == 0)


async def test_the_dentry_is_closed_before_the_mount_is_detached(world):
    kernel, dentry = world
    await dentry.release()
    assert kernel.held == 0
    await dentry.run()  # ends at once, and does not open the dentry again
    assert kernel.held == 0


async def test_a_timeout_does_not_leak_the_descriptor(world):
    """It would keep the filesystem after its unmount."""
    kernel, dentry = world
    async with dentry._opening:
        assert kernel.held == 1
        with trio.move_on_after(0):
            await dentry._close()
        await until(lambda: kernel.held == 0)
