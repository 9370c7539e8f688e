"""The one grammar for the points in time that people type (scoutfs(8), VALUES).  Pure, except for the local time zone.

Times are nanoseconds since 1970.  dateutil reads the dates; this module refuses those that it would have to guess.
"""

import re
import time
lazy from datetime import UTC, datetime, timedelta, timezone, tzinfo

lazy from dateutil import parser as dates  # type: ignore[import-untyped]

from scoutfs.errors import BadValue
from scoutfs.host.amounts import TIME_OF_DAY, parse_milliseconds, parse_number, refuse_named_offset

_NANOSECONDS = 1_000_000_000
_DECIMALS = 9
_DAYS_BACK = frozendict(now=0, today=0, yesterday=1)


def parse_time(text: str, now_ns: int) -> int:
    """Parse a time such as `2026-05-01 12:00`, `May 1 12:00`, `yesterday`, `2 hours ago` or `@1777636800`.

    A time without a zone is local.  Raises BadValue.
    """
    typed = " ".join(text.split())
    if found := re.fullmatch(r"@(-?)([0-9]{1,12})(?:\.([0-9]{1,9}))?", typed):
        return int(found[1] + found[2] + (found[3] or "").ljust(_DECIMALS, "0"))
    # Shorter numbers can be dates: 20260501 or 1.5
    if re.fullmatch(r"[0-9]{9,10}(\.[0-9]+)?|[0-9]+\.[0-9]{9}", typed):
        return parse_timestamp(typed)
    if typed.lower().endswith(" ago"):
        return now_ns - parse_milliseconds(typed[: -len(" ago")]) * 1_000_000
    try:
        return _calendar_time(typed, now_ns)
    except (ValueError, OverflowError) as error:
        raise BadValue(f"'{text}' is not a time, such as '2026-05-01 12:00', yesterday or '2 hours ago'") from error


def parse_timestamp(text: str) -> int:
    """Parse `SECONDS.NANOSECONDS`, as the kernel module's tool prints it.  Raises BadValue.

    That tool reads both parts as integers.  If the second part has nine digits, as stat prints it, that is the same as
    a decimal fraction.  With fewer digits, a leading zero could mean a fraction, a decimal integer or an octal one.
    """
    seconds, _, nanoseconds = text.partition(".")
    if 1 < len(nanoseconds) < _DECIMALS and nanoseconds.startswith("0"):
        raise BadValue(f"'{text}' is ambiguous: write all nine decimals, or no leading zeros")
    if not re.fullmatch("[0-9]{0,9}", nanoseconds):
        raise BadValue(f"'{text}' is not a time in the form SECONDS.NANOSECONDS")
    return parse_number(seconds) * _NANOSECONDS + int(nanoseconds or "0")


def _calendar_time(text: str, now_ns: int) -> int:
    """Parse a time that has a date, a time of day or both.  Raises BadValue, ValueError or OverflowError."""
    now = datetime.fromtimestamp(now_ns // _NANOSECONDS)
    word, _, clock = text.partition(" ")
    if word.lower() in _DAYS_BACK and not clock:
        return now_ns - _DAYS_BACK[word.lower()] * 86400 * _NANOSECONDS
    if word.lower() in _DAYS_BACK:
        text = f"{now.date() - timedelta(days=_DAYS_BACK[word.lower()])} {clock}"
    elif re.fullmatch(TIME_OF_DAY, text, re.IGNORECASE):
        text = f"{now.date()} {text}"
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = _written_date(text, now)
    if moment.tzinfo is None and moment.timestamp() != moment.replace(fold=1).timestamp():
        example = moment.astimezone().isoformat(" ")
        raise BadValue(f"'{text}' is ambiguous, because the clocks changed then: add the offset, as in '{example}'")
    # A datetime holds only microseconds.
    decimals = re.search(r":[0-9]{2}[.,]([0-9]{1,9})", text)
    fraction = int(decimals[1].ljust(_DECIMALS, "0")) if decimals else 0
    return int(moment.replace(microsecond=0).timestamp()) * _NANOSECONDS + fraction


def _written_date(text: str, now: datetime) -> datetime:
    """Parse a date that is not in ISO 8601.  Without a year, it is the latest one that is not in the future."""
    ambiguous = BadValue(f"'{text}' is ambiguous: write the year, month and day, as in 2026-05-01")
    refuse_named_offset(text)

    def zone(name: str | None, offset: int | None) -> tzinfo | None:
        if offset is not None:
            return timezone(timedelta(seconds=offset))
        if name in ("UTC", "GMT", "Z"):
            return UTC
        if name in time.tzname:
            return timezone(timedelta(seconds=-(time.timezone if name == time.tzname[0] else time.altzone)))
        if name:
            raise BadValue(f"'{text}' has a time zone that is not this host's: write an offset, such as +03:00")
        return None

    def read(default: datetime, *, dayfirst: bool = False) -> datetime:
        moment: datetime = dates.parse(text, default=default, dayfirst=dayfirst, tzinfos=zone)
        return moment

    # Whatever the text leaves out differs between these two.  Both years have a 29 February.
    moment, other = read(datetime(2000, 1, 1)), read(datetime(2004, 3, 31))
    has_year = moment.year == other.year
    if (moment.month, moment.day) != (other.month, other.day) or (has_year and f"{moment.year}" not in text):
        raise ambiguous
    # The month follows a leading year, and comes first in `ls --time-style=iso`.
    has_iso_order = re.match(r"[0-9]{4}|[0-9]{2}-[0-9]{2} [0-9]{2}:", text)
    if not has_iso_order and moment != read(datetime(2000, 1, 1), dayfirst=True):
        raise ambiguous
    if has_year:
        return moment
    is_past = moment.timetuple()[1:6] <= now.timetuple()[1:6]
    return moment.replace(year=now.year if is_past else now.year - 1)
