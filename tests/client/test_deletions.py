"""Deletions that a sync waits for, with mounts that use the inode or do not answer (spec 05 §6)."""

from __future__ import annotations

import trio

from scoutfs.client.volume.held_locks import NoKernel
from scoutfs.files.inode import read_inode
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.store import inode_request
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode
from tests.client.memory_cluster import MemoryMount, cluster_on, new_images
from tests.client.volume.test_space import created
from tests.memory import MemoryIO


async def remove(mount: MemoryMount, name: bytes) -> None:
    inode = await mount.files.run(unlink, 1, name)
    mount.files.drop_inode(inode.ino, unlinked=True)


async def exists(mount: MemoryMount, ino: int) -> bool:
    return await mount.files.ask(inode_request(ino >> 10, LockMode.READ), read_inode, ino, 2) is not None


async def test_a_node_omits_inodes_that_its_kernel_evicts_from_its_response() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        one, other = [await cluster.mount(rid, works=False) for rid in (0xB000, 0xB001)]
        cached, used = await created(one, b"cached"), await created(one, b"used")

        class Kernel(NoKernel):
            async def deletion_wanted(self, group: int) -> None:
                await trio.lowlevel.checkpoint()
                other.files.drop_inode(cached, unlinked=False)

        other.files.serve_kernel(Kernel())
        for ino, name in ((cached, b"cached"), (used, b"used")):
            other.files.keep_inode(ino)
            await remove(one, name)
        assert await one.background.deletions.delete(cached, used) == 1
        await one.files.finish_deletions()
        assert (await exists(one, cached), await exists(one, used)) == (False, True)
        other.files.drop_inode(used, unlinked=False)
        await one.files.finish_deletions()
        assert not await exists(one, used)


async def test_deletions_delayed_by_a_paused_node_are_finished_later() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        one, paused = [await cluster.mount(rid, works=False) for rid in (0xB000, 0xB001)]
        await paused.files.transactions.wait_open()
        ino, asked = await created(one, b"file"), paused.files.asked
        paused.files.asked = lambda request: None if request.command is Command.OPEN_INO_MAP else asked(request)
        await remove(one, b"file")
        await one.files.finish_deletions(0.05)
        assert await exists(one, ino)
        paused.files.asked = asked
        await one.files.finish_deletions()
        assert not await exists(one, ino)
