"""Checks of quota rules (spec 06 §9)."""

from scoutfs.format.btree import BlockItem
from scoutfs.format.hashes import hash64
from scoutfs.format.quota import QuotaNameFlag, QuotaOp, QuotaRule, QuotaRuleFlag, QuotaSource
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.fsck.text import key_text


def check_rule(item: BlockItem, report: Report) -> None:
    """Check that a quota rule matches the hash in its key and has valid fields."""
    rule = QuotaRule.parse(item.value)
    problem = None
    if item.key.second != hash64(item.value):
        problem = f"its hash is {hash64(item.value):016x}"
    elif rule.op > max(QuotaOp) or rule.rule_flags & ~int(QuotaRuleFlag.TOTL_COUNT):
        problem = f"operation {rule.op} or flags {rule.rule_flags:#x} are unknown"
    elif max(rule.name_source) > max(QuotaSource) or max(rule.name_flags) > QuotaNameFlag.SELECT:
        problem = "the source or a flag of one of its names is unknown"
    elif any(flag and not source for flag, source in zip(rule.name_flags, rule.name_source)):
        problem = "it selects by a constant instead of an inode attribute"
    if problem:
        report.add(Kind.QUOTA_RULE, "quota rules", key=key_text(item.key), problem=problem)
