"""The collector's decisions: what has expired, and what to condemn, delete, repack and scrub (spec 08 §7).  Pure.

A period counts as elapsed only if two independent clocks agree.  One is the target's clock, which timestamps the
objects.  The other is the hosts' uptime, accumulated in `RoundLog`, which is unaffected by changes to a wall clock.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.archive.files.policy import DAY, Policy
from scoutfs.archive.targets.packs import CopyRecord, pack_of

GRACE = DAY
"""Minimum time in seconds between condemning a pack and deleting it."""
REPACK_SHARE = 0.25
"""Fraction of live data below which a pack's files are moved to a new pack."""
REPACK_GAIN = 16 << 20
"""Number of bytes that repacking must free to be worthwhile."""
ROUNDS_MAX = 64
"""Maximum number of rounds in the log.  Dropping a round is safe, because it only delays deletions."""
MEMBER_OVERHEAD = 1024
"""Approximate number of bytes that a file occupies in a pack in addition to its data."""


class FullRound(NamedTuple):
    """A past round that wrote a full catalog (objects `base` to `last`) at least `age` seconds ago."""

    base: int
    last: int
    age: float = 0.0


class RoundLog(NamedTuple):
    """History of the rounds that wrote a full catalog.

    boot_id, uptime: the moment at which the ages were last updated
    rounds: oldest first
    """

    boot_id: str = ""
    uptime: float = 0.0
    rounds: tuple[FullRound, ...] = ()

    def advanced(self, boot_id: str, uptime: float) -> RoundLog:
        """Return the log with its ages updated to the given moment.

        After a reboot or on another host the elapsed time is unknown, so the ages stay as they are.
        """
        passed = max(uptime - self.uptime, 0.0) if boot_id == self.boot_id else 0.0
        return RoundLog(boot_id, uptime, tuple(each._replace(age=each.age + passed) for each in self.rounds))

    def with_round(self, base: int, last: int) -> RoundLog:
        """Return the log with a new round appended, whose full catalog consists of the objects `base` to `last`."""
        rounds = [*self.rounds, FullRound(base, last)]
        if len(rounds) > ROUNDS_MAX:
            # Keep the oldest and the newest round.  Of the others, drop the one that leaves the smallest gap in time.
            gaps = {at: rounds[at - 1].age - rounds[at + 1].age for at in range(1, len(rounds) - 1)}
            del rounds[min(gaps, key=gaps.__getitem__)]
        return self._replace(rounds=tuple(rounds))

    def since(self, first: int) -> RoundLog:
        """Return the log without the rounds whose catalogs begin before the object `first`."""
        return self._replace(rounds=tuple(each for each in self.rounds if each.base >= first))

    def newest_older_than(self, seconds: float, target_ages: Mapping[int, float]) -> FullRound | None:
        """Return the newest round that is at least `seconds` old by both clocks, or None.

        target_ages: {catalog object number: age in seconds by the target's clock}
        """
        for each in reversed(self.rounds):
            if each.age >= seconds and target_ages.get(each.last, -1.0) >= seconds:
                return each
        return None

    def needs_full_catalog(self, policy: Policy) -> bool:
        """Return True if a scheduled round should write a full catalog and collect, rather than only audit."""
        return not self.rounds or self.rounds[-1].age >= policy.keep_deleted / 5


def round_interval(policy: Policy) -> float:
    """Return the seconds between two scheduled rounds."""
    return min(max(policy.keep_deleted / 4, 1.1 * DAY), 7 * DAY)


def first_needed(log: RoundLog, target_ages: Mapping[int, float], policy: Policy) -> int:
    """Return the number of the oldest catalog object that must be kept.

    This is the start of the newest full catalog that is older than `keep-deleted`.  If only earlier objects refer to a
    copy, its file was changed or deleted before that catalog was written, so the copy has expired.
    """
    expired = log.newest_older_than(policy.keep_deleted, target_ages)
    if expired:
        return expired.base
    # Nothing has expired.  Consult the log as well as the listing, so that lost objects at the start are noticed.
    logged_bases = [each.base for each in log.rounds]
    return min([*target_ages, *logged_bases])


