"""The limits set by `scoutfs quota`, and one node's accounting of usage not yet in the totals (spec 08 §5).  Pure.

The archive service adds a changed file to the totals only after a delay, or never if it is not running.  The usage of
an account therefore has three parts:

* the total, read from a snapshot of the committed trees;
* the backlog: the usage, in that snapshot, of the inodes that this node changed, minus what the total has for them;
* the growth in this node's transactions that may be newer than the snapshot.

The first two are exact, whatever else has changed the total.  The third is an upper bound, because it ignores freed
space.  A request that seems not to fit is therefore refused only after a commit and a recount.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from scoutfs.files.quota_rules import RULES_CACHED, Rule, RuleName
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource

TOTALS = 0x61726300
"""Base value for the first number in the name of a quota total.  The kind of owner is added to it."""
EXTRA_TOTALS = TOTALS + 3
"""Base value, like `TOTALS`, for the totals of extra metadata."""
INODE_BYTES = 2048
"""Bytes of metadata charged for every inode.  They cover its index items, the archiver's xattrs and one name."""
METADATA = 2
"""Index of the metadata in a `Usage`."""
LIMITED_BY = QuotaOp.INODE, QuotaOp.DATA, QuotaOp.DATA
"""The limit that applies to each field of a `Usage`: the one in bytes applies to data and, separately, to metadata."""
TREE_XATTR = b"scoutfs.hide.quota.project"
"""Xattr that marks the top directory of a project tree and holds the project ID in decimal.

A subdirectory that was moved out of the tree keeps the project ID, but lacks this xattr.
"""
LIMIT_PRIO = 100
"""Priority of the rule that defines a limit."""
REACHED_PRIO = 101
"""Priority of the extra rule that is added when a limit is reached, so that the kernel module enforces it."""
SPAN = 32
"""Number of consecutive inodes (a *span*) that share one backlog entry and are read in one scan."""

_MARK = b"scoutfs.hide.totl.archive.%d.%d.%d"


class Attributes(NamedTuple):
    """The IDs that quota rules match on, for an existing inode or one about to be created."""

    proj: int
    uid: int
    gid: int


class QuotaOwner(NamedTuple):
    """User, group or project to which usage is charged."""

    kind: QuotaSource
    id: int

    @property
    def total_name(self) -> tuple[int, int, int]:
        """Name of the total that sums this owner's usage."""
        return TOTALS + self.kind, self.id, 0

    @property
    def mark(self) -> bytes:
        """Name of the xattr that the archive service sets to add an inode to this owner's total."""
        return _MARK % self.total_name

    @property
    def extra_total_name(self) -> tuple[int, int, int]:
        """Name of the total that sums the metadata which this owner's inodes have beyond `INODE_BYTES`."""
        return EXTRA_TOTALS + self.kind, self.id, 0

    @property
    def extra_mark(self) -> bytes:
        """Name of the xattr that adds to that total.  Most inodes need none."""
        return _MARK % self.extra_total_name

    def owns(self, attributes: Attributes) -> bool:
        """Return True if an inode with these attributes is charged to this owner."""
        return attributes[self.kind - QuotaSource.PROJ] == self.id


class Usage(NamedTuple):
    """Usage in inodes, bytes of data and bytes of metadata.  The index of a field is a `QuotaOp` or `METADATA`."""

    inodes: int = 0
    bytes: int = 0
    metadata: int = 0

    @classmethod
    def of(cls, inodes: int, data: int, extra: int) -> Usage:
        """Return the usage of inodes with `data` bytes of data and `extra` bytes of metadata beyond `INODE_BYTES`."""
        return cls(inodes, data, inodes * INODE_BYTES + extra)

    def plus(self, other: Usage) -> Usage:
        """Return the field-by-field sum of two usages."""
        return Usage(self.inodes + other.inodes, self.bytes + other.bytes, self.metadata + other.metadata)

    def at_least_zero(self) -> Usage:
        """Return this usage with negative fields clamped to zero."""
        return Usage(max(self.inodes, 0), max(self.bytes, 0), max(self.metadata, 0))


