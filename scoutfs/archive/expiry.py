"""Decisions of the collector: what has expired, and what to condemn, delete, repack and scrub (spec 08 §7).  Pure.

Time counts as passed only if two independent clocks agree.  One is the clock of the target, which stamps the objects.
The other is the uptime of the hosts, which `RoundLog` adds up, and which no change of a wall clock can advance.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.archive.packs import CopyRecord, pack_of
from scoutfs.archive.policy import DAY, Policy

GRACE = DAY
"""Seconds between the condemnation and the deletion of a pack."""
REPACK_SHARE, REPACK_GAIN = 0.25, 16 << 20
"""Share of live data below which the files of a pack move to a new one, if that frees at least so many bytes."""
ROUNDS_MAX = 64
"""Number of rounds that the log keeps.  To forget a round only delays deletions."""

_MEMBER_OVERHEAD = 1024
"""Bytes that a file needs in a pack besides its data, roughly."""


class FullRound(NamedTuple):
    """Round that has written a full catalog, as the objects `base` to `last`, at least `age` seconds ago."""

    base: int
    last: int
    age: float = 0.0


class RoundLog(NamedTuple):
    """Full rounds of a volume, the oldest first, with their ages when the boot `boot_id` had this `uptime`."""

    boot_id: str = ""
    uptime: float = 0.0
    rounds: tuple[FullRound, ...] = ()

    def advanced(self, boot_id: str, uptime: float) -> RoundLog:
        """Return the log at a later time.  After a reboot, or on another host, no time is known to have passed."""
        passed = max(uptime - self.uptime, 0.0) if boot_id == self.boot_id else 0.0
        return RoundLog(boot_id, uptime, tuple(each._replace(age=each.age + passed) for each in self.rounds))

    def with_round(self, base: int, last: int) -> RoundLog:
        """Return the log with a round that has just completed its catalog."""
        rounds = [*self.rounds, FullRound(base, last)]
        if len(rounds) > ROUNDS_MAX:
            inner = range(1, len(rounds) - 1)
            del rounds[min(inner, key=lambda at: rounds[at - 1].age - rounds[at + 1].age)]
        return self._replace(rounds=tuple(rounds))

    def since(self, first: int) -> RoundLog:
        """Return the log without the rounds whose catalogs begin before the object `first`."""
        return self._replace(rounds=tuple(each for each in self.rounds if each.base >= first))

    def newest_older_than(self, seconds: float, target_ages: Mapping[int, float]) -> FullRound | None:
        """Return the last round since which `seconds` have passed by both clocks.

        target_ages: seconds since each object of the catalog was written, by the clock of the target
        """
        for each in reversed(self.rounds):
            if each.age >= seconds and target_ages.get(each.last, -1.0) >= seconds:
                return each
        return None

    def needs_full_catalog(self, policy: Policy) -> bool:
        """Return True if a scheduled round should collect, and not only audit."""
        return not self.rounds or self.rounds[-1].age >= policy.keep_deleted / 5


def round_interval(policy: Policy) -> float:
    """Return the seconds between two scheduled rounds."""
    return min(max(policy.keep_deleted / 4, 1.1 * DAY), 7 * DAY)


def first_needed(log: RoundLog, target_ages: Mapping[int, float], policy: Policy) -> int:
    """Return the first object of the catalog that must stay.

    A copy that only earlier objects name belongs to a file that had been changed or deleted before a full catalog, and
    `keep-deleted` has passed since that catalog.
    """
    expired = log.newest_older_than(policy.keep_deleted, target_ages)
    if expired:
        return expired.base
    # the log also shows objects that have been lost from the start of the listing
    return min([*target_ages, *(each.base for each in log.rounds)])


def may_condemn(log: RoundLog, target_ages: Mapping[int, float], policy: Policy) -> bool:
    """Return False during the first `keep-deleted` after an adoption or a hold.

    The catalog may have lost its last objects before that, with the only references to some packs.
    """
    return log.newest_older_than(policy.keep_deleted, target_ages) is not None


def last_ripe_verdict(log: RoundLog, target_ages: Mapping[int, float]) -> int:
    """Return the greatest number of a list of condemned packs whose time of grace is over, 0 for none."""
    found = log.newest_older_than(GRACE, target_ages)
    return found.last if found else 0


@dataclass
class PackReferences:
    """References to packs from the objects of the catalog that must stay.

    packs: those that any row names
    live: bytes of each that the present files need
    is_complete: False if an object or a record could not be read, so that it may name any pack
    """

    packs: set[str] = field(default_factory=set)
    live: Counter[str] = field(default_factory=Counter)
    is_complete: bool = True

    def add(self, record: CopyRecord, *, is_live: bool) -> None:
        """Count the record of a row."""
        self.packs.add(record.pack)
        if is_live:
            self.live[record.pack] += record.stored + _MEMBER_OVERHEAD


class CollectionPlan(NamedTuple):
    """Work of a round: the catalog objects to delete, and the packs to condemn, to delete and to repack.

    first: first object of the catalog that stays
    """

    first: int = 0
    expired: tuple[int, ...] = ()
    condemned: frozenset[str] = frozenset()
    deleted: frozenset[str] = frozenset()
    repacked: frozenset[str] = frozenset()


def may_delete(policy: Policy, references: PackReferences) -> bool:
    """Return False if a copy that has no known reference may be needed nevertheless."""
    return references.is_complete and not policy.hold


def plan_collection(
    catalogs: Iterable[int], first: int, idle: Mapping[str, int], references: PackReferences, ripe: Collection[str]
) -> CollectionPlan:
    """Return the work of a round that `may_delete`.

    catalogs: numbers of the stored objects of the catalog
    first: the result of `first_needed`
    idle: bytes of each pack that was stored, and not being written, before the round's full catalog was begun
    ripe: packs that an earlier round has condemned at least `GRACE` ago
    """
    dead = frozenset(idle) - references.packs
    sparse = (
        pack for pack, size in idle.items() if 0 < references.live[pack] < min(size * REPACK_SHARE, size - REPACK_GAIN)
    )
    return CollectionPlan(
        first=first,
        expired=tuple(number for number in sorted(catalogs) if number < first),
        condemned=dead.difference(ripe),
        deleted=dead.intersection(ripe),
        repacked=frozenset(sparse),
    )


def pack_sizes(objects: Mapping[str, int]) -> Counter[str]:
    """Return the bytes of each pack from those of the objects; foreign objects belong to none."""
    sizes = Counter[str]()
    for name, size in objects.items():
        if pack := pack_of(name):
            sizes[pack] += size
    return sizes


def plan_scrub(live: Mapping[str, int], after: str, percent: int) -> tuple[set[str], str]:
    """Return the packs to read in a round, and the value of `after` for the next one, which is empty after a pass.

    live: bytes of each pack that the present files need
    after: last pack that was read; a pass goes through the packs in the order of their names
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
