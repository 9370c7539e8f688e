"""Access times of symbolic links, whose targets Linux caches."""

import trio

from scoutfs.mount.readwrite import access_times
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted


async def test_the_next_use_of_a_link_reaches_the_node_after_an_hour(nursery, autojump_clock, monkeypatch):
    mounted = Mounted(kernel := Kernel())
    ino = (await mounted.operations.symlink(1, b"link", b"target", CALLER)).st_ino
    await mounted.operations.readlink(ino, CALLER)
    nursery.start_soon(mounted.cache.run)
    nursery.start_soon(mounted.operations.files.runner.access_times.run)

    async def is_dropped() -> bool:
        await trio.sleep(2 * access_times.INTERVAL)
        return any(told[:2] == ("pages", ino) for told in kernel.told)

    assert not await is_dropped()
    monkeypatch.setattr(access_times, "HOUR", 0)  # it goes by the real time of day
    assert await is_dropped()
