"""Limits of users, groups and projects, as quota rules over the totals that the scanner keeps (spec 08 §5).

Only the highest of the matching rules is checked (spec 06 §9.3), but a file may have three limits.  So a limit that is
reached gets a second rule with a higher priority.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterable
from types import MappingProxyType
from typing import NamedTuple

from scoutfs.api import Description, MountedVolume, QuotaOp, QuotaRuleFlag, QuotaSource, Rule, RuleName, ScoutfsError
from scoutfs.archive.marks import RECORD, TOTALS, total_name
from scoutfs.archive.packs import BLOCK_SIZE, CopyRecord, whole_blocks

KINDS = MappingProxyType({"user": QuotaSource.UID, "group": QuotaSource.GID, "project": QuotaSource.PROJ})
_PREALLOCATED = 2048
"""Blocks past EOF that a mount may have added by itself, which are free of charge."""
_NORMAL, _REACHED = 100, 101
"""Priorities of the rules."""


class QuotaUsage(NamedTuple):
    """Use and limits of a user, group or project; a limit of 0 is none."""

    kind: str
    id: int
    bytes: int
    bytes_limit: int
    inodes: int
    inodes_limit: int


def own_rules(volume: MountedVolume) -> set[Rule]:
    """Return the rules of `set_limit`; other rules are left alone."""
    try:
        rules = [rule for rule in volume.quota_rules() if rule.prio in (_NORMAL, _REACHED)]
    except ScoutfsError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return set()
    return {rule for rule in rules if rule.names == _names(rule.names[1].source, rule.names[1].value)}


def counted_kinds(volume: MountedVolume) -> list[QuotaSource]:
    """Return the kinds of IDs that have a limit; only these are counted."""
    return sorted({rule.names[1].source for rule in own_rules(volume)})


def set_limit(volume: MountedVolume, kind: QuotaSource, id: int, op: QuotaOp, limit: int) -> None:
    """Set a limit in bytes or inodes; 0 removes it."""
    flags = QuotaRuleFlag.TOTL_COUNT if op == QuotaOp.INODE else QuotaRuleFlag(0)
    new = Rule(_NORMAL, _names(kind, id), op, limit, flags)
    _replace(
        volume, {it for it in own_rules(volume) if (it.names, it.op) == (new.names, op)}, {new} if limit else set()
    )


def prioritize(volume: MountedVolume) -> None:
    """Give exactly the limits that are reached their second rule."""
    rules = own_rules(volume)
    limits, used = {rule for rule in rules if rule.prio == _NORMAL}, _used(volume, rules)
    reached = (it for it in limits if used.get(it.names[1][:2], (0, 0))[it.op == QuotaOp.INODE] >= it.limit)
    _replace(volume, rules - limits, {rule._replace(prio=_REACHED) for rule in reached})


def report(volume: MountedVolume) -> list[QuotaUsage]:
    """Return all IDs of the counted kinds that have a limit or a file."""
    rules = own_rules(volume)
    used, names = _used(volume, rules), {kind: name for name, kind in KINDS.items()}
    limits = {(*rule.names[1][:2], rule.op): rule.limit for rule in rules if rule.prio == _NORMAL}
    found = []
    for id, kind in {*used, *(key[:2] for key in limits)}:
        size, count = used.get((id, kind), (0, 0))
        most_bytes, most_inodes = (limits.get((id, kind, op), 0) for op in (QuotaOp.DATA, QuotaOp.INODE))
        found.append(QuotaUsage(names[kind], id, size, most_bytes, count, most_inodes))
    return sorted(found)


def quota_marks(volume: MountedVolume, file: Description, kinds: Collection[QuotaSource]) -> dict[bytes, bytes]:
    """Return the marks that charge an inode with its blocks, whether online, offline or preallocated."""
    if not kinds:
        return {}
    inode, end, blocks, past_eof = file.inode, whole_blocks(file.inode.size) // BLOCK_SIZE, 0, 0
    extents = volume.extents(inode.ino, committed=True) if file.extents is None else file.extents
    for extent in extents if inode.is_regular else ():
        inside = max(min(extent.end, end) - extent.start, 0)
        blocks, past_eof = blocks + inside * bool(extent.blkno), past_eof + extent.length - inside
    if inode.offline_blocks:  # the holes of a restored file are offline too
        record = CopyRecord.parse(file.xattrs.get(RECORD, b""))
        blocks = max(blocks, whole_blocks(record.stored) // BLOCK_SIZE) if record else blocks + inode.offline_blocks
    blocks += max(past_eof - min(blocks, _PREALLOCATED), 0)
    ids = {QuotaSource.UID: inode.uid, QuotaSource.GID: inode.gid, QuotaSource.PROJ: inode.proj}
    return {
        total_name(kind, ids[kind]): b"%d" % (blocks * BLOCK_SIZE)
        for kind in kinds
        if kind != QuotaSource.PROJ or inode.proj
    }


def _names(kind: QuotaSource, id: int) -> tuple[RuleName, RuleName, RuleName]:
    literal = RuleName(0, QuotaSource.LITERAL, False)
    return literal._replace(value=TOTALS + kind), RuleName(id, kind, True), literal


def _used(volume: MountedVolume, rules: Iterable[Rule]) -> dict[tuple[int, QuotaSource], tuple[int, int]]:
    kinds = {rule.names[1].source for rule in rules}
    return {
        (it.name[1], kind): (it.total, it.count) for kind in kinds for it in volume.totals(TOTALS + kind) if it.count
    }


def _replace(volume: MountedVolume, old: set[Rule], new: set[Rule]) -> None:
    for rule in [*(new - old), *(old - new)]:
        try:
            (volume.add_quota_rule if rule in new else volume.delete_quota_rule)(rule)
        except ScoutfsError as error:
            if error.errno not in (errno.EEXIST, errno.ENOENT):  # the service and a command may do the same
                raise
