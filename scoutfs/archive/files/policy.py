"""The archive's policy: its settings, which are stored on the volume (spec 08 §1).  Pure."""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.archive.files.bandwidth import UNLIMITED, parse_schedule
from scoutfs.host.amounts import SIZE_UNITS, BadValue, parse_milliseconds, parse_percent, parse_size

XATTR = b"scoutfs.hide.archive.policy"
DAY = 86400
END_HOLD = "scoutfs archive collect --end-hold DIR"
_AND = "; and because "
_REASONS_MAX = 8


class _Amount(NamedTuple):
    """A kind of numeric setting: its parser, which raises BadValue, and the units in which it is printed."""

    parse: Callable[[str], int]
    units: Mapping[str, int]

    def text(self, amount: int) -> str:
        """Format an amount in the largest unit that divides it exactly."""
        exact = [name for name, size in self.units.items() if size == 1 or (amount and amount % size == 0)]
        unit = max(exact, key=self.units.__getitem__)
        return f"{amount // self.units[unit]}{unit}"


# Every release stores whole numbers, and the previous one refuses a policy with any others.
def _whole_seconds(text: str) -> int:
    seconds, rest = divmod(parse_milliseconds(text), 1000)
    if rest:
        raise BadValue(f"'{text}' is not in whole seconds, such as {seconds + 1}s")
    return seconds


def _long_duration(text: str) -> int:
    if re.fullmatch(r"[0-9.]+ *[mM]", text):
        raise BadValue(f"'{text}' could mean minutes or months: use days or hours, such as 180d or 12h")
    return _whole_seconds(text)


def _whole_percent(text: str) -> int:
    return int(parse_percent(text, is_whole=True))


_PERCENT = _Amount(_whole_percent, {"%": 1})
_SETTINGS: Mapping[str, _Amount | None] = frozendict(
    {
        "target": None,
        "endpoint-url": None,
        "copy-after": _Amount(_whole_seconds, {"s": 1, "m": 60, "h": 3600, "d": DAY}),
        "release-above": _PERCENT,
        "release-to": _PERCENT,
        "release-min-size": _Amount(parse_size, {"": 1, **SIZE_UNITS}),
        "keep-deleted": _Amount(_long_duration, {"s": 1, "h": 3600, "d": DAY}),
        "scrub": _PERCENT,
        "bandwidth": None,
    }
)


class Policy(NamedTuple):
    """Settings of an archive.  Durations are in seconds, sizes in bytes, and thresholds in percent of the data device.

    archive: random name of the archive, also stored in the target's marker object
    scrub: percentage of the stored data that each audit reads
    bandwidth: text of a `Schedule`
    fsid: volume that the policy belongs to; empty in policies of version 0.2.0
    hold: reason why nothing may be deleted from the archive; empty if there is no hold
    is_encrypted: stored only if it is true, so that version 0.4.0 refuses just those archives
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
    is_encrypted: bool = False
    bandwidth: str = UNLIMITED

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
        fields = self._asdict()
        if not self.is_encrypted:
            del fields["is_encrypted"]
        if self.bandwidth == UNLIMITED:
            del fields["bandwidth"]  # version 0.4.0 refuses it
        return json.dumps(fields).encode()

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
        values = {name: getattr(self, name.replace("-", "_")) for name in _SETTINGS}
        return {name: kind.text(values[name]) if kind else values[name] for name, kind in _SETTINGS.items()}

    def changed(self, settings: Iterable[str]) -> Policy:
        """Return the policy with settings such as `copy-after=10m` applied.  Raises ScoutfsError."""
        fields = self._asdict()
        for setting in settings:
            name, equals, text = (part.strip() for part in setting.partition("="))
            if name not in _SETTINGS or not equals:
                raise ScoutfsError(f"'{setting}' is not NAME=VALUE with one of the names {', '.join(_SETTINGS)}")
            kind = _SETTINGS[name]
            try:
                if name == "bandwidth":
                    text = parse_schedule(text).text()
                value = kind.parse(text) if kind else text
            except BadValue as error:
                raise ScoutfsError(f"{name}: {error}") from error
            if isinstance(value, int) and value >= 1 << 63:
                raise ScoutfsError(f"{name}: '{text}' is too large")
            fields[name.replace("-", "_")] = value
        found = Policy(**fields)
        if found.release_to > found.release_above:
            raise ScoutfsError(f"release-to={found.release_to}% must not exceed release-above={found.release_above}%")
        return found
