"""Operations that read all extents or attributes of a file.  A stall is measured in rows decoded during one turn."""

from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Any
from unittest import mock

import pytest
import trio

from scoutfs.client.volume import item_cache
from scoutfs.files import quota_usage
from scoutfs.files.acl import set_attribute
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data import extents
from scoutfs.files.data.archive import punch_offline, release
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.errors import OfflineError, QuotaExceeded
from scoutfs.files.quota import add_rule
from scoutfs.files.quota_ledger import QuotaOwner, limit_rule
from scoutfs.files.xattr import reading
from scoutfs.format.quota import QuotaOp, QuotaSource
from tests.client.volume.test_recounts import ANN, BLOCK, USER, Tenant, tenant_of
from tests.turns import Turns
from tests.world.world import World, simulated

MANY = 41
LAST = 2 * (MANY - 1) * BLOCK
"""Offset of the last block of a `fragmented` file."""


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extents, "SCANNED_MAX", 3)
    monkeypatch.setattr(quota_usage, "ROWS_AT_ONCE", 3)


def run_in_short_turns(tenant: Tenant, operation: Callable[..., Any], *arguments: Any) -> Any:
    rows = Counter[int]()
    turns = Turns()

    def counting(module: Any, name: str) -> Any:
        decode = getattr(module, name)
        return mock.patch.object(module, name, lambda *fields: rows.update([turns.count]) or decode(*fields))

    async def run() -> Any:
        with turns, counting(extents, "_checked"), counting(reading, "XattrName"):
            return await tenant.node.files.run(operation, *arguments)

    try:
        return tenant.node.inside.call(run)
    finally:
        assert max(rows.values()) < MANY * 0.75


def fragmented(tenant: Tenant, *offline: int) -> int:
    """Create a file of `MANY` separate blocks, and release those at the offsets `offline`."""
    ino = tenant.file()
    for offset in range(0, LAST + 1, 2 * BLOCK):
        tenant.run(preallocate, ino, offset, BLOCK, USER)
    for offset in offline:
        tenant.run(release, ino, offset, BLOCK, tenant.node.inode(ino).data_version)
    return ino


@pytest.mark.parametrize(("value", "used"), [(0, MANY * BLOCK), (5000, 2048 + MANY * (64 + 7 + 5000))])
@simulated
def test_chgrp_counts_every_extent_and_attribute_once(world: World, value: int, used: int) -> None:
    with tenant_of(world) as tenant:
        ino = fragmented(tenant)
        for number in range(MANY):
            tenant.run(set_attribute, ino, b"user.%02d" % number, bytes(value), USER)
        for gid, limit in ((51, used), (50, used - 1)):
            tenant.run(add_rule, limit_rule(QuotaOwner(QuotaSource.GID, gid), QuotaOp.DATA, limit), ROOT)
        assert run_in_short_turns(tenant, set_attributes, ino, NewAttributes(gid=51), USER).gid == 51
        with pytest.raises(QuotaExceeded):
            tenant.run(set_attributes, ino, NewAttributes(gid=50), USER)


@simulated
def test_setxattr_counts_the_other_attributes(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        ino = tenant.file()
        for number in range(MANY):
            tenant.run(set_attribute, ino, b"user.%02d" % number, b"", USER)
        room = 65 * 1024 - MANY * (64 + 7)
        with pytest.raises(QuotaExceeded):
            run_in_short_turns(tenant, set_attribute, ino, b"user.00", bytes(room + 1), USER)
        run_in_short_turns(tenant, set_attribute, ino, b"user.00", bytes(room), USER)


@simulated
def test_changes_find_offline_data_behind_many_extents(world: World) -> None:
    with tenant_of(world) as tenant:
        ino = fragmented(tenant, LAST)
        with pytest.raises(OfflineError) as refused:
            run_in_short_turns(tenant, write, ino, 0, b"x", USER)
        assert refused.value.offset == LAST
        assert run_in_short_turns(tenant, set_size, ino, LAST, USER).size == LAST
        tenant.node.remove(tenant.names[ino], tenant.top)


@pytest.mark.parametrize("is_committed", [False, True])
@simulated
def test_a_truncate_notices_a_release_behind_its_scan(world: World, is_committed: bool) -> None:
    """It would change the data version, and the released block could never be staged.  The block counts hide it."""
    with tenant_of(world) as tenant:
        size = LAST - 2 * BLOCK
        ino = fragmented(tenant, size, LAST)
        files = tenant.node.files
        version = tenant.node.inode(ino).data_version
        if is_committed:
            tenant.node.inside.call(files.sync)

        async def between_steps() -> None:
            await files.run(release, ino, 0, BLOCK, version)
            await files.run(punch_offline, ino, LAST, BLOCK, version)

        with mock.patch("scoutfs.client.volume.volume_client.next_turn", between_steps), pytest.raises(OfflineError):
            tenant.run(set_size, ino, size, USER)


@simulated
def test_another_node_cannot_keep_a_truncate_from_finishing(world: World) -> None:
    with tenant_of(world) as tenant:
        ino = fragmented(tenant, LAST)
        steps = count()
        is_done = False

        async def slow_turn() -> None:
            assert next(steps) < MANY
            await trio.sleep(0.1)

        async def touch() -> None:
            while not is_done:
                await tenant.other_node.files.run(set_attributes, ino, NewAttributes(mtime=1), ROOT)
                await trio.sleep(0.1)

        async def start_touching() -> None:
            trio.lowlevel.spawn_system_task(touch)

        tenant.other_node.inside.call(start_touching)
        with mock.patch("scoutfs.client.volume.volume_client.next_turn", slow_turn):
            assert tenant.run(set_size, ino, LAST, USER).size == LAST
        is_done = True
        tenant.other_node.remove(tenant.names[ino], tenant.top)


@pytest.mark.parametrize("way", ["query", "operation"])
@simulated
def test_runs_of_deleted_extents_are_passed_in_steps(world: World, way: str) -> None:
    def starts(items: Any) -> list[int]:
        attempts[turns.count] += 1
        if way == "operation":
            items.open(ino)
        return [extent.start for extent in extents.read_extents(items, ino, files.total_data_blocks, 0)]

    async def search() -> list[int]:
        with turns:
            return await (files.run(starts) if way == "operation" else reader.asynchronous.ask(ino, starts))

    item_cache.PASSED_MAX = 2  # each scenario runs in a process of its own
    attempts = Counter[int]()
    turns = Turns()
    with tenant_of(world) as tenant:
        reader = tenant.other_node
        files = reader.files
        ino = fragmented(tenant)
        for node in reader, tenant.node:
            # Until its tree is merged, the extents of one node need deletion items in the tree of the other.
            node.inside.call(node.inside.background.stop)
        reader.run(set_size, ino, BLOCK, USER)
        while not reader.run(finish_truncate, ino):
            pass
        tenant.run(set_size, ino, 2 * BLOCK, USER)
        assert reader.inside.call(search) == [0]
        assert len(attempts) >= MANY // 3
