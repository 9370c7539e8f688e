"""Conditions under which the first attempt must not run, although the node holds all locks."""

import math
from unittest import mock

import pytest
import trio

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.inode import read_inode
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from tests.world.inside import Inside
from tests.world.world import World, simulated

READ_LOCK = inode_request(0, LockMode.READ)


def start_with_locks(world: World) -> Inside:
    """Start a node that has the locks and the blocks to change the root directory, and a new transaction."""
    [host] = world.start(1)
    node = host.inside
    node.call(node.files.run, set_attributes, 1, NewAttributes(mode=0o700, gid=1), ROOT)
    node.call(node.files.sync)
    node.call(node.files.transactions.wait_open)
    return node


@pytest.mark.parametrize("obstacle", ["no lease", "leaving", "committing", "full"])
@simulated
def test_an_operation_blocks_on_each_obstacle(world: World, obstacle: str) -> None:
    node = start_with_locks(world)
    files = node.files

    def check() -> None:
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

    node.call(check)


@simulated
def test_nothing_is_answered_from_the_cache_without_a_lease(world: World) -> None:
    node = start_with_locks(world)
    files = node.files

    async def check() -> None:
        with mock.patch.object(files, "ask_locked", return_value="second attempt"):
            assert (await files.ask(READ_LOCK, read_inode, 1, 2)).mode & 0o777 == 0o700
            assert files.generation(1)
            files.client.lease.until = -math.inf
            assert not files.generation(1)
            assert await files.ask(READ_LOCK, read_inode, 1, 2) == "second attempt"

    node.call(check)
