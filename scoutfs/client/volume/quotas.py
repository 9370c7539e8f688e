"""Cache of quota rules and totals (spec 06 §9).  The quota lock protects the rules; totals may be a few seconds old."""

import errno
import secrets
from collections.abc import Callable, Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.files.quota_index import RuleIndex
from scoutfs.files.quota_ledger import Account, Ledger, Usage
from scoutfs.files.quota_rules import Rule
from scoutfs.files.xattr.indexes import Total, read_totals
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.metadata.snapshot import Snapshot

TOTALS_AGE = 5.0
"""Seconds after which cached totals are stale."""


class TotalsNeeded(ScoutfsError):
    """Signal that the caller must `install` a fresh snapshot for reading totals, and then retry (EAGAIN)."""

    def __init__(self) -> None:
        super().__init__("the cached totals are stale", errno.EAGAIN)


class RecountNeeded(TotalsNeeded):
    """Signal that the usage of `account` is stale, so the caller must recount it and then retry (EAGAIN)."""

    def __init__(self, account: Account) -> None:
        super().__init__()
        self.account = account


class NodeQuotas:
    """A node's cache of quota rules and totals; implements `scoutfs.files.store.Quotas`.

    now: returns the monotonic time in seconds
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.no_rules = False
        """True if the volume is known to have no quota rules."""
        self.ledger = Ledger()
        self._rules: RuleIndex | None = None
        self._version = 0
        """The number that `version` has returned since the last `forget`, or 0."""
        self._snapshot: Snapshot | None = None
        self._read_at = 0.0
        self._totals: dict[tuple[int, int, int], Total | None] = {}
        """Cached totals by name.  Successive writes need the same totals, and each lookup reads hundreds of items."""

    def rules(self) -> RuleIndex | None:
        """Return the quota rules that the ledger does not enforce, or None if the rules are not cached."""
        return self._rules

    def remember(self, rules: Sequence[Rule]) -> None:
        """Cache the rules until the quota lock is revoked."""
        self._rules = RuleIndex(self.ledger.adopt(rules))
        self.no_rules = not rules

    def forget(self) -> None:
        """Drop the cached rules and totals, because the quota lock was revoked or this node is changing the rules."""
        self._snapshot = None
        self._rules = None
        self._version = 0
        self.no_rules = False

    def version(self) -> int:
        """Return a nonzero 64-bit number that stays the same until `forget`.  The caller holds the quota lock.

        The number is random, so that a node that has rejoined does not repeat the numbers of its predecessor.
        """
        if not self._version:
            self._version = secrets.randbits(64) | 1
        return self._version

    def total(self, name: tuple[int, int, int]) -> Total | None:
        """Return a committed total, or None if it does not exist.  Raises TotalsNeeded if the snapshot is stale."""
        if self._snapshot is None or self._now() - self._read_at > TOTALS_AGE:
            raise TotalsNeeded
        if name not in self._totals:
            try:
                found = next(read_totals(self._snapshot, name), None)
            except StaleBlockError:
                self._snapshot = None
                raise TotalsNeeded from None
            self._totals[name] = found if found is not None and found.name == name else None
        return self._totals[name]

    def used(self, account: Account) -> Usage:
        """Return the usage of a quota account.  Raises RecountNeeded if it was counted too long ago."""
        if self._now() - account.counted_at > TOTALS_AGE:
            raise RecountNeeded(account)
        return account.used

    def install(self, snapshot: Snapshot | None) -> None:
        """Look up totals in `snapshot` from now on, until it becomes stale."""
        self._snapshot = snapshot
        self._read_at = self._now()
        self._totals.clear()
