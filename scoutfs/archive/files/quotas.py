"""User, group and project limits, implemented as quota rules over the scanner's totals (spec 08 §5).

A file can be subject to three limits, but the kernel module checks only the highest-priority matching rule (spec 06
§9.3).  A limit that has been reached therefore gets a second rule with a higher priority.
"""

import errno
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from scoutfs.api import (
    INODE_BYTES,
    LIMIT_PRIO,
    REACHED_PRIO,
    TREE_XATTR,
    Description,
    MountedVolume,
    QuotaOp,
    QuotaOwner,
    QuotaSource,
    Rule,
    ScoutfsError,
    charged_bytes,
    extra_metadata,
    limit_rule,
    limited_owner,
)
from scoutfs.archive.files.marks import RECORD, tree_mark
from scoutfs.archive.targets.packs import CopyRecord

KINDS = frozendict({"user": QuotaSource.UID, "group": QuotaSource.GID, "project": QuotaSource.PROJ})


class QuotaUsage(NamedTuple):
    """Usage and limits of a user, group or project.  A limit of 0 means unlimited.

    metadata_bytes: usage to which `bytes_limit` applies separately
    """

    kind: str
    id: int
    bytes: int
    bytes_limit: int
    inodes: int
    inodes_limit: int
    metadata_bytes: int


class QuotaLimits(NamedTuple):
    """The quota rules that this module manages, as read at one time.

    version: the `MountedVolume.quota_version` before they were read; 0 if it is unknown
    kinds: the kinds of ID (user, group, project) that have a limit, in order.  Usage is tracked only for these.
    """

    version: int = 0
    rules: frozenset[Rule] = frozenset()
    kinds: tuple[QuotaSource, ...] = ()


def own_rules(volume: MountedVolume) -> set[Rule]:
    """Return the quota rules that this module manages, ignoring any others."""
    try:
        return set(filter(limited_owner, volume.quota_rules()))
    except ScoutfsError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return set()


def current_limits(volume: MountedVolume, known: QuotaLimits) -> QuotaLimits:
    """Return the limits of a volume.  They are read only if they may differ from `known`, an earlier result."""
    # The version is read first.  If a rule changes during the listing, the next call then sees another version.
    version = volume.quota_version()
    if version and version == known.version:
        return known
    rules = frozenset(own_rules(volume))
    return QuotaLimits(version, rules, tuple(sorted({rule.names[1].source for rule in rules})))


def set_limit(volume: MountedVolume, kind: QuotaSource, id: int, op: QuotaOp, limit: int) -> None:
    """Set a limit in bytes or inodes; 0 removes it."""
    new = limit_rule(QuotaOwner(kind, id), op, limit)
    old = {rule for rule in own_rules(volume) if (rule.names, rule.op) == (new.names, op)}
    _replace(volume, old, {new} if limit else set())


def add_missing(volume: MountedVolume, rules: Iterable[Rule]) -> None:
    """Add the rules of another volume.  A limit that this volume has already, of any size, stays as it is."""
    present = {(rule.names, rule.op) for rule in own_rules(volume)}
    _replace(volume, set(), {it for it in rules if not (limited_owner(it) and (it.names, it.op) in present)})


def tree_project(xattrs: Mapping[bytes, bytes]) -> int:
    """Return the project ID if these are the xattrs of the top directory of a project tree, otherwise 0."""
    value = xattrs.get(TREE_XATTR, b"")
    return int(value) if value.isdigit() and len(value) <= 20 and int(value) < 1 << 64 else 0


def prioritize(volume: MountedVolume, current: QuotaLimits) -> None:
    """Add the high-priority rule for each limit that has been reached, and remove it from all others."""
    rules = set(current.rules)
    limits = {rule for rule in rules if rule.prio == LIMIT_PRIO}
    used = _used(volume, rules)
    reached = []
    for rule in limits:
        size, count = used.get(rule.names[1][:2], (0, 0))
        amount = count if rule.op == QuotaOp.INODE else size
        if amount >= rule.limit:
            reached.append(rule)
    _replace(volume, rules - limits, {rule._replace(prio=REACHED_PRIO) for rule in reached})


def report(volume: MountedVolume) -> list[QuotaUsage]:
    """Return the usage of every tracked user, group and project that has a limit or owns a file."""
    rules = own_rules(volume)
    used = _used(volume, rules)
    names = {kind: name for name, kind in KINDS.items()}
    limits = {(*rule.names[1][:2], rule.op): rule.limit for rule in rules if rule.prio == LIMIT_PRIO}
    firsts = {QuotaOwner(kind, 0).extra_total_name[0] for _, kind in used}
    extras = {total.name: total.total for first in firsts for total in volume.totals(first)}
    found = []
    for id, kind in {*used, *(key[:2] for key in limits)}:
        size, count = used.get((id, kind), (0, 0))
        most_bytes, most_inodes = (limits.get((id, kind, op), 0) for op in (QuotaOp.DATA, QuotaOp.INODE))
        metadata = count * INODE_BYTES + extras.get(QuotaOwner(kind, id).extra_total_name, 0)
        found.append(QuotaUsage(names[kind], id, size, most_bytes, count, most_inodes, metadata))
    return sorted(found)


def quota_marks(volume: MountedVolume, file: Description, kinds: Collection[QuotaSource]) -> dict[bytes, bytes]:
    """Return the xattrs that charge an inode's metadata and its online, offline and preallocated blocks to its owners.

    The top directory of a project tree also gets its entry in the index of trees.
    """
    project = tree_project(file.xattrs)
    index = {tree_mark(project): b""} if project else {}
    if not kinds:
        return index
    inode = file.inode
    extents = volume.extents(inode.ino, committed=True) if file.extents is None else file.extents
    record = CopyRecord.parse(file.xattrs.get(RECORD, b"")) if inode.offline_blocks else None
    used = charged_bytes(inode, extents, record.stored if record else None)
    ids = {QuotaSource.UID: inode.uid, QuotaSource.GID: inode.gid, QuotaSource.PROJ: inode.proj}
    owners = [QuotaOwner(kind, ids[kind]) for kind in kinds if kind != QuotaSource.PROJ or inode.proj]
    extra = extra_metadata(inode, ((name, len(value)) for name, value in file.xattrs.items()))
    extras = {owner.extra_mark: b"%d" % extra for owner in owners if extra}
    return index | extras | {owner.mark: b"%d" % used for owner in owners}


def _used(volume: MountedVolume, rules: Iterable[Rule]) -> dict[tuple[int, QuotaSource], tuple[int, int]]:
    """Return {(ID, kind): (bytes, inodes)} for the kinds of ID that `rules` limit."""
    kinds = {rule.names[0].value: rule.names[1].source for rule in rules}
    return {
        (it.name[1], kind): (it.total, it.count)
        for first, kind in kinds.items()
        for it in volume.totals(first)
        if it.count
    }


def _replace(volume: MountedVolume, old: set[Rule], new: set[Rule]) -> None:
    for rule in [*(new - old), *(old - new)]:
        try:
            if rule in new:
                volume.add_quota_rule(rule)
            else:
                volume.delete_quota_rule(rule)
        except ScoutfsError as error:
            if error.errno not in (errno.EEXIST, errno.ENOENT):  # the service and a command may race to do this
                raise
