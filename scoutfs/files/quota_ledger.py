"""Limits of `scoutfs quota`, and one node's count of the usage that the totals do not show yet (spec 08 §5).  Pure.

The archive service adds a file to a total some time after the file has changed, or never if it is not running.  So the
usage of an account has three parts:

* the total, from a snapshot of the committed trees;
* the backlog: what the inodes that this node has changed use in the same snapshot, less what the total has for them;
* the growth in this node's transactions that the snapshot may lack.

The first two are exact, whatever else has changed the total.  The third is an upper bound, because it ignores what was
freed.  So a request that does not fit is refused only after a commit and a recount.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from scoutfs.files.quota_rules import Rule, RuleName
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource

TOTALS = 0x61726300
"""First number in the names of the archive service's totals; an account adds its kind to it."""
LIMIT_PRIO, REACHED_PRIO = 100, 101
"""Priorities of the rule of a limit, and of its copy that makes the kernel module check a limit that is reached."""
SPAN = 32
"""Number of consecutive inodes that share an entry of the backlog.  They are read in one scan."""


class Attributes(NamedTuple):
    """Attributes that quota rules match, of an inode or of one that is about to be created."""

    proj: int
    uid: int
    gid: int


class QuotaOwner(NamedTuple):
    """User, group or project."""

    kind: QuotaSource
    id: int

    @property
    def total_name(self) -> tuple[int, int, int]:
        """Name of the total of its files."""
        return TOTALS + self.kind, self.id, 0

    @property
    def mark(self) -> bytes:
        """Name of the attribute with which the archive service adds an inode to that total."""
        return b"scoutfs.hide.totl.archive.%d.%d.%d" % self.total_name

    def owns(self, attributes: Attributes) -> bool:
        """Return True if an inode with these attributes is charged to it."""
        return attributes[self.kind - QuotaSource.PROJ] == self.id


class Usage(NamedTuple):
    """Number of inodes and of their bytes; a `QuotaOp` is the index of what it limits."""

    inodes: int = 0
    bytes: int = 0

    def plus(self, other: Usage) -> Usage:
        """Return the sum."""
        return Usage(self.inodes + other.inodes, self.bytes + other.bytes)

    def at_least_zero(self) -> Usage:
        """Return it without its negative parts."""
        return Usage(max(self.inodes, 0), max(self.bytes, 0))


NOTHING = Usage()


def limit_rule(owner: QuotaOwner, op: QuotaOp, limit: int) -> Rule:
    """Return the rule for a limit in bytes or inodes."""
    literal = RuleName(0, QuotaSource.LITERAL, False)
    names = literal._replace(value=TOTALS + owner.kind), RuleName(owner.id, owner.kind, True), literal
    flags = QuotaRuleFlag.TOTL_COUNT if op == QuotaOp.INODE else QuotaRuleFlag(0)
    return Rule(LIMIT_PRIO, names, op, limit, flags)


def limited_owner(rule: Rule) -> QuotaOwner | None:
    """Return the owner that a rule of `scoutfs quota` limits; None for any other rule."""
    owner = QuotaOwner(rule.names[1].source, rule.names[1].value)
    if owner.kind == QuotaSource.LITERAL or rule.prio not in (LIMIT_PRIO, REACHED_PRIO):
        return None
    return owner if rule._replace(prio=LIMIT_PRIO) == limit_rule(owner, rule.op, rule.limit) else None


class Account:
    """Limits and usage of one owner."""

    def __init__(self, owner: QuotaOwner) -> None:
        self.owner = owner
        self.rules: dict[QuotaOp, Rule] = {}
        """Rule of each limit."""
        self.counted = NOTHING
        """Total and backlog, as of the last recount."""
        self.growth = NOTHING
        """Upper bound of what this node has added to `counted`."""
        self.counted_at = float("-inf")
        """Time at which the last recount ended, in seconds."""
        self._backlog: dict[int, Usage] = {}
        """Usage that the total lacks, by span; the span that has waited longest for a recount is first."""
        self._growths: dict[int, dict[int, Usage]] = {}
        """Parts of `growth`, by transaction seq and span."""

    @property
    def used(self) -> Usage:
        """Upper bound of the usage, apart from recent changes by other nodes."""
        return self.counted.plus(self.growth)

    @property
    def has_changes(self) -> bool:
        """True if the last recount may have missed a change by this node."""
        return bool(self._growths)

    def changed(self, seq: int, ino: int, growth: Usage) -> None:
        """Record that transaction `seq` has changed the usage of an inode, and has added at most `growth`."""
        spans = self._growths.setdefault(seq, {})
        span = ino // SPAN
        spans[span] = spans.get(span, NOTHING).plus(growth)
        self.growth = self.growth.plus(growth)

    def spans(self, open_seq: int) -> list[int]:
        """Return the spans for a recount, the most urgent first; the transactions before `open_seq` are committed."""
        changed = (span for seq, spans in self._growths.items() if seq < open_seq for span in spans)
        return list(dict.fromkeys([*self._backlog, *changed]))

    def recounted(self, now: float, open_seq: int, total: Usage, backlogs: Mapping[int, Usage | None]) -> None:
        """Take over the numbers of one snapshot, which has all transactions before `open_seq`.

        backlogs: for some of the `spans`; None if the total is right for each inode of the span
        """
        for seq in [seq for seq in self._growths if seq < open_seq]:
            for span, growth in self._growths.pop(seq).items():
                self._backlog[span] = self._backlog.get(span, NOTHING).plus(growth)
        # A span that was not read loses its credit: the new total may have been lowered by the same amount.
        unread = {span: old.at_least_zero() for span, old in self._backlog.items() if span not in backlogs}
        self._backlog = unread | {span: new for span, new in backlogs.items() if new is not None}
        self.counted = _sum([total, *self._backlog.values()]).at_least_zero()
        self.growth = _sum(growth for spans in self._growths.values() for growth in spans.values())
        self.counted_at = now


class Ledger:
    """Accounts of all owners that had a limit when the rules were last read."""

    def __init__(self) -> None:
        self.accounts: dict[tuple[QuotaSource, int], Account] = {}
        self.has_projects = False
        """True if a project has a limit."""

    def adopt(self, rules: Iterable[Rule]) -> list[Rule]:
        """Take the limits from the rules of the volume; return the others.  Accounts that stay keep their usage."""
        limits: dict[QuotaOwner, dict[QuotaOp, Rule]] = {}
        others = []
        # While a limit is being changed it has two rules.  The lower one comes last, and counts.
        for rule in sorted(rules, key=lambda rule: -rule.limit):
            owner = limited_owner(rule)
            if owner is None:
                others.append(rule)
            elif rule.prio == LIMIT_PRIO:
                limits.setdefault(owner, {})[rule.op] = rule
        self.accounts = {owner: self.accounts.get(owner) or Account(owner) for owner in limits}
        for account in self.accounts.values():
            account.rules = limits[account.owner]
        self.has_projects = any(owner.kind == QuotaSource.PROJ for owner in limits)
        return others

    def of_project(self, project: int) -> Account | None:
        """Return the account of a project, None if it has no limit."""
        return self.accounts.get((QuotaSource.PROJ, project))

    def of_inode(self, attributes: Attributes) -> list[Account]:
        """Return the accounts to which an inode is charged."""
        owners = zip((QuotaSource.PROJ, QuotaSource.UID, QuotaSource.GID), attributes)
        return [self.accounts[owner] for owner in owners if owner in self.accounts]


def _sum(usages: Iterable[Usage]) -> Usage:
    return Usage(*map(sum, zip(*usages)))
