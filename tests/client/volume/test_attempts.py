"""Conditions under which the first attempt must not run, although the mount holds all locks."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.inode import read_inode
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from tests.client.memory_cluster import cluster_on, new_images
from tests.memory import MemoryIO

READ_LOCK = inode_request(0, LockMode.READ)


@asynccontextmanager
async def with_locks() -> AsyncIterator[VolumeClient]:
    """Run a mount that has the locks and the blocks to change the root directory, and a new transaction."""
    async with cluster_on(MemoryIO(new_images())) as cluster:
        files = (await cluster.mount(1, works=False)).files
        await files.run(set_attributes, 1, NewAttributes(mode=0o700, gid=1), ROOT)
        await files.sync()
        await files.transactions.wait_open()
        yield files


@pytest.mark.parametrize("obstacle", ["no lease", "leaving", "committing", "full"])
async def test_an_operation_blocks_on_each_obstacle(obstacle: str) -> None:
    async with with_locks() as files:
        target, name, value = {
            "no lease": (files.client.lease, "until", -math.inf),
            "leaving": (files._attempts, "is_leaving", True),
            "committing": (files.transactions, "is_open", False),
            "full": (files.transactions.current, "blocks_left", lambda cache: -1),
        }[obstacle]
        before = getattr(target, name)
        setattr(target, name, value)
        with pytest.raises(trio.WouldBlock):
            files.try_run(set_attributes, 1, NewAttributes(uid=5), ROOT)
        setattr(target, name, before)
        assert files.try_run(set_attributes, 1, NewAttributes(gid=6), ROOT).uid == 0


async def test_nothing_is_answered_from_the_cache_without_a_lease() -> None:
    async with with_locks() as files:
        with mock.patch.object(files, "ask_locked", return_value="second attempt"):
            assert (await files.ask(READ_LOCK, read_inode, 1, 2)).mode & 0o777 == 0o700
            assert files.generation(1)
            files.client.lease.until = -math.inf
            assert not files.generation(1)
            assert await files.ask(READ_LOCK, read_inode, 1, 2) == "second attempt"
