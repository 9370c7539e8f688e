"""Tests of the index of quota rules, with a scan of all rules as the model (spec 06 §9.3)."""

import random
from itertools import product
from unittest import mock

from scoutfs.files import quota_index
from scoutfs.files.quota_index import RuleIndex
from scoutfs.files.quota_ledger import Attributes
from scoutfs.files.quota_rules import Rule, RuleName, parse_rule, rank
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource


def random_rule(rng: random.Random) -> Rule:
    names = []
    for source in rng.choices(list(QuotaSource), k=3):
        select = source != QuotaSource.LITERAL and rng.random() < 0.7
        names.append(RuleName(rng.randrange(2), source, select))
    op = rng.choice(list(QuotaOp))
    return Rule(rng.randrange(2), (names[0], names[1], names[2]), op, rng.randrange(2), QuotaRuleFlag(rng.randrange(2)))


def scan(rules: list[Rule], op: QuotaOp, attributes: Attributes) -> Rule | None:
    ids = {QuotaSource.PROJ: attributes.proj, QuotaSource.UID: attributes.uid, QuotaSource.GID: attributes.gid}
    matching = [
        rule
        for rule in rules
        if rule.op == op and all(name.value == ids[name.source] for name in rule.names if name.select)
    ]
    return max(matching, key=rank, default=None)


def test_the_index_finds_the_same_rule_as_a_scan() -> None:
    rng = random.Random(1)
    for _ in range(100):
        rules = [random_rule(rng) for _ in range(rng.randrange(40))]
        index = RuleIndex(rules)
        for op, ids in product(QuotaOp, product(range(3), repeat=3)):
            assert index.matching(op, Attributes(*ids)) == scan(rules, op, Attributes(*ids))


def test_a_lookup_does_not_compare_all_matching_rules() -> None:
    for_all = [parse_rule(f"1 7,L,- 0,U,- 0,L,- D {limit} -") for limit in range(500)]
    for_one = [parse_rule(f"2 7,L,- {uid},U,S 0,L,- D 5 -") for uid in range(500)]
    index = RuleIndex(for_all + for_one)
    with mock.patch.object(quota_index, "rank", wraps=rank) as ranked:
        assert index.matching(QuotaOp.DATA, Attributes(0, 17, 0)) == for_one[17]
        assert index.matching(QuotaOp.DATA, Attributes(0, 500, 0)) == for_all[-1]
    assert ranked.call_count <= 2
