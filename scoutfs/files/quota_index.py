"""Index of quota rules, which finds the rule that applies to an operation (spec 06 §9.3).  Pure."""

from collections.abc import Iterable

from scoutfs.files.quota_ledger import Attributes
from scoutfs.files.quota_rules import Rule, rank
from scoutfs.format.quota import QuotaOp, QuotaSource

_Selection = tuple[int | None, ...]
"""The project, user and group that a rule selects, in the order of `Attributes`.  None matches any ID."""


class RuleIndex:
    """Quota rules, grouped by the IDs that they select.  A lookup takes at most eight probes, for any number of rules.

    Rules with the same operation and selection match the same requests, so only the highest-ranked one is kept.
    """

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self._best: dict[tuple[QuotaOp, _Selection], Rule] = {}
        for rule in rules:
            selection = _selection(rule)
            if selection is None:
                continue
            rival = self._best.get((rule.op, selection))
            if rival is None or rank(rule) > rank(rival):
                self._best[rule.op, selection] = rule
        self._shapes = {tuple(id is not None for id in selection) for _, selection in self._best}
        """The combinations of attributes by which rules select, as one flag for each attribute."""

    def matching(self, op: QuotaOp, attributes: Attributes) -> Rule | None:
        """Return the matching rule with the highest rank, or None if no rule matches."""
        best = None
        proj, uid, gid = attributes
        for by_proj, by_uid, by_gid in self._shapes:
            selection = (proj if by_proj else None, uid if by_uid else None, gid if by_gid else None)
            rule = self._best.get((op, selection))
            if rule is not None and (best is None or rank(rule) > rank(best)):
                best = rule
        return best


def _selection(rule: Rule) -> _Selection | None:
    """Return the IDs that a rule selects.  Return None if it never matches: it requires two IDs of one kind."""
    ids: list[int | None] = [None, None, None]
    for value, source, select in rule.names:
        if select:
            place = source - QuotaSource.PROJ
            if ids[place] not in (None, value):
                return None
            ids[place] = value
    return tuple(ids)
