"""Quotas: checks before an operation, and changes of the rules (spec 06 §9).  For reading rules see `quota_rules`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import Exists, NotFound, NotPermitted, QuotaExceeded, Unsupported
from scoutfs.files.items import NUMBER_MAX, key_fields, key_of
from scoutfs.files.quota_rules import Rule, encode_rule, rank, read_rules
from scoutfs.files.store import QUOTA_LOCK, QUOTA_READ_LOCK
from scoutfs.files.xattr.indexes import Total
from scoutfs.format.hashes import hash64
from scoutfs.format.keys import QUOTA_RULE_TYPE, Zone
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource


class Attributes(NamedTuple):
    """Attributes that quota rules match, of an inode or of one that is about to be created."""

    proj: int
    uid: int
    gid: int


def check_quota(batch: WriteBatch, op: QuotaOp, attributes: Attributes) -> None:
    """Raise QuotaExceeded if the rules forbid `op`, and as `WriteBatch` does.  Format version 1 has no rules."""
    if batch.fmt_vers < 2:
        return
    rules = batch.quotas.rules()
    if rules is None:
        batch.need(QUOTA_READ_LOCK)
        rules = tuple(read_rules(batch))
        batch.quotas.remember(rules)
    rule = matching_rule(rules, op, attributes)
    if rule is None:
        return
    name = total_name(rule, attributes)
    total = batch.quotas.total(name)
    if total is not None and usage(rule, total) >= rule.limit:
        text = "quota {}.{}.{}".format(*name)
        raise QuotaExceeded(f"{text} is exceeded: {usage(rule, total)} of {rule.limit} used")


def matching_rule(rules: Iterable[Rule], op: QuotaOp, attributes: Attributes) -> Rule | None:
    """Return the matching rule with the highest rank, None if no rule matches."""
    matching = [rule for rule in rules if rule.op == op and _selects(rule, attributes)]
    return max(matching, key=rank, default=None)


def total_name(rule: Rule, attributes: Attributes) -> tuple[int, int, int]:
    """Return the name of the total that a rule limits."""
    first, second, third = (
        value if source == QuotaSource.LITERAL else _attribute(source, attributes) for value, source, _ in rule.names
    )
    return first, second, third


def usage(rule: Rule, total: Total) -> int:
    """Return the value that a rule compares with its limit, unsigned."""
    return (total.count if rule.rule_flags & QuotaRuleFlag.TOTL_COUNT else total.total) & NUMBER_MAX


def _selects(rule: Rule, attributes: Attributes) -> bool:
    return all(not select or value == _attribute(source, attributes) for value, source, select in rule.names)


def _attribute(source: QuotaSource, attributes: Attributes) -> int:
    return attributes[source - QuotaSource.PROJ]


def add_rule(batch: WriteBatch, rule: Rule, caller: Caller) -> None:
    """Add a rule.

    Mounts cache the rules and must read them again; the quota lock invalidates the caches of other mounts.  Raises
    NotPermitted, Unsupported on volumes of format version 1, NoSpace, Refused for a rule that selects one attribute by
    two values, Exists, and as `WriteBatch` does.
    """
    value, found, unused = _find(batch, rule, caller)
    if found is not None:
        raise Exists("the rule already exists")
    batch.create_under(QUOTA_LOCK, unused, value)
    batch.quotas.forget()


def delete_rule(batch: WriteBatch, rule: Rule, caller: Caller) -> None:
    """Delete a rule.  Raises NotFound, and as `add_rule` does."""
    _, found, _ = _find(batch, rule, caller)
    if found is None:
        raise NotFound("the rule does not exist")
    batch.delete_under(QUOTA_LOCK, found)
    batch.quotas.forget()


def _find(batch: WriteBatch, rule: Rule, caller: Caller) -> tuple[bytes, bytes | None, bytes]:
    """Return the value of a rule, its key or None if it does not exist, and the first free key for its hash."""
    if not caller.capabilities & Capability.SYS_ADMIN:
        raise NotPermitted("changing quota rules requires CAP_SYS_ADMIN")
    if batch.fmt_vers < 2:
        raise Unsupported("volumes of format version 1 have no quota rules")
    value = encode_rule(rule)
    batch.need(QUOTA_LOCK)
    batch.need_space()
    hash, number = hash64(value), 0
    last = key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, hash, NUMBER_MAX, 255)
    for key, stored in batch.items(key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, hash, 0, 0), last):
        if stored == value:
            return value, key, key
        if key_fields(key)[4] == number:
            number += 1
    return value, None, key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, hash, number, 0)