NOTHING = Usage()


def limit_rule(owner: QuotaOwner, op: QuotaOp, limit: int) -> Rule:
    """Return the rule for a limit in bytes or inodes."""
    literal = RuleName(0, QuotaSource.LITERAL, False)
    names = literal._replace(value=TOTALS + owner.kind), RuleName(owner.id, owner.kind, True), literal
    flags = QuotaRuleFlag.TOTL_COUNT if op == QuotaOp.INODE else QuotaRuleFlag(0)
    return Rule(LIMIT_PRIO, names, op, limit, flags)


@lru_cache(RULES_CACHED)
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
        """The rule that defines each of the owner's limits."""
        self.counted = NOTHING
        """Total plus backlog, as of the last recount."""
        self.growth = NOTHING
        """Upper bound on the usage that this node has added on top of `counted`."""
        self.counted_at = float("-inf")
        """Time at which the last recount ended, in seconds."""
        self._backlog: dict[int, Usage] = {}
        """Usage that the total does not include yet, by span of inodes.  The least recently recounted span is first."""
        self._growths: dict[int, dict[int, Usage]] = {}
        """Breakdown of `growth` as {transaction seq: {span: usage}}."""

    @property
    def used(self) -> Usage:
        """Upper bound on the usage, not counting recent changes by other nodes."""
        return self.counted.plus(self.growth)

    @property
    def has_changes(self) -> bool:
        """True if the last recount may have missed a change by this node."""
        return bool(self._growths)

    def limit(self, field: int) -> int:
        """Return the limit for a field of `Usage`; the owner must have one."""
        return self.rules[LIMITED_BY[field]].limit

    def changed(self, seq: int, ino: int, growth: Usage) -> None:
        """Record that transaction `seq` changed an inode's usage, increasing it by at most `growth`."""
        spans = self._growths.setdefault(seq, {})
        span = ino // SPAN
        spans[span] = spans.get(span, NOTHING).plus(growth)
        self.growth = self.growth.plus(growth)

    def spans(self, open_seq: int) -> list[int]:
        """Return the spans of inodes to recount, most urgent first.

        All transactions before `open_seq` must be committed.
        """
        changed = (span for seq, spans in self._growths.items() if seq < open_seq for span in spans)
        return list(dict.fromkeys([*self._backlog, *changed]))

    def recounted(self, now: float, open_seq: int, total: Usage, backlogs: Mapping[int, Usage | None]) -> None:
        """Apply the result of a recount from one snapshot, which includes all transactions before `open_seq`.

        backlogs: {span: backlog} for the spans that were read; None if the total is correct for all inodes of a span
        """
        for seq in [seq for seq in self._growths if seq < open_seq]:
            for span, growth in self._growths.pop(seq).items():
                self._backlog[span] = self._backlog.get(span, NOTHING).plus(growth)
        # A span that was not reread loses any negative backlog, because the new total may already reflect that
        # decrease.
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
        """Set up accounts for the limits among `rules`, keeping known usage.  Return the rules that are not limits."""
        limits: dict[QuotaOwner, dict[QuotaOp, Rule]] = {}
        others = []
        # A limit briefly has two rules while it is being changed.  The lower one sorts last, so it wins.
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
        """Return the account of a project, or None if it has no limit."""
        return self.accounts.get((QuotaSource.PROJ, project))

    def of_inode(self, attributes: Attributes) -> list[Account]:
        """Return the accounts to which an inode is charged."""
        owners = zip((QuotaSource.PROJ, QuotaSource.UID, QuotaSource.GID), attributes)
        return [self.accounts[owner] for owner in owners if owner in self.accounts]


def _sum(usages: Iterable[Usage]) -> Usage:
    return Usage(*map(sum, zip(*usages)))
