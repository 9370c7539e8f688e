"""Limits of `scoutfs quota` on real nodes.  No archive service runs: the tests set the marks that it would."""

from __future__ import annotations

import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import pytest
import trio

from scoutfs.client.volume import quotas as mount_quotas
from scoutfs.files.acl import set_attribute
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.data.extents import read_extents
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.errors import OtherProject, QuotaExceeded
from scoutfs.files.namespace.create import create, create_unlinked
from scoutfs.files.namespace.linking import link
from scoutfs.files.namespace.rename import Names, RenameFlag
from scoutfs.files.quota import add_rule
from scoutfs.files.quota_ledger import Account, QuotaOwner, limit_rule
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.quota import QuotaOp, QuotaSource
from tests.client.cluster import ROOT_INO, Mount, mounted

BLOCK = 4096
LIMIT = 100
"""Blocks that the tenant may use."""
USER = Caller(1000, 50, frozenset({50, 51}), Capability(0))
ANN, STAFF, APOLLO = (
    QuotaOwner(QuotaSource.UID, 1000),
    QuotaOwner(QuotaSource.GID, 50),
    QuotaOwner(QuotaSource.PROJ, 17),
)


class Tenant:
    """User with a directory of the project `APOLLO`.  Sizes are in blocks."""

    def __init__(self, node: Mount, other_node: Mount, top: int) -> None:
        self.node, self.other_node, self.top, self.run = node, other_node, top, node.files.run
        self.names: dict[int, bytes] = {}

    async def limit(self, owner: QuotaOwner, limit: int, op: QuotaOp = QuotaOp.DATA) -> None:
        await self.run(add_rule, limit_rule(owner, op, limit * (BLOCK if op == QuotaOp.DATA else 1)), ROOT)

    async def file(self, blocks: int = 0) -> int:
        ino = await self.node.files.new_ino(directory=False)
        await self.run(create, self.top, b"%d" % ino, ino, 0o100644, USER)
        self.names[ino] = b"%d" % ino
        await self.append(ino, blocks)
        return ino

    async def append(self, ino: int, blocks: int) -> None:
        await self.node.write(ino, None, bytes(blocks * BLOCK))

    async def mark(self, ino: int, blocks: int) -> None:
        await self.other_node.files.run(set_attribute, ino, ANN.mark, b"%d" % (blocks * BLOCK), ROOT)
        await self.other_node.files.sync()

    async def room(self) -> int:
        """Use up the room that is left, and return it."""
        ino = await self.file()
        return await until_refused(lambda done: self.run(preallocate, ino, done * BLOCK, BLOCK, USER))


async def until_refused(step: Callable[[int], Awaitable[object]]) -> int:
    """Return the number of steps that succeed."""
    for done in count():
        assert done <= 3 * LIMIT, "nothing is refused"
        try:
            await step(done)
        except QuotaExceeded:
            break
    return done


@asynccontextmanager
async def tenant_of(directory: Path, *owners: QuotaOwner) -> AsyncIterator[Tenant]:
    async with mounted(directory) as cluster:
        node, other_node = cluster.mounts
        tenant = Tenant(node, other_node, await node.make(b"top", mode=stat.S_IFDIR | 0o777))
        await tenant.run(set_attr_x, tenant.top, NewAttrX(project_id=APOLLO.id), ROOT)
        for owner in owners:
            await tenant.limit(owner, LIMIT)
        yield tenant
        await cluster.leave()
        assert cluster.errors() == []


@pytest.mark.parametrize("owner", [ANN, STAFF, APOLLO])
async def test_the_current_request_and_earlier_ones_count_against_the_quota(tmp_path: Path, owner: QuotaOwner) -> None:
    async with tenant_of(tmp_path, owner) as tenant:
        for other in {ANN, STAFF, APOLLO} - {owner}:
            await tenant.limit(other, 10 * LIMIT)
        ino = await tenant.file(10)
        for keep_size in (False, True):
            with pytest.raises(QuotaExceeded):
                await tenant.run(preallocate, ino, 0, (LIMIT + 1) * BLOCK, USER, keep_size=keep_size)
        await tenant.run(preallocate, await tenant.file(), 0, 20 * BLOCK, USER, keep_size=True)
        assert await until_refused(lambda done: tenant.file(1)) == LIMIT - 30


async def test_appending_streams_reach_the_limit_regardless_of_preallocation(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, ANN) as tenant:
        inos = [await tenant.file() for _ in range(3)]
        assert await until_refused(lambda done: tenant.append(inos[done % 3], 1)) == LIMIT


async def test_preallocation_ends_at_the_limit(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, ANN) as tenant:
        ino = await tenant.file()
        assert await until_refused(lambda done: tenant.append(ino, 1)) == LIMIT
        extents = await tenant.node.ask(ino, lambda items: list(read_extents(items, ino, 1 << 40)))
        assert extents[-1].end == LIMIT


