"""A truncate blocks the write-back of its file, so none of its steps may wait for a lock that is being revoked."""

import os
import stat

import pytest
import trio

from scoutfs.mount.kernel_cache import replies
from scoutfs.mount.kernel_cache.growth import GrowthAnnouncer
from tests.world.linux import KernelThread, run
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

SIZE = 8192


@pytest.mark.parametrize("step", ["unknown caller", "new mode"])
@simulated
def test_a_truncate_ends_although_a_revocation_waits_for_its_dirty_pages(world: World, step: str) -> None:
    async def slowly(*_: object) -> bytes:
        await trio.sleep(1)
        return b""

    def truncate(calls: SystemCalls) -> None:
        with calls.opened("file", os.O_RDWR) as file:
            calls.access_mapping(file, 0, ord("x"))
            thread = KernelThread(calls.mount)
            if step == "new mode":
                run(file.inode.setattr(thread, size=SIZE, mode=stat.S_ISUID | 0o755))
                return
            with file.inode.inode_lock.exclusive(), file.inode.write_back.exclusive():
                run(calls.mount.connection.ftruncate(file.inode.ino, thread.who, SIZE))

    there, here = world.start(1, 1)
    here.run(SystemCalls.write_file, "file", bytes(SIZE))
    writer = there.shell()
    opened = writer.call("open", "file", os.O_WRONLY)
    # The scenario has a process of its own.
    if step == "new mode":
        GrowthAnnouncer.announce = slowly
    else:
        replies.system_call = slowly
    truncating = here.start(truncate)
    world.sleep(0.5)
    assert not truncating.has_ended
    writer.call("write", opened, 1, b"y")
    truncating.result()
    assert there.run(SystemCalls.read_file, "file") == b"xy" + bytes(SIZE - 2)
