"""Quota enforcement: checking and charging operations, and adding and deleting rules (spec 06 §9, 08 §5).

See `quota_rules` for reading rules, and `quota_ledger` for usage accounting.
"""

from collections.abc import Iterable
from functools import partial

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import Exists, NotFound, NotPermitted, OtherProject, QuotaExceeded, Unsupported
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import NUMBER_MAX, Items, key_fields, key_of
from scoutfs.files.quota_index import RuleIndex
from scoutfs.files.quota_ledger import LIMITED_BY, METADATA, NOTHING, TREE_XATTR, Account, Attributes, Usage
from scoutfs.files.quota_rules import Rule, encode_rule, rank, read_rules
from scoutfs.files.quota_usage import (
    attributes_of,
    bytes_to_allocate,
    bytes_to_write,
    read_usage,
    sum_xattrs,
    xattr_bytes,
)
from scoutfs.files.store import QUOTA_LOCK, QUOTA_READ_LOCK, Quotas
from scoutfs.files.xattr.indexes import Total
from scoutfs.files.xattr.reading import XattrName, find_xattr
from scoutfs.format.hashes import hash64
from scoutfs.format.keys import QUOTA_RULE_TYPE, Zone
from scoutfs.format.quota import QuotaOp, QuotaRuleFlag, QuotaSource

USER_XATTRS_MAX = 65 << 10
"""Maximum bytes of `user.` xattrs on an inode that is subject to a quota.

It makes a limit in inodes bound these xattrs too, and is large enough for any single value.
"""

_NO_RULES = RuleIndex()


class LimitReached(QuotaExceeded):
    """Error for a request that may exceed the limit of `account` (EDQUOT).  The caller should recount and retry.

    is_certain: True if the request exceeds the limit even without the estimated growth since the last recount
    """

    def __init__(self, account: Account, field: int, amount: int) -> None:
        limit = account.limit(field)
        name = "{}.{}.{}".format(*account.owner.total_name)
        super().__init__(f"quota {name} is exceeded: {account.used[field]} of {limit} used, {amount} more wanted")
        self.account = account
        self.is_certain = account.counted[field] + amount > limit


def check_quota(batch: WriteBatch, op: QuotaOp, attributes: Attributes, amount: int = 1) -> int:
    """Check `op` against the quota rules, and return the remaining headroom in bytes or inodes.

    Raises QuotaExceeded and the errors of `WriteBatch`.

    amount: bytes or inodes that the request adds.  Both this and the headroom apply only to limits that were set with
        `scoutfs quota`.
    """
    accounts = _limiting(batch, op, attributes)
    return _room(batch, accounts, op, amount)


def check_write(batch: WriteBatch, inode: InodeItem, offset: int, end: int) -> int:
    """Check the quota for writing the bytes from `offset` to `end`, and return the headroom; see `check_quota`."""
    accounts = _limiting(batch, QuotaOp.DATA, attributes_of(inode))
    amount = bytes_to_write(batch, inode, offset, end) if accounts else 0
    return _room(batch, accounts, QuotaOp.DATA, amount)


def check_allocation(batch: WriteBatch, inode: InodeItem, offset: int, end: int) -> int:
    """Check the quota for filling the holes from byte `offset` to `end`, and return the headroom; see `check_quota`."""
    accounts = _limiting(batch, QuotaOp.DATA, attributes_of(inode))
    amount = bytes_to_allocate(batch, inode.ino, offset, end) if accounts else 0
    return _room(batch, accounts, QuotaOp.DATA, amount)


def check_project(batch: WriteBatch, directory: InodeItem, inode: InodeItem, *, is_inside: bool = False) -> None:
    """Raise OtherProject if an inode would be linked into a directory of a different project that has a limit.

    is_inside: True for a rename within the directory.  Such a rename is exempt from the check only if the inode is the
        root of a nested project with its own limit.  Any other inode could use it to evade the tree walk of
        `scoutfs quota set`.
    """
    if directory.proj not in (0, inode.proj):
        _rules(batch)
        if batch.quotas.ledger.of_project(directory.proj) is not None and not (is_inside and _is_top(batch, inode)):
            raise OtherProject(f"inode {inode.ino} does not belong to project {directory.proj}")


