"""The archive's policy: its settings, which are stored on the volume (spec 08 §1).  Pure."""

import json
import re
from collections.abc import Iterable
from types import MappingProxyType
from typing import NamedTuple

from scoutfs.api import ScoutfsError

XATTR = b"scoutfs.hide.archive.policy"
DAY = 86400
END_HOLD = "scoutfs archive collect --end-hold DIR"
_AND = "; and because "
_REASONS_MAX = 8

DURATION = MappingProxyType({"s": 1, "m": 60, "h": 3600, "d": DAY})
_LONG_DURATION = MappingProxyType({"s": 1, "h": 3600, "d": DAY})
"""Units for long durations.  `m` is left out, because it could be mistaken for months."""
SIZE = MappingProxyType({"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40, "P": 1 << 50})
_PERCENT = MappingProxyType({"%": 1})
_UNITS = MappingProxyType(
    {
        "target": None,
        "endpoint-url": None,
        "copy-after": DURATION,
        "release-above": _PERCENT,
        "release-to": _PERCENT,
        "release-min-size": SIZE,
        "keep-deleted": _LONG_DURATION,
        "scrub": _PERCENT,
    }
)


class Policy(NamedTuple):
    """Settings of an archive.  Durations are in seconds, sizes in bytes, and thresholds in percent of the data device.

    archive: random name of the archive, also stored in the target's marker object
    scrub: percentage of the stored data that each audit reads
    fsid: volume that the policy belongs to; empty in policies of version 0.2.0
    hold: reason why nothing may be deleted from the archive; empty if there is no hold
    """

    archive: str
    target: str
    endpoint_url: str = ""
    copy_after: int = 600
    release_above: int = 80
    release_to: int = 70
    release_min_size: int = 64 << 10
    keep_deleted: int = 30 * DAY
    scrub: int = 2
    fsid: str = ""
    hold: str = ""

    @classmethod
    def parse(cls, data: bytes | str) -> Policy:
        """Decode a policy.  Raises ScoutfsError."""
        try:
            fields = dict(json.loads(data))
            fields.pop("generation", None)  # written by version 0.2.0
            found = cls(**fields)
            if list(map(type, found)) == list(map(type, cls("", ""))):
                return found
        except ValueError, TypeError:
            pass
        raise ScoutfsError("the archive settings are damaged, or were written by a newer version of scoutfs")

    def build(self) -> bytes:
        """Encode the policy."""
        return json.dumps(self._asdict()).encode()

    @property
    def location(self) -> tuple[str, str, str]:
        """The fields that identify the archive and where it is stored."""
        return self.archive, self.target, self.endpoint_url

    def belongs_to(self, fsid: str) -> bool:
        """Return True if the policy belongs to the volume `fsid`, and was not copied from another volume."""
        return self.fsid in ("", fsid)

    def held(self, reason: str) -> Policy:
        """Return a copy of the policy that is on hold for `reason`, in addition to any earlier reasons.

        An empty `reason` adds nothing.  Only the most recent reasons are kept.
        """
        reasons = dict.fromkeys(filter(None, [*self.hold.split(_AND), *reason.split(_AND)]))
        return self._replace(hold=_AND.join(list(reasons)[-_REASONS_MAX:]))

    def tightened_to(self, other: Policy) -> Policy:
        """Return this policy, tightened so that it deletes nothing that `other` would keep."""
        return self._replace(keep_deleted=max(self.keep_deleted, other.keep_deleted)).held(other.hold)

    def settings(self) -> dict[str, str]:
        """Return the settings as {name: text}, in the syntax that `changed` accepts."""
        values = {name: getattr(self, name.replace("-", "_")) for name in _UNITS}
        return {name: _text(values[name], units) if units else values[name] for name, units in _UNITS.items()}

    def changed(self, settings: Iterable[str]) -> Policy:
        """Return the policy with settings such as `copy-after=10m` applied.  Raises ScoutfsError."""
        fields = self._asdict()
        for setting in settings:
            name, equals, text = setting.partition("=")
            if name not in _UNITS or not equals:
                raise ScoutfsError(f"'{setting}' is not NAME=VALUE with one of the names {', '.join(_UNITS)}")
            if name == "keep-deleted" and re.fullmatch(r"[0-9.]+[mM]", text):
                raise ScoutfsError(f"'{setting}' could mean minutes or months: use days or hours, such as 180d or 12h")
            units = _UNITS[name]
            fields[name.replace("-", "_")] = parse_amount(text, units) if units else text
        found = Policy(**fields)
        if not found.release_to <= found.release_above <= 100:
            text = f"release-to={found.release_to}% must not exceed release-above={found.release_above}%"
            raise ScoutfsError(f"{text}, and that must not exceed 100%")
        if found.scrub > 100:
            raise ScoutfsError(f"scrub={found.scrub}% must not exceed 100%")
        return found


def parse_amount(text: str, units: MappingProxyType[str, int]) -> int:
    """Parse a number followed by one of `units`, such as "10m".  A plain "0" needs no unit.  Raises ScoutfsError."""
    found = re.fullmatch(r"([0-9]{1,19}(?:\.[0-9]+)?)(.?)", text)
    if found is None or (found[2] not in units and text != "0"):
        raise ScoutfsError(f"'{text}' is not a number followed by {' or '.join(filter(None, units))}")
    amount = int(float(found[1]) * units.get(found[2], 0))
    if amount >= 1 << 63:
        raise ScoutfsError(f"'{text}' is too large")
    return amount


def _text(amount: int, units: MappingProxyType[str, int]) -> str:
    """Format an amount in the largest unit that divides it exactly."""
    exact = [name for name, size in units.items() if size == 1 or (amount and amount % size == 0)]
    unit = max(exact, key=units.__getitem__)
    return f"{amount // units[unit]}{unit}"
