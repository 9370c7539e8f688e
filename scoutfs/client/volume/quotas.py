"""Quota cache of a mount: rules, valid under the quota lock, and totals that are a few seconds old (spec 06 §9)."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.files.quota_ledger import Account, Ledger, Usage
from scoutfs.files.quota_rules import Rule
from scoutfs.files.xattr.indexes import Total, read_totals
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.metadata.snapshot import Snapshot

TOTALS_AGE = 5.0
"""Seconds after which cached totals are stale."""


class TotalsNeeded(ScoutfsError):
    """A total is not cached: `install` a new snapshot and retry (EAGAIN)."""

    def __init__(self) -> None:
        super().__init__("the cached totals are stale", errno.EAGAIN)


class RecountNeeded(TotalsNeeded):
    """The usage of `account` is stale: recount it and retry (EAGAIN)."""

    def __init__(self, account: Account) -> None:
        super().__init__()
        self.account = account


class MountQuotas:
    """Quota cache; implements `scoutfs.files.store.Quotas`.

    now: returns seconds of a monotonic clock
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.no_rules = False
        self.ledger = Ledger()
        self._rules: tuple[Rule, ...] | None = None
        self._snapshot: Snapshot | None = None
        self._read_at = 0.0
        self._totals: dict[tuple[int, int, int], Total | None] = {}
        """Totals by name: each write needs the same ones, and a lookup in the snapshot reads hundreds of items."""

    def rules(self) -> Sequence[Rule] | None:
        """Return the rules that are not in the ledger, None if they are not cached."""
        return self._rules

    def remember(self, rules: Sequence[Rule]) -> None:
        """Cache the rules until the quota lock is revoked."""
        self._rules = tuple(self.ledger.adopt(rules))
        self.no_rules = not rules

    def forget(self) -> None:
        """Drop the cached rules: the quota lock is revoked, or this mount changes the rules."""
        self._rules, self.no_rules = None, False

    def total(self, name: tuple[int, int, int]) -> Total | None:
        """Return a committed total, None if there is none.  Raises TotalsNeeded, and the errors of reading items."""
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
        """Return the usage of an account.  Raises RecountNeeded."""
        if self._now() - account.counted_at > TOTALS_AGE:
            raise RecountNeeded(account)
        return account.used

    def install(self, snapshot: Snapshot | None) -> None:
        """Use `snapshot` for lookups of totals until it is stale."""
        self._snapshot, self._read_at = snapshot, self._now()
        self._totals.clear()