def _is_top(batch: WriteBatch, inode: InodeItem) -> bool:
    """Return True for the top directory of a tree that has a limit."""
    is_limited = batch.quotas.ledger.of_project(inode.proj) is not None
    return is_limited and find_xattr(batch, inode.ino, TREE_XATTR) == b"%d" % inode.proj


def check_user_xattr(batch: WriteBatch, inode: InodeItem, name: bytes, size: int) -> None:
    """Raise QuotaExceeded if creating or growing xattr `name` to `size` bytes would exceed `USER_XATTRS_MAX`.

    The limit applies only to inodes that are subject to a quota.  Also raises ScanPaused.
    """
    _rules(batch)
    if not batch.quotas.ledger.of_inode(attributes_of(inode)):
        return
    room = USER_XATTRS_MAX - xattr_bytes(name, size)

    def add(total: int, other: XattrName) -> int:
        if other.name != name and other.name.startswith(b"user."):
            total += xattr_bytes(other.name, other.size)
        if total > room:
            raise QuotaExceeded(f"inode {inode.ino} is under a quota, and has no room for attribute {name!r}")
        return total

    sum_xattrs(batch, inode.ino, batch.progress, add)


def charge(batch: WriteBatch, inode: InodeItem, growth: Usage) -> None:
    """Record that the operation changes an inode's usage, increasing it by at most `growth`.  This takes no lock."""
    for account in batch.quotas.ledger.of_inode(attributes_of(inode)):
        batch.when_applied(partial(account.changed, batch.seq, inode.ino, growth))


def charge_metadata(batch: WriteBatch, inode: InodeItem, amount: int) -> None:
    """Check and record that an inode's metadata grows by `amount` bytes.

    Raises QuotaExceeded and the errors of `WriteBatch`.  A negative amount always fits, and takes no lock.
    """
    if batch.quotas.no_rules or not amount:
        return
    if amount > 0:
        _, accounts = _in_force(batch, QuotaOp.DATA, attributes_of(inode))
        _room(batch, accounts, METADATA, amount)
    charge(batch, inode, Usage(metadata=max(amount, 0)))


def transfer(batch: WriteBatch, inode: InodeItem, new: Attributes, *, is_checked: bool) -> None:
    """Transfer an inode's quota charge to a new user, group or project.  Call this before changing the inode.

    If `is_checked`, raises QuotaExceeded when a new owner's limit would be exceeded.  Raises ScanPaused and the
    errors of `WriteBatch`.
    """
    old = attributes_of(inode)
    if new == old:
        return
    _rules(batch)
    charge(batch, inode, NOTHING)
    gaining = [account for account in batch.quotas.ledger.of_inode(new) if not account.owner.owns(old)]
    if not gaining:
        return
    # What another node adds behind the scan is left to the next recount, like its other writes.
    used = read_usage(batch, inode, batch.space.total_blocks, batch.progress)
    if is_checked:
        for field, op in enumerate(LIMITED_BY):
            _room(batch, [account for account in gaining if op in account.rules], field, used[field])
    for account in gaining:
        batch.when_applied(partial(account.changed, batch.seq, inode.ino, used))


def remember_rules(items: Items, quotas: Quotas) -> None:
    """Read the rules into the cache; the caller holds the quota lock.  Raises errors from reading items."""
    quotas.remember(tuple(read_rules(items)))


def _rules(batch: WriteBatch) -> RuleIndex:
    """Load the rules if they are not cached, and return those that the ledger does not handle.

    Volumes of format version 1 have no rules.
    """
    if batch.fmt_vers >= 2 and batch.quotas.rules() is None:
        batch.need(QUOTA_READ_LOCK)
        remember_rules(batch, batch.quotas)
    return batch.quotas.rules() or _NO_RULES