def may_condemn(log: RoundLog, target_ages: Mapping[int, float], policy: Policy) -> bool:
    """Return True if unreferenced packs may be scheduled for deletion.

    This requires the log to contain a full catalog that is older than `keep-deleted`.  The log restarts after an
    adoption or a hold, because the catalog may have lost its newest objects, and with them the only references to some
    packs.  Such packs must also be kept for `keep-deleted`.
    """
    return log.newest_older_than(policy.keep_deleted, target_ages) is not None


def last_ripe_list(log: RoundLog, target_ages: Mapping[int, float]) -> int:
    """Return the number up to which the lists of condemned packs have passed their grace period, or 0 if none has."""
    found = log.newest_older_than(GRACE, target_ages)
    return found.last if found else 0


@dataclass
class PackReferences:
    """The packs that the retained catalog objects refer to.

    packs: every pack named by any row
    live: {pack: bytes needed by the current versions of existing files}
    is_complete: False if an object or a record was unreadable, in which case any pack may be referenced
    """

    packs: set[str] = field(default_factory=set)
    live: Counter[str] = field(default_factory=Counter)
    is_complete: bool = True

    def add(self, record: CopyRecord, *, is_live: bool) -> None:
        """Add a reference from a catalog row.  `is_live` means that it is the current copy of an existing file."""
        self.packs.add(record.pack)
        if is_live:
            self.live[record.pack] += record.stored + MEMBER_OVERHEAD


class CollectionPlan(NamedTuple):
    """The work that a round will do.

    first: oldest catalog object to keep
    expired: catalog objects to delete
    condemned: unreferenced packs to list for deletion by a later round
    deleted: unreferenced packs whose grace period is over
    repacked: mostly empty packs whose live files move to a new pack
    """

    first: int = 0
    expired: tuple[int, ...] = ()
    condemned: frozenset[str] = frozenset()
    deleted: frozenset[str] = frozenset()
    repacked: frozenset[str] = frozenset()


def may_delete(policy: Policy, references: PackReferences) -> bool:
    """Return True if it is safe to delete unreferenced packs: all references are known, and there is no hold."""
    return references.is_complete and not policy.hold


def plan_collection(
    catalogs: Iterable[int], first: int, idle: Mapping[str, int], references: PackReferences, ripe: Collection[str]
) -> CollectionPlan:
    """Decide what a round deletes, condemns and repacks.  Call this only if `may_delete` is true.

    catalogs: numbers of the catalog objects on the target
    first: result of `first_needed`
    idle: {pack: size} for the packs that were stored and not being written before the round's full catalog started
    ripe: packs that an earlier round condemned at least `GRACE` ago
    """
    dead = frozenset(idle) - references.packs
    sparse = (pack for pack, size in idle.items() if _is_worth_repacking(size, references.live[pack]))
    return CollectionPlan(
        first=first,
        expired=tuple(number for number in sorted(catalogs) if number < first),
        condemned=dead.difference(ripe),
        deleted=dead.intersection(ripe),
        repacked=frozenset(sparse),
    )


def _is_worth_repacking(size: int, live: int) -> bool:
    is_mostly_dead = live < size * REPACK_SHARE
    frees_enough = size - live > REPACK_GAIN
    return live > 0 and is_mostly_dead and frees_enough


def pack_sizes(objects: Mapping[str, int]) -> Counter[str]:
    """Sum {object name: size} into {pack: size}, ignoring objects that belong to no pack."""
    sizes = Counter[str]()
    for name, size in objects.items():
        if pack := pack_of(name):
            sizes[pack] += size
    return sizes


def plan_scrub(live: Mapping[str, int], after: str, percent: int) -> tuple[set[str], str]:
    """Choose the packs to verify in this round: about `percent` of the live data, continuing in name order.

    Return them with the `after` value for the next round, which is empty if this round completes the pass.

    live: {pack: bytes needed by existing files}
    after: last pack verified by the previous round
    """
    budget = sum(live.values()) * percent / 100
    chosen = set[str]()
    for pack in sorted(pack for pack in live if pack > after):
        if budget <= 0:
            return chosen, after
        chosen.add(pack)
        budget -= live[pack]
        after = pack
    return chosen, ""
