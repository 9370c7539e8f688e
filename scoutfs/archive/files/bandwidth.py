"""The setting `bandwidth`: a rate that can differ by time of day (scoutfs-archive(8), SETTINGS).  Pure."""

import re
from functools import lru_cache
from itertools import combinations
from typing import NamedTuple
lazy from datetime import datetime, tzinfo

lazy from dateutil import tz  # type: ignore[import-untyped]

from scoutfs.host.amounts import SIZE_UNITS, BadValue, parse_rate, parse_time_of_day, refuse_named_offset

UNLIMITED = "unlimited"
RATE_MIN = 1024
"""Bytes per second below which a unit has surely been forgotten."""

_DAY = 86400
_EXAMPLE = "'20M, 08:00-18:00 2M, Europe/Berlin'"
_WINDOW = re.compile(r"([0-9:]+(?: ?[ap]m)?) ?[-\N{EN DASH}] ?([0-9:]+(?: ?[ap]m)?)[ =]+(.+)", re.IGNORECASE)
_ZONE = re.compile(r"(?i:UTC)|[+-](?:0[0-9]|1[0-4]):[0-5][0-9]|[A-Z][A-Za-z]+(?:/[A-Za-z][\w+-]*)+", re.ASCII)


class DailyRange(NamedTuple):
    """Rate from `start` up to `end`, in seconds after midnight.  With an earlier `end`, it lasts into the next day."""

    start: int
    end: int
    rate: int | None

    def covers(self, second: int) -> bool:
        """Return True if a time of day is within the window."""
        return (second - self.start) % _DAY < (self.end - self.start) % _DAY


class Schedule(NamedTuple):
    """Limit in bytes per second, or None for no limit, and the times of day in `zone` that have another one."""

    rate: int | None = None
    windows: tuple[DailyRange, ...] = ()
    zone: str = ""

    def at(self, now: float) -> int | None:
        """Return the limit at a time in seconds since 1970.  Raises BadValue if this host does not know the zone."""
        if not self.windows:
            return self.rate
        local = datetime.fromtimestamp(now, _zone(self.zone))
        second = 3600 * local.hour + 60 * local.minute + local.second
        return next((it.rate for it in self.windows if it.covers(second)), self.rate)

    def text(self) -> str:
        """Return the schedule in the form that `parse_schedule` accepts."""
        windows = [f"{_time_text(it.start)}-{_time_text(it.end)} {_rate_text(it.rate)}" for it in self.windows]
        return ", ".join([_rate_text(self.rate), *windows, *([self.zone] if windows else [])])


@lru_cache(maxsize=8)
def parse_schedule(text: str) -> Schedule:
    """Parse a rate, or a list of a rate, windows and a time zone in any order.  Raises BadValue."""
    refuse_named_offset(text)
    rates, windows, zones = list[int | None](), list[DailyRange](), list[str]()
    # A comma between digits belongs to a number, unless a time of day follows it.
    for part in re.split(r";|(?<![0-9]),|,(?![0-9]++(?!:))", " ".join(text.split())):
        item, _, last = part.strip().rpartition(" ")
        if _ZONE.fullmatch(last) and not re.fullmatch(r"[A-Za-z]+/s(ec|econd)?", last):
            zones.append("UTC" if last.upper() == "UTC" else last)
        else:
            item = part.strip()
        if found := _WINDOW.fullmatch(item):
            windows.append(DailyRange(parse_time_of_day(found[1]), parse_time_of_day(found[2]), _rate(found[3])))
        elif ":" in item:
            raise BadValue(f"'{item}' is neither a range of times with a rate nor a time zone, as in {_EXAMPLE}")
        elif item:
            rates.append(_rate(item))
    if len(rates) > 1 or len(zones) > 1 or not (rates or windows):
        raise BadValue(f"'{text}' is not a rate, such as 20M or {UNLIMITED}, or a schedule, such as {_EXAMPLE}")
    if any(it.start == it.end for it in windows):
        raise BadValue(f"'{text}' has a range that ends where it begins: for the whole day, write only the rate")
    if any(one.covers(other.start) or other.covers(one.start) for one, other in combinations(windows, 2)):
        raise BadValue(f"'{text}' has ranges that overlap")
    if windows and not zones:
        raise BadValue(
            f"'{text}' is ambiguous, because hosts can differ in their time zones: add one, as in {_EXAMPLE}"
        )
    if zones:
        _zone(zones[0])
    return Schedule(rates[0] if rates else None, tuple(sorted(windows)), "".join(zones))


def _rate(text: str) -> int | None:
    if text.lower() in (UNLIMITED, "off", "none"):
        return None
    rate = parse_rate(text)
    if not rate:
        raise BadValue(f"'{text}' is ambiguous: write {UNLIMITED}, or stop the copies with scoutfs archive pause DIR")
    if rate < RATE_MIN:
        raise BadValue(f"'{text}' is less than 1K a second: add a unit, as in 20M")
    return rate


def _zone(name: str) -> tzinfo:
    offset = 60 * (60 * int(name[1:3]) + int(name[4:])) if name[0] in "+-" else None
    found: tzinfo | None = tz.gettz(name) if offset is None else tz.tzoffset(name, -offset if "-" in name else offset)
    if found is None:
        raise BadValue(f"'{name}' is not a time zone that this host knows, such as Europe/Berlin, UTC or +02:00")
    return found


def _rate_text(rate: int | None) -> str:
    if rate is None:
        return UNLIMITED
    return [str(rate), *(f"{rate // size}{unit}" for unit, size in SIZE_UNITS.items() if not rate % size)][-1]


def _time_text(second: int) -> str:
    return f"{second // 3600:02}:{second // 60 % 60:02}" + (f":{second % 60:02}" if second % 60 else "")
