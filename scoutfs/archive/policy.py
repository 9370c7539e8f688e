"""Policy of an archive, which is stored in its volume (spec 08 §1).  Pure."""

from __future__ import annotations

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
"""Units of a time for which `m` could be meant as months."""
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
    """Settings of an archive, in seconds, percent of the data device, and bytes.

    archive: random name, which the marker of the target has too
    scrub: percent of the stored data that each audit reads
    fsid: volume to which the policy belongs; empty in a policy of version 0.2.0
    hold: reason why nothing may be deleted from the archive; empty for none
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
        except (ValueError, TypeError):
            pass
        raise ScoutfsError("the archive settings are damaged, or were written by a newer version of scoutfs")

    def build(self) -> bytes:
        """Encode the policy."""
        return json.dumps(self._asdict()).encode()

    def belongs_to(self, fsid: str) -> bool:
        """Return False if the policy was copied from another volume than `fsid`."""
        return self.fsid in ("", fsid)

    def held(self, reason: str) -> Policy:
        """Return the policy with a further reason for a hold, if that is not empty; only the last few are kept."""
        reasons = dict.fromkeys(filter(None, [*self.hold.split(_AND), *reason.split(_AND)]))
        return self._replace(hold=_AND.join(list(reasons)[-_REASONS_MAX:]))

    def as_careful_as(self, other: Policy) -> Policy:
        """Return the policy so changed that it deletes nothing that `other` would keep."""
        return self._replace(keep_deleted=max(self.keep_deleted, other.keep_deleted)).held(other.hold)

    def settings(self) -> dict[str, str]:
        """Return the settings as `changed` takes them."""
        values = {name: getattr(self, name.replace("-", "_")) for name in _UNITS}
        return {name: _text(values[name], units) if units else values[name] for name, units in _UNITS.items()}

    def changed(self, settings: Iterable[str]) -> Policy:
        """Return the policy with settings such as `copy-after=10m`.  Raises ScoutfsError."""
        fields = self._asdict()
        for setting in settings:
            name, equals, text = setting.partition("=")
            if name not in _UNITS or not equals:
                raise ScoutfsError(f"'{setting}' is not NAME=VALUE with one of the names {', '.join(_UNITS)}")
            if name == "keep-deleted" and re.fullmatch(r"[0-9.]+[mM]", text):
                raise ScoutfsError(f"'{setting}' could mean minutes or months: use days or hours, such as 180d or 12h")
            fields[name.replace("-", "_")] = parse_amount(text, units) if (units := _UNITS[name]) else text
        found = Policy(**fields)
        if not found.release_to <= found.release_above <= 100:
            text = f"release-to={found.release_to}% must not exceed release-above={found.release_above}%"
            raise ScoutfsError(f"{text}, and that must not exceed 100%")
        if found.scrub > 100:
            raise ScoutfsError(f"scrub={found.scrub}% must not exceed 100%")
        return found


def parse_amount(text: str, units: MappingProxyType[str, int]) -> int:
    """Return a number with one of `units`, which 0 does not need.  Raises ScoutfsError."""
    found = re.fullmatch(r"([0-9]{1,19}(?:\.[0-9]+)?)(.?)", text)
    if found is None or (found[2] not in units and text != "0"):
        raise ScoutfsError(f"'{text}' is not a number followed by {' or '.join(filter(None, units))}")
    if (amount := int(float(found[1]) * units.get(found[2], 0))) >= 1 << 63:
        raise ScoutfsError(f"'{text}' is too large")
    return amount


def _text(amount: int, units: MappingProxyType[str, int]) -> str:
    unit = max(
        (name for name, size in units.items() if size == 1 or (amount and not amount % size)), key=units.__getitem__
    )
    return f"{amount // units[unit]}{unit}"
