"""Quota rules (spec 06 §6.1, §9)."""

from __future__ import annotations

from itertools import islice

from scoutfs.files.errors import Unsupported
from scoutfs.files.quota import add_rule, delete_rule
from scoutfs.files.quota_rules import Rule, parse_rule, placed_rules, rule_text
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
    texts = [rule_text(rule) for _, rule in await rules(call, (0, 0), None)]
    while len(texts) > RULES_AT_ONCE:
        await call.more({"rules": texts[:RULES_AT_ONCE]})
        del texts[:RULES_AT_ONCE]
    return {"rules": texts}


async def rules(call: Call, first: tuple[int, int], most: int | None) -> list[tuple[tuple[int, int], Rule]]:
    """Return up to `most` of `placed_rules`.  Raises Unsupported on volumes of format version 1."""
    if call.fmt_vers < 2 and most != 0:
        raise Unsupported("volumes of format version 1 have no quota rules")
    return list(await call.ask_under(QUOTA_READ_LOCK, lambda items: list(islice(placed_rules(items, first), most))))
