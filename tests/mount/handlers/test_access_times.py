"""Access times of symbolic links, whose targets Linux caches."""

import trio.testing

from scoutfs.mount.handlers import access_times
from tests.deadlines import until
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, Mounted


async def test_the_next_use_of_a_link_reaches_the_node_after_an_hour(nursery, monkeypatch):
    monkeypatch.setattr(access_times, "INTERVAL", 0.001)
    mounted = Mounted(kernel := Kernel())
    ino = (await mounted.operations.symlink(1, b"link", b"target", CALLER)).st_ino
    await mounted.operations.readlink(ino, CALLER)
    nursery.start_soon(mounted.cache.run)
    nursery.start_soon(mounted.operations.files.runner.access_times.run)

    def is_dropped() -> bool:
        return any(told[:2] == ("pages", ino) for told in kernel.told)

    await trio.testing.wait_all_tasks_blocked()
    assert not is_dropped()
    monkeypatch.setattr(access_times, "HOUR", 0)  # it goes by the real time of day
    await until(is_dropped)
