"""Quota rules (spec 06 §6.1, §9)."""

from __future__ import annotations

from scoutfs.files.errors import Unsupported
from scoutfs.files.items import Items
from scoutfs.files.quota import add_rule, delete_rule
from scoutfs.files.quota_rules import Rule, parse_rule, read_rules, rule_text
from scoutfs.files.store import QUOTA_READ_LOCK
from scoutfs.mount.ioctl.call import Answer, Call

RULES_AT_ONCE = 1000
"""Maximum number of rules in one reply."""


async def add(call: Call) -> Answer:
    """Add a rule."""
    call.need_administrator()
    await call.runner.run(add_rule, parse_rule(call.text("rule")), call.caller)
    return {}


async def delete(call: Call) -> Answer:
    """Delete a rule."""
    call.need_administrator()
    await call.runner.run(delete_rule, parse_rule(call.text("rule")), call.caller)
    return {}


async def get(call: Call) -> Answer:
    """List all rules, sorted by hash."""
    call.need_administrator()
    if call.client.fmt_vers < 2:
        raise Unsupported("volumes of format version 1 have no quota rules")
    async with call.client.locked(QUOTA_READ_LOCK) as held:
        rules = await held.ask(_rules)
    texts = [rule_text(rule) for rule in rules]
    while len(texts) > RULES_AT_ONCE:
        await call.more({"rules": texts[:RULES_AT_ONCE]})
        del texts[:RULES_AT_ONCE]
    return {"rules": texts}


def _rules(items: Items) -> list[Rule]:
    return list(read_rules(items))
