"""Limits of `scoutfs quota` on real nodes.  No archive service runs: the tests set the marks that it would."""

import stat
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count

import pytest
import trio

from scoutfs.client.volume.quotas import TOTALS_AGE
from scoutfs.files.acl import remove_attribute, set_attribute
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.data.extent_changes import set_extent
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import preallocate, write
from scoutfs.files.errors import OtherProject, QuotaExceeded
from scoutfs.files.namespace.create import create, create_unlinked, symlink
from scoutfs.files.namespace.linking import link
from scoutfs.files.namespace.rename import Names, RenameFlag
from scoutfs.files.quota import add_rule
from scoutfs.files.quota_ledger import TREE_XATTR, Account, QuotaOwner, limit_rule
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.quota import QuotaOp, QuotaSource
from tests.client.renames import run_rename
from tests.world import steps
from tests.world.operations import ROOT_INO, Operations
from tests.world.world import World, simulated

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

    def __init__(self, node: Operations, other_node: Operations, top: int) -> None:
        self.node = node
        self.other_node = other_node
        self.top = top
        self.run = node.run
        self.names: dict[int, bytes] = {}

    def limit(self, owner: QuotaOwner, limit: int, op: QuotaOp = QuotaOp.DATA) -> None:
        self.run(add_rule, limit_rule(owner, op, limit * (BLOCK if op == QuotaOp.DATA else 1)), ROOT)

    def new_ino(self) -> int:
        return self.node.inside.call(lambda: self.node.files.new_ino(directory=False))

    def rename(self, names: Names, flags: int = 0) -> None:
        self.node.inside.call(run_rename, self.node.files, names, flags)

    def file(self, blocks: int = 0) -> int:
        ino = self.new_ino()
        self.run(create, self.top, b"%d" % ino, ino, 0o100644, USER)
        self.names[ino] = b"%d" % ino
        self.append(ino, blocks)
        return ino

    def append(self, ino: int, blocks: int) -> None:
        self.node.write(ino, None, bytes(blocks * BLOCK))

    def mark(self, ino: int, blocks: int) -> None:
        self.other_node.run(set_attribute, ino, ANN.mark, b"%d" % (blocks * BLOCK), ROOT)
        self.other_node.inside.call(self.other_node.files.sync)

    def room(self) -> int:
        """Use up the room that is left, and return it."""
        ino = self.file()
        return until_refused(lambda done: self.run(preallocate, ino, done * BLOCK, BLOCK, USER))


def until_refused(step: Callable[[int], object]) -> int:
    """Return the number of steps that succeed."""
    for done in count():
        assert done <= 3 * LIMIT, "nothing is refused"
        try:
            step(done)
        except QuotaExceeded:
            break
    return done


@contextmanager
def tenant_of(world: World, *owners: QuotaOwner) -> Iterator[Tenant]:
    """Start two nodes, and yield a tenant on the first, with a limit for each of `owners`."""
    node, other_node = map(Operations, world.start(1, 1))
    tenant = Tenant(node, other_node, node.make(b"top", mode=stat.S_IFDIR | 0o777))
    tenant.run(set_attr_x, tenant.top, NewAttrX(project_id=APOLLO.id), ROOT)
    for owner in owners:
        tenant.limit(owner, LIMIT)
    yield tenant
    steps.finish(world)


@pytest.mark.parametrize("owner", [ANN, STAFF, APOLLO])
@simulated
def test_the_current_request_and_earlier_ones_count_against_the_quota(world: World, owner: QuotaOwner) -> None:
    with tenant_of(world, owner) as tenant:
        for other in {ANN, STAFF, APOLLO} - {owner}:
            tenant.limit(other, 10 * LIMIT)
        ino = tenant.file(10)
        for keep_size in (False, True):
            with pytest.raises(QuotaExceeded):
                tenant.run(preallocate, ino, 0, (LIMIT + 1) * BLOCK, USER, keep_size=keep_size)
        tenant.run(preallocate, tenant.file(), 0, 20 * BLOCK, USER, keep_size=True)
        assert until_refused(lambda done: tenant.file(1)) == LIMIT - 30


