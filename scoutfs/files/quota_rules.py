"""Quota rules: reading, encoding and text format (spec 06 §9.1, §9.2)."""

import re
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from scoutfs.errors import BadValue
from scoutfs.files.errors import Refused
from scoutfs.files.items import NUMBER_MAX, Items, damaged, key_of
from scoutfs.format.block import build
from scoutfs.format.keys import QUOTA_RULE_TYPE, Zone
from scoutfs.format.quota import QuotaNameFlag, QuotaOp, QuotaRule, QuotaRuleFlag, QuotaSource
from scoutfs.host.amounts import parse_count, parse_size

RULES_CACHED = 1 << 15
"""Number of rules for which decoding is cached.  A change of one rule makes every node read all of them again."""

_RULE = struct.Struct("<4Q9B7x")


class RuleName(NamedTuple):
    """One of the three components of the name of the total that a rule limits.

    source: where the component comes from: the literal `value`, or the inode's project, user or group
    select: True if the rule applies only to inodes whose `source` attribute equals `value`
    """

    value: int
    source: QuotaSource
    select: bool


class Rule(NamedTuple):
    """Quota rule; for the precedence of rules see spec 06 §9.3."""

    prio: int
    names: tuple[RuleName, RuleName, RuleName]
    op: QuotaOp
    limit: int
    rule_flags: QuotaRuleFlag


def read_rules(items: Items) -> Iterator[Rule]:
    """Yield all quota rules, ordered by hash.

    Raises DamagedItem for an invalid rule, and errors from reading items.
    """
    return (rule for _, _, rule in rule_items(items, (0, 0)))


def rule_items(items: Items, first: tuple[int, int]) -> Iterator[tuple[bytes, bytes, Rule]]:
    """Yield (key, value, rule) starting at the position `first`, which is (hash, collision number).

    Raises the errors of `read_rules`.
    """
    low = key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, *first, 0)
    for key, value in items.items(low, key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, NUMBER_MAX, NUMBER_MAX, 255)):
        try:
            yield key, value, decode_rule(value)
        except Refused as error:
            damaged(items, key, str(error))


def encode_rule(rule: Rule) -> bytes:
    """Encode a rule as an item value.  Raises Refused for an invalid rule, FormatError for a number out of range."""
    selected: dict[int, int] = {}
    for value, source, select in rule.names:
        if select and (not source or selected.setdefault(source, value) != value):
            raise Refused("a rule can only select users, groups and projects, each by one number")
    fields = {
        "name_val": [name.value for name in rule.names],
        "name_source": [int(name.source) for name in rule.names],
        "name_flags": [int(QuotaNameFlag.SELECT) if name.select else 0 for name in rule.names],
        "limit": rule.limit,
        "prio": rule.prio,
        "op": int(rule.op),
        "rule_flags": int(rule.rule_flags),
    }
    return build(QuotaRule, fields, "quota rule")


@lru_cache(RULES_CACHED)
def decode_rule(value: bytes) -> Rule:
    """Decode a rule from an item value.  Raises Refused."""
    if len(value) != _RULE.size:
        raise Refused(f"quota rule of {len(value)} bytes")
    *numbers, limit, prio, op, rule_flags, source0, source1, source2, flags0, flags1, flags2 = _RULE.unpack(value)
    sources = (source0, source1, source2)
    flags = (flags0, flags1, flags2)
    if op > max(QuotaOp) or rule_flags > QuotaRuleFlag.TOTL_COUNT:
        raise Refused("unknown operation or flags in a quota rule")
    if max(sources) > max(QuotaSource) or max(flags) > QuotaNameFlag.SELECT:
        raise Refused("unknown sources or flags in a quota rule")
    first, second, third = (
        RuleName(number, QuotaSource(source), bool(flag)) for number, source, flag in zip(numbers, sources, flags)
    )
    return Rule(prio, (first, second, third), QuotaOp(op), limit, QuotaRuleFlag(rule_flags))


FORM = "PRIO VALUE,SOURCE,SELECT VALUE,SOURCE,SELECT VALUE,SOURCE,SELECT OP LIMIT FLAGS"
"""Format of a rule as text."""

_SOURCES = frozendict({"L": QuotaSource.LITERAL, "P": QuotaSource.PROJ, "U": QuotaSource.UID, "G": QuotaSource.GID})

_LETTERS = frozendict({source: letter for letter, source in _SOURCES.items()})

_OPS = frozendict({"I": QuotaOp.INODE, "D": QuotaOp.DATA})

_NUMBER = "([0-9]{1,20})"

_NAME = rf"{_NUMBER}\s*,\s*([LPUG])\s*,\s*([S-])"

_LINE = re.compile(rf"\s*{_NUMBER}\s+{_NAME}\s+{_NAME}\s+{_NAME}\s+([ID])\s+(\S.*?)\s+([C-])\s*", re.ASCII)

_PRIO_MAX = 255


def rule_text(rule: Rule) -> str:
    """Return a rule as text, without a newline."""
    names = " ".join(f"{value},{_LETTERS[source]},{'S' if select else '-'}" for value, source, select in rule.names)
    flags = "C" if rule.rule_flags & QuotaRuleFlag.TOTL_COUNT else "-"
    return f"{rule.prio:3} {names} {'D' if rule.op == QuotaOp.DATA else 'I'} {rule.limit} {flags}"


def parse_rule(text: str) -> Rule:
    """Parse a rule in text format.  Raises Refused."""
    match = _LINE.fullmatch(text)
    if match is None:
        raise Refused(
            f"'{text.strip()}' is not a quota rule: the format is {FORM}, as in '7 13,L,- 15,L,- 17,L,- I 33 -'"
        )
    prio, *fields, op, amount, flags = match.groups()
    try:
        limit = parse_size(amount) if (op, flags) == ("D", "-") else parse_count(amount)
    except BadValue as error:
        raise Refused(f"'{text.strip()}' is not a quota rule: {error}") from None
    first, second, third = (
        RuleName(int(fields[at]), _SOURCES[fields[at + 1]], fields[at + 2] == "S") for at in (0, 3, 6)
    )
    if int(prio) > _PRIO_MAX or max(first.value, second.value, third.value) > NUMBER_MAX:
        raise Refused(f"'{text.strip()}': the maximum priority is {_PRIO_MAX}, other numbers have 64 bits")
    return Rule(
        int(prio),
        (first, second, third),
        _OPS[op],
        limit,
        QuotaRuleFlag.TOTL_COUNT if flags == "C" else QuotaRuleFlag(0),
    )


def rank(rule: Rule) -> tuple[int, ...]:
    """Return a sort key for rules: among matching rules, the one with the highest key applies."""
    names = [number for value, source, select in rule.names for number in (value, source, select)]
    return (rule.prio, *names, rule.op, rule.limit, rule.rule_flags)
