"""Quotas on nodes: changed rules apply immediately on all nodes, changed totals after a few seconds."""

import pytest

from scoutfs.client.volume import quotas as node_quotas
from scoutfs.client.volume.quotas import TOTALS_AGE, NodeQuotas, TotalsNeeded
from scoutfs.files.acl import set_attribute
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.errors import QuotaExceeded
from scoutfs.files.items import key_of
from scoutfs.files.namespace.create import create
from scoutfs.files.quota import add_rule, delete_rule
from scoutfs.files.quota_rules import Rule, RuleName
from scoutfs.format.keys import Key, Zone
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource
from scoutfs.metadata.snapshot import Roots, Snapshot
from tests.format.blocks import Given
from tests.metadata.building import Blocks
from tests.world import steps
from tests.world.operations import ROOT_INO, Operations
from tests.world.world import World, simulated

USER = Caller(1000, 1000, frozenset({1000}), Capability(0))
NAMES = tuple(RuleName(number, QuotaSource.LITERAL, False) for number in (1, 2, 3))
RULE = Rule(1, NAMES, QuotaOp.INODE, 5, QuotaRuleFlag(0))  # type: ignore[arg-type]


def test_totals_in_reused_blocks_are_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    blocks = Blocks()
    key = key_of(Zone.XATTR_TOTL, 1, 0, 2, 3, 0)
    value = (5).to_bytes(8, "little") + (1).to_bytes(8, "little")
    quotas, now = NodeQuotas(lambda: now), 100.0
    with pytest.raises(TotalsNeeded):
        quotas.total((1, 2, 3))
    roots = Roots(blocks.add_tree([Given(Key.from_sort_bytes(key), value)]))
    quotas.install(Snapshot(blocks.reader(), roots))
    total = quotas.total((1, 2, 3))
    assert total is not None
    assert (total.total, total.count) == (5, 1)
    assert quotas.total((1, 2, 2)) is None
    with monkeypatch.context() as patch:
        # each write needs the same totals, and each lookup reads whole leaves
        patch.setattr(node_quotas, "read_totals", None)
        assert (quotas.total((1, 2, 3)), quotas.total((1, 2, 2))) == (total, None)
    now += TOTALS_AGE + 1
    with pytest.raises(TotalsNeeded):
        quotas.total((1, 2, 3))
    quotas.install(Snapshot(blocks.reader(), roots))
    blocks.contents.clear()
    with pytest.raises(TotalsNeeded):
        quotas.total((1, 2, 3))


def make(node: Operations, name: bytes) -> None:
    ino = node.inside.call(lambda: node.files.new_ino(directory=False))
    node.run(create, ROOT_INO, name, ino, 0o100644, USER)


@simulated
def test_a_rule_set_on_one_node_is_enforced_on_the_other(world: World) -> None:
    one, other = map(Operations, world.start(1, 1))
    make(other, b"before")
    ino = one.make(b"counted")
    one.run(set_attribute, ino, b"scoutfs.totl.t.1.2.3", b"5", ROOT)
    one.inside.call(one.files.sync)
    one.run(add_rule, RULE, ROOT)
    with pytest.raises(QuotaExceeded):
        make(other, b"too many")
    one.run(delete_rule, RULE, ROOT)
    make(other, b"after")
    assert sorted(one.names()) == [b"after", b"before", b"counted"]
    steps.finish(world)