@simulated
def test_appending_streams_reach_the_limit_regardless_of_preallocation(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        inos = [tenant.file() for _ in range(3)]
        assert until_refused(lambda done: tenant.append(inos[done % 3], 1)) == LIMIT


@simulated
def test_writes_to_what_the_kernel_module_has_preallocated_are_counted(world: World) -> None:
    def preallocate_for_free(batch: WriteBatch, ino: int) -> None:
        inode = batch.open(ino)
        blkno, length = batch.allocate(LIMIT // 4)
        set_extent(batch, inode, DataExtent(LIMIT // 2, length, blkno, ExtentFlag.UNWRITTEN), is_free=True)
        batch.set(inode)

    with tenant_of(world, ANN) as tenant:
        ino = tenant.file(LIMIT // 2)
        tenant.run(preallocate_for_free, ino)
        assert until_refused(lambda done: tenant.file(1)) == LIMIT - LIMIT // 2
        assert until_refused(lambda done: tenant.append(ino, 1)) == 0


@simulated
def test_preallocation_ends_at_the_limit(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        ino = tenant.file()
        assert until_refused(lambda done: tenant.append(ino, 1)) == LIMIT
        extents = tenant.node.ask(ino, lambda items: list(read_extents(items, ino, 1 << 40)))
        assert extents[-1].end == LIMIT


@simulated
def test_already_charged_blocks_can_be_written_at_the_limit(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        written, reserved = tenant.file(LIMIT // 2), tenant.file()
        tenant.run(preallocate, reserved, 0, LIMIT // 2 * BLOCK, USER, keep_size=True)
        assert tenant.room() == 0
        tenant.node.write(written, 0, bytes(LIMIT // 2 * BLOCK))
        tenant.append(reserved, LIMIT // 2)


@simulated
def test_freed_quota_is_usable_immediately(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        for is_marked in (False, True, False, True):
            ino = tenant.file(LIMIT - 1)
            if is_marked:
                tenant.mark(ino, LIMIT - 1)
            tenant.node.remove(tenant.names[ino], tenant.top)
        ino = tenant.file(LIMIT)
        tenant.mark(ino, LIMIT)
        assert tenant.room() == 0
        tenant.run(set_size, ino, 40 * BLOCK, USER)
        tenant.run(finish_truncate, ino)
        assert tenant.room() == LIMIT - 40


@simulated
def test_a_request_at_the_limit_holds_no_lock_while_files_are_deleted(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A deletion needs the same lock, and waits behind the request of another node, such as the archive service."""
    with tenant_of(world, ANN) as tenant:
        old, new = tenant.file(LIMIT), tenant.file()
        node = tenant.node
        commit = node.files.recounts.commit
        at_limit, marked = trio.Event(), trio.Event()

        async def commit_after_other_node(account: Account) -> None:
            monkeypatch.undo()
            at_limit.set()
            with trio.fail_after(steps.DEADLINE):
                await marked.wait()
            await node.asynchronous.remove(tenant.names[old], tenant.top)
            await commit(account)

        monkeypatch.setattr(node.files.recounts, "commit", commit_after_other_node)
        appending = node.inside.start(node.asynchronous.write, new, None, bytes(LIMIT * BLOCK))
        node.inside.call(at_limit.wait)
        tenant.mark(new, 0)
        node.inside.call(marked.set)
        appending.result()


@simulated
def test_a_new_total_neither_resets_nor_doubles_the_count(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        marked, _ = tenant.file(30), tenant.file(20)
        tenant.mark(marked, 30)
        world.sleep(TOTALS_AGE + 1)
        assert tenant.room() == LIMIT - 50


@simulated
def test_the_total_includes_writes_by_other_nodes(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        tenant.mark(Tenant(tenant.other_node, tenant.node, tenant.top).file(60), 60)
        assert tenant.room() == LIMIT - 60


@simulated
def test_unlinked_files_and_mapped_pages_count_against_the_quota(world: World) -> None:
    with tenant_of(world, ANN) as tenant:
        ino = tenant.new_ino()
        tenant.node.inside.call(tenant.node.files.keep_inode, ino)
        tenant.run(create_unlinked, tenant.top, ino, 0o600, USER)
        tenant.run(write, ino, 0, bytes(70 * BLOCK), None, pages=True)
        assert tenant.room() == LIMIT - 70


@simulated
def test_inodes_count_against_the_quota(world: World) -> None:
    with tenant_of(world) as tenant:
        tenant.limit(ANN, 40, QuotaOp.INODE)
        assert until_refused(lambda done: tenant.file()) == 40
        tenant.node.remove(tenant.names.popitem()[1], tenant.top)
        assert until_refused(lambda done: tenant.file()) == 1


@simulated
def test_chgrp_moves_the_charge(world: World) -> None:
    with tenant_of(world, STAFF, QuotaOwner(QuotaSource.GID, 51)) as tenant:
        tenant.run(set_attributes, tenant.file(60), NewAttributes(gid=51), USER)
        second = tenant.file(60)
        with pytest.raises(QuotaExceeded):
            tenant.run(set_attributes, second, NewAttributes(gid=51), USER)
        tenant.run(set_attributes, second, NewAttributes(gid=51), ROOT)


@simulated
def test_a_rule_of_higher_rank_replaces_the_limits(world: World) -> None:
    """Spec 06 §9.3."""
    with tenant_of(world, ANN) as tenant:
        tenant.run(add_rule, parse_rule("1 1,L,- 2,L,- 3,L,- D 1 -"), ROOT)
        assert tenant.room() == LIMIT
        tenant.run(add_rule, parse_rule("200 1,L,- 1000,U,S 3,L,- D 1 -"), ROOT)
        tenant.file(2 * LIMIT)


@simulated
def test_the_attributes_of_a_limited_inode_are_bounded(world: World) -> None:
    with tenant_of(world) as tenant:
        old, new = tenant.file(), tenant.file()
        for name in (b"user.a", b"user.b"):
            tenant.run(set_attribute, old, name, bytes(65535), USER)
        tenant.limit(ANN, LIMIT)
        tenant.run(set_attribute, old, b"user.a", bytes(60000), USER)
        tenant.run(set_attribute, old, b"user.restored", bytes(60000), ROOT)
        with pytest.raises(QuotaExceeded):
            tenant.run(set_attribute, old, b"user.a", bytes(60001), USER)
        assert until_refused(lambda done: tenant.run(set_attribute, new, b"user.%d" % done, bytes(4096), USER)) == 15


def acl_of(users: int) -> bytes:
    """Return an ACL with that many named users, as the value of an xattr: 36 bytes, and 8 for each user."""
    entries = [(1, -1), *((2, uid) for uid in range(users)), (4, -1), (16, -1), (32, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", tag, 7, id) for tag, id in entries)


METADATA_COSTS = {
    "files": 2048,
    "directories": 2048,
    "unnamed": 2048,
    "symlinks": 2048 + 4096,
    "links": 1024,
    "attributes": 64 + 10 + 950,
    "growth": 1000,
    "acl": 8 * 125,
    "inherited": 2048 + 64 + 23 + 36 + 8 * 500,
}
"""Bytes of metadata for each step of a tenant (spec 08 §5)."""


@pytest.mark.parametrize("kind", METADATA_COSTS)
@simulated
def test_a_limit_in_bytes_bounds_each_kind_of_metadata(world: World, kind: str) -> None:
    with tenant_of(world) as tenant:
        tenant.limit(ANN, 8)
        run, top, ino = tenant.run, tenant.top, tenant.file()
        if kind == "inherited":
            run(set_attribute, top, b"system.posix_acl_default", acl_of(500), ROOT)

        def unnamed(done: int) -> None:
            new = tenant.new_ino()
            tenant.node.inside.call(tenant.node.files.keep_inode, new)
            run(create_unlinked, top, new, 0o600, USER)

        step = {
            "files": lambda done: tenant.file(),
            "directories": lambda done: run(create, top, b"d%d" % done, tenant.new_ino(), 0o40755, USER),
            "unnamed": unnamed,
            "symlinks": lambda done: run(symlink, top, b"s%d" % done, tenant.new_ino(), b"x" * 4095, USER),
            "links": lambda done: run(link, ino, top, b"%255d" % done),
            "attributes": lambda done: run(set_attribute, ino, b"scoutfs.%02d" % done, bytes(950), USER),
            "growth": lambda done: run(set_attribute, ino, b"user.x", bytes(1000 * (done + 1)), USER),
            "acl": lambda done: run(set_attribute, ino, b"system.posix_acl_access", acl_of(125 * (done + 1)), USER),
            "inherited": lambda done: tenant.file(),
        }[kind]
        # The inode and its inherited ACL are checked one after the other, so the last file ends above the limit.
        assert until_refused(step) == (8 * BLOCK - 2048) // METADATA_COSTS[kind] + (kind == "inherited")


@simulated
def test_a_tenant_with_too_much_metadata_can_work_and_clean_up(world: World) -> None:
    with tenant_of(world) as tenant:
        tenant.limit(ANN, LIMIT)
        ino = tenant.file()
        tenant.run(set_attribute, ino, b"user.x", bytes(60000), USER)
        tenant.run(set_attribute, ino, b"system.posix_acl_access", acl_of(1), USER)
        tenant.run(link, ino, tenant.top, b"link")
        for owner in (ANN, QuotaOwner(QuotaSource.GID, 51)):
            tenant.limit(owner, 8)
        assert until_refused(lambda done: tenant.file()) == 0
        with pytest.raises(QuotaExceeded):
            tenant.run(set_attributes, ino, NewAttributes(gid=51), USER)
        tenant.append(ino, 8)
        tenant.mark(ino, 8)
        tenant.run(set_attributes, ino, NewAttributes(mode=0o600), USER)
        tenant.rename(Names(tenant.top, b"link", tenant.top, b"x" * 255))
        tenant.run(set_attribute, ino, b"user.x", bytes(50000), USER)
        tenant.node.remove(b"x" * 255, tenant.top)
        tenant.run(remove_attribute, ino, b"user.x", USER)
        assert until_refused(lambda done: tenant.file()) == 14


@simulated
def test_a_nested_tree_is_known_by_its_attribute_and_not_by_its_number(world: World) -> None:
    with tenant_of(world, APOLLO) as tenant:
        top, other = (tenant.node.make(name, mode=stat.S_IFDIR | 0o777) for name in (b"nested", b"moved out"))
        tenant.run(set_attribute, top, TREE_XATTR, b"%d" % other, ROOT)
        for ino, name in ((top, b"nested"), (other, b"moved out")):
            tenant.run(set_attr_x, ino, NewAttrX(project_id=APOLLO.id), ROOT)
            tenant.rename(Names(ROOT_INO, name, tenant.top, name))
            tenant.run(set_attr_x, ino, NewAttrX(project_id=other), ROOT)
        tenant.limit(QuotaOwner(QuotaSource.PROJ, other), LIMIT)
        tenant.rename(Names(tenant.top, b"nested", tenant.top, b"renamed"))
        with pytest.raises(OtherProject):
            tenant.rename(Names(tenant.top, b"moved out", tenant.top, b"hidden"))


@simulated
def test_link_and_rename_into_a_limited_project_are_refused(world: World) -> None:
    with tenant_of(world) as tenant:
        outside, inside = tenant.node.make(b"outside"), tenant.file()
        tenant.run(link, outside, tenant.top, b"before the limit")
        tenant.limit(APOLLO, LIMIT)
        with pytest.raises(OtherProject):
            tenant.run(link, outside, tenant.top, b"link")
        with pytest.raises(OtherProject):
            tenant.rename(Names(ROOT_INO, b"outside", tenant.top, b"moved"))
        old, new = (tenant.top, b"before the limit"), (tenant.top, tenant.names[inside])
        for names, flags in ((Names(*old, tenant.top, b"renamed"), 0), (Names(*new, *old), RenameFlag.EXCHANGE)):
            with pytest.raises(OtherProject):
                tenant.rename(names, flags)
        tenant.rename(Names(tenant.top, tenant.names[inside], ROOT_INO, b"still charged"))
        tenant.append(inside, 10)
        assert tenant.room() == LIMIT - 10
