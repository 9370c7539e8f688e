"""Findings of a check."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from scoutfs.fsck.kinds import Kind, Severity

KEPT_MAX = 10_000
"""Maximum number of findings to keep per kind, which bounds memory use on a badly damaged volume."""


@dataclass(frozen=True)
class Finding:
    """A single problem or note that the check found.

    where: name of the structure or the inode
    details: values for the message template of `kind`
    """

    kind: Kind
    where: str
    details: Mapping[str, Any]

    @property
    def text(self) -> str:
        """The finding as a line of text: its location, followed by the message."""
        return f"{self.where}: {self.kind.template.format(**self.details)}"


class Report:
    """The findings of a check. All are counted, but only the first `keep` of each kind are stored.

    muted: True to ignore new findings, because a repeated walk finds the same problems again
    """

    def __init__(self, keep: int = KEPT_MAX) -> None:
        self._keep = keep
        self.muted = False
        self.counts: Counter[Kind] = Counter()
        self._kept: dict[Kind, list[Finding]] = {}

    def add(self, kind: Kind, where: str, **details: Any) -> None:
        """Record a finding."""
        if self.muted:
            return
        self.counts[kind] += 1
        kept = self._kept.setdefault(kind, [])
        if len(kept) < self._keep:
            kept.append(Finding(kind, where, details))

    def count(self, kind: Kind, more: int) -> None:
        """Add `more` to the count for a kind of finding, without recording any details."""
        if more > 0 and not self.muted:
            self.counts[kind] += more

    @property
    def errors(self) -> int:
        """Number of findings that are errors rather than notes."""
        return sum(count for kind, count in self.counts.items() if kind.severity is Severity.ERROR)

    def findings(self) -> list[Finding]:
        """Return the stored findings: errors first and then notes, each in the order of `Kind`."""
        kinds = sorted(self._kept, key=lambda kind: (kind.severity is not Severity.ERROR, _ORDER[kind]))
        return [finding for kind in kinds for finding in self._kept[kind]]


_ORDER = {kind: index for index, kind in enumerate(Kind)}