def _limiting(batch: WriteBatch, op: QuotaOp, attributes: Attributes) -> list[Account]:
    """Return the accounts whose limits apply to `op`.

    If an ordinary rule outranks all of them, enforce that rule instead and return no accounts (spec 06 §9.4).
    """
    rule, accounts = _in_force(batch, op, attributes)
    if rule is None:
        return accounts
    name = total_name(rule, attributes)
    total = batch.quotas.total(name)
    if total is not None and usage(rule, total) >= rule.limit:
        text = "quota {}.{}.{}".format(*name)
        raise QuotaExceeded(f"{text} is exceeded: {usage(rule, total)} of {rule.limit} used")
    return []


def _in_force(batch: WriteBatch, op: QuotaOp, attributes: Attributes) -> tuple[Rule | None, list[Account]]:
    """Return either the ordinary rule or the accounts that decide about `op`, whichever ranks higher."""
    rule = _rules(batch).matching(op, attributes)
    accounts = [account for account in batch.quotas.ledger.of_inode(attributes) if op in account.rules]
    if rule is None or any(rank(account.rules[op]) > rank(rule) for account in accounts):
        return None, accounts
    return rule, []


def _room(batch: WriteBatch, accounts: Iterable[Account], field: int, amount: int) -> int:
    """Return the smallest headroom among the accounts after adding `amount` to a field of their `Usage`.

    Raises LimitReached if a limit would be exceeded.  An `amount` of 0 always fits.
    """
    room = NUMBER_MAX
    for account in accounts if amount else ():
        left = account.limit(field) - batch.quotas.used(account)[field] - amount
        if left < 0:
            raise LimitReached(account, field, amount)
        room = min(room, left)
    return room


def total_name(rule: Rule, attributes: Attributes) -> tuple[int, int, int]:
    """Return the name of the total that a rule limits."""
    first, second, third = (
        value if source == QuotaSource.LITERAL else _attribute(source, attributes) for value, source, _ in rule.names
    )
    return first, second, third


def usage(rule: Rule, total: Total) -> int:
    """Return the value that a rule compares with its limit, unsigned."""
    return (total.count if rule.rule_flags & QuotaRuleFlag.TOTL_COUNT else total.total) & NUMBER_MAX


def _attribute(source: QuotaSource, attributes: Attributes) -> int:
    return attributes[source - QuotaSource.PROJ]


def add_rule(batch: WriteBatch, rule: Rule, caller: Caller) -> None:
    """Add a quota rule.

    Nodes cache the rules; taking the quota lock invalidates the caches of other nodes.  Raises NotPermitted,
    Unsupported on format version 1, NoSpace, Refused for a rule that selects two different values of one attribute,
    Exists, and the errors of `WriteBatch`.
    """
    value, found, unused = _find(batch, rule, caller)
    if found is not None:
        raise Exists("the rule already exists")
    batch.create_under(QUOTA_LOCK, unused, value)
    batch.quotas.forget()


def delete_rule(batch: WriteBatch, rule: Rule, caller: Caller) -> None:
    """Delete a rule.  Raises NotFound, and the errors of `add_rule`."""
    _, found, _ = _find(batch, rule, caller)
    if found is None:
        raise NotFound("the rule does not exist")
    batch.delete_under(QUOTA_LOCK, found)
    batch.quotas.forget()


def _find(batch: WriteBatch, rule: Rule, caller: Caller) -> tuple[bytes, bytes | None, bytes]:
    """Look up a quota rule among the items.

    Returns the encoded rule, the key of its item (None if it does not exist), and the first unused key for its hash.
    """
    if not caller.capabilities & Capability.SYS_ADMIN:
        raise NotPermitted("changing quota rules requires CAP_SYS_ADMIN")
    if batch.fmt_vers < 2:
        raise Unsupported("volumes of format version 1 have no quota rules")
    value = encode_rule(rule)
    batch.need(QUOTA_LOCK)
    batch.need_space()
    hash = hash64(value)
    number = 0
    last = key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, hash, NUMBER_MAX, 255)
    for key, stored in batch.items(key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, hash, 0, 0), last):
        if stored == value:
            return value, key, key
        if key_fields(key)[4] == number:
            number += 1
    return value, None, key_of(Zone.QUOTA, 0, QUOTA_RULE_TYPE, hash, number, 0)