async def test_already_charged_blocks_can_be_written_at_the_limit(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, ANN) as tenant:
        written, reserved = await tenant.file(LIMIT // 2), await tenant.file()
        await tenant.run(preallocate, reserved, 0, LIMIT // 2 * BLOCK, USER, keep_size=True)
        assert await tenant.room() == 0
        await tenant.node.write(written, 0, bytes(LIMIT // 2 * BLOCK))
        await tenant.append(reserved, LIMIT // 2)


async def test_freed_quota_is_usable_immediately(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, ANN) as tenant:
        for is_marked in (False, True, False, True):
            ino = await tenant.file(LIMIT - 1)
            if is_marked:
                await tenant.mark(ino, LIMIT - 1)
            await tenant.node.remove(tenant.names[ino], tenant.top)
        ino = await tenant.file(LIMIT)
        await tenant.mark(ino, LIMIT)
        assert await tenant.room() == 0
        await tenant.run(set_size, ino, 40 * BLOCK, USER)
        await tenant.run(finish_truncate, ino)
        assert await tenant.room() == LIMIT - 40


async def test_a_request_at_the_limit_holds_no_lock_while_files_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A deletion needs the same lock, and waits behind the request of another node, such as the archive service."""
    async with tenant_of(tmp_path, ANN) as tenant:
        old, new = await tenant.file(LIMIT), await tenant.file()
        recounts = tenant.node.files.recounts
        commit = recounts.commit

        async def commit_after_other_node(account: Account) -> None:
            monkeypatch.undo()
            with trio.fail_after(20):
                await tenant.mark(new, 0)
            await tenant.node.remove(tenant.names[old], tenant.top)
            await commit(account)

        monkeypatch.setattr(recounts, "commit", commit_after_other_node)
        await tenant.append(new, LIMIT)


async def test_a_new_total_neither_resets_nor_doubles_the_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mount_quotas, "TOTALS_AGE", 0.05)
    async with tenant_of(tmp_path, ANN) as tenant:
        marked, _ = await tenant.file(30), await tenant.file(20)
        await tenant.mark(marked, 30)
        assert await tenant.room() == LIMIT - 50


async def test_the_total_includes_writes_by_other_nodes(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, ANN) as tenant:
        await tenant.mark(await Tenant(tenant.other_node, tenant.node, tenant.top).file(60), 60)
        assert await tenant.room() == LIMIT - 60


async def test_unlinked_files_and_mapped_pages_count_against_the_quota(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, ANN) as tenant:
        ino = await tenant.node.files.new_ino(directory=False)
        tenant.node.files.keep_inode(ino)
        await tenant.run(create_unlinked, tenant.top, ino, 0o600, USER)
        await tenant.run(write, ino, 0, bytes(70 * BLOCK), None, pages=True)
        assert await tenant.room() == LIMIT - 70


async def test_inodes_count_against_the_quota(tmp_path: Path) -> None:
    async with tenant_of(tmp_path) as tenant:
        await tenant.limit(ANN, 40, QuotaOp.INODE)
        assert await until_refused(lambda done: tenant.file()) == 40
        await tenant.node.remove(tenant.names.popitem()[1], tenant.top)
        assert await until_refused(lambda done: tenant.file()) == 1


async def test_chgrp_moves_the_charge(tmp_path: Path) -> None:
    async with tenant_of(tmp_path, STAFF, QuotaOwner(QuotaSource.GID, 51)) as tenant:
        await tenant.run(set_attributes, await tenant.file(60), NewAttributes(gid=51), USER)
        second = await tenant.file(60)
        with pytest.raises(QuotaExceeded):
            await tenant.run(set_attributes, second, NewAttributes(gid=51), USER)
        await tenant.run(set_attributes, second, NewAttributes(gid=51), ROOT)


async def test_a_rule_of_higher_rank_replaces_the_limits(tmp_path: Path) -> None:
    """Spec 06 §9.3."""
    async with tenant_of(tmp_path, ANN) as tenant:
        await tenant.run(add_rule, parse_rule("1 1,L,- 2,L,- 3,L,- D 1 -"), ROOT)
        assert await tenant.room() == LIMIT
        await tenant.run(add_rule, parse_rule("200 1,L,- 1000,U,S 3,L,- D 1 -"), ROOT)
        await tenant.file(2 * LIMIT)


async def test_the_attributes_of_a_limited_inode_are_bounded(tmp_path: Path) -> None:
    async with tenant_of(tmp_path) as tenant:
        old, new = await tenant.file(), await tenant.file()
        for name in (b"user.a", b"user.b"):
            await tenant.run(set_attribute, old, name, bytes(65535), USER)
        await tenant.limit(ANN, LIMIT)
        await tenant.run(set_attribute, old, b"user.a", bytes(60000), USER)
        await tenant.run(set_attribute, old, b"user.restored", bytes(60000), ROOT)
        with pytest.raises(QuotaExceeded):
            await tenant.run(set_attribute, old, b"user.a", bytes(60001), USER)
        assert (
            await until_refused(lambda done: tenant.run(set_attribute, new, b"user.%d" % done, bytes(4096), USER)) == 15
        )


async def test_link_and_rename_into_a_limited_project_are_refused(tmp_path: Path) -> None:
    async with tenant_of(tmp_path) as tenant:
        outside, inside = await tenant.node.make(b"outside"), await tenant.file()
        await tenant.run(link, outside, tenant.top, b"before the limit")
        await tenant.limit(APOLLO, LIMIT)
        with pytest.raises(OtherProject):
            await tenant.run(link, outside, tenant.top, b"link")
        with pytest.raises(OtherProject):
            await tenant.node.files.rename(Names(ROOT_INO, b"outside", tenant.top, b"moved"), 0)
        old, new = (tenant.top, b"before the limit"), (tenant.top, tenant.names[inside])
        for names, flags in ((Names(*old, tenant.top, b"renamed"), 0), (Names(*new, *old), RenameFlag.EXCHANGE)):
            with pytest.raises(OtherProject):
                await tenant.node.files.rename(names, flags)
        await tenant.node.files.rename(Names(tenant.top, tenant.names[inside], ROOT_INO, b"still charged"), 0)
        await tenant.append(inside, 10)
        assert await tenant.room() == LIMIT - 10
