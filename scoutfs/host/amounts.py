"""The one grammar for the numbers that people type: counts, sizes, rates, durations and more (scoutfs(8), VALUES).

Commands, mount options, control files and settings all use it.  Each parser accepts what any command prints, and raises
`BadValue` with an example for text that has no meaning or more than one.  Pure.

The libraries for this job guess where we must refuse: they take `1Garbage` for a size, and `6M` for minutes.
"""

import re
from collections.abc import Mapping

from scoutfs.errors import BadValue as BadValue  # for the archiver, which imports only this package and the API

U64_MAX = 2**64 - 1

SIZE_UNITS: Mapping[str, int] = frozendict({letter: 1024**power for power, letter in enumerate("KMGTPE", 1)})
"""Bytes of each unit.  `G`, `GB` and `GiB` are the same, as for the kernel module's tools."""

TIME_OF_DAY = r"([0-9]{1,2})(?::([0-9]{2})(?::([0-9]{2}))?| ?(?=[ap]m))(?: ?([ap]m))?"
"""Pattern of a time of day, in any case.  A bare number is none."""

_COUNT_UNITS: Mapping[str, int] = frozendict({letter: 1000**power for power, letter in enumerate("KMGT", 1)})

_MILLISECONDS: Mapping[str, int] = frozendict(
    {
        name: milliseconds
        for names, milliseconds in (
            ("ms msec millisecond milliseconds", 1),
            ("s sec secs second seconds", 1000),
            ("m min mins minute minutes", 60_000),
            ("h hr hrs hour hours", 3_600_000),
            ("d day days", 86_400_000),
            ("w week weeks", 604_800_000),
        )
        for name in names.split()
    }
)
_CALENDAR_UNITS = ("mo", "month", "months", "y", "yr", "year", "years")

_DIGITS = r"0[xX][0-9a-fA-F]+|[0-9]+(?:,[0-9]+)*(?:\.[0-9]*)?|\.[0-9]+"
_TERM = rf"\+?({_DIGITS})\s*([A-Za-z%]*)"
_THOUSANDS = r"[1-9][0-9]{0,2}(?:,[0-9]{3})+"
_NAMED_OFFSET = (
    r"(?<![/a-z])(?!jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{3,}([+-])([0-9]{1,2}?)(?::?([0-9]{2}))?\b"
)
_LENGTH_MAX = 100


def parse_number(text: str, least: int = 0, most: int = U64_MAX) -> int:
    """Parse a whole number without a unit, such as an inode number, a port or a number of blocks."""
    wrong = BadValue(f"'{text}' is not a whole number, such as {min(max(least, 12), most)}")
    sign, digits = (-1, text.strip()[1:]) if text.strip().startswith("-") else (1, text)
    digits, unit = _one_term(digits, wrong)
    if unit or "." in digits or "," in digits:
        raise wrong
    return _within(text, sign * _fraction(text, digits)[0], least, most)


def parse_count(text: str, least: int = 0, most: int = U64_MAX) -> int:
    """Parse a number of things, such as `300000`, `300,000` or `1.5M`.  K, M, G and T are powers of 1000."""
    wrong = BadValue(f"'{text}' is not a whole number, such as 300000, 500K or 20M")
    digits, unit = _one_term(text, wrong)
    if unit and unit.upper() not in _COUNT_UNITS:
        raise wrong
    count, rest = _scaled(text, digits, _COUNT_UNITS.get(unit.upper(), 1), wrong)
    if rest:
        raise wrong
    return _within(text, count, least, most)


def parse_size(text: str, bare: int = 1) -> int:
    """Parse a size such as `4096`, `10g`, `1GB` or `1.5 GiB`, and round it down to whole bytes.

    bare: the bytes that a number without a unit counts
    """
    wrong = BadValue(f"'{text}' is not a size, such as 4096, 64K or 1.5GiB")
    digits, unit = _one_term(text, wrong)
    letter = re.fullmatch(r"([KMGTPE])(?:I?B|I)?|B|BYTES?|", unit.upper())
    if letter is None:
        raise wrong
    size, rest = _scaled(text, digits, SIZE_UNITS.get(letter[1], 1) if unit else bare, wrong)
    if rest and not size:  # 0 often means "no limit"
        raise BadValue(f"'{text}' is less than one byte")
    if size > U64_MAX:
        raise BadValue(f"'{text}' is too large: a size must be less than 16 EiB")
    return size


def parse_rate(text: str) -> int:
    """Parse bytes per second: a size, with or without `/s`."""
    size = re.sub(r"\s*/\s*s(ec|econd)?$", "", text.strip(), flags=re.IGNORECASE)
    if re.search(r"(?:[KMGTkmgt]b|(?i:bits?|bps))$", size):
        raise BadValue(f"'{text}' could mean bits: write bytes per second, as in 12M or 12MiB/s for 100 Mbit/s")
    return parse_size(size)


def parse_time_of_day(text: str) -> int:
    """Parse a time such as `8:00`, `17:30:15` or `6pm` into seconds after midnight.  `24:00` is the same as `0:00`."""
    if found := re.fullmatch(TIME_OF_DAY, text.strip().lower()):
        hour, minute, second = (int(it or 0) for it in found.groups()[:3])
        is_hour = 1 <= hour <= 12 if found[4] else (hour, minute, second) <= (24, 0, 0)
        if is_hour and minute < 60 and second < 60:
            hour = hour % 12 + 12 * (found[4] == "pm") if found[4] else hour % 24
            return 3600 * hour + 60 * minute + second
    raise BadValue(f"'{text}' is not a time of day, such as 08:00, 17:30 or 6pm")


def refuse_named_offset(text: str) -> None:
    """Raise BadValue for a time zone like `UTC+2`, which is west of Greenwich in POSIX, and east elsewhere."""
    if found := re.search(_NAMED_OFFSET, text, re.IGNORECASE):
        sign, hours, minutes = found.groups("00")
        side = "east" if sign == "+" else "west"
        raise BadValue(
            f"'{text}' is ambiguous, because programs read {found[0]} in opposite ways: for a time zone {side} of"
            f" Greenwich, write only the offset, as in {sign}{hours:0>2}:{minutes}"
        )


def parse_percent(text: str, *, is_whole: bool = False) -> float:
    """Parse a percentage from 0 to 100, such as `80`, `80%` or, unless it `is_whole`, `0.5 %`."""
    wrong = BadValue(f"'{text}' is not a percentage, such as 80%")
    digits, unit = _one_term(text, wrong)
    if unit not in ("", "%"):
        raise wrong
    numerator, denominator = _fraction(text, digits)
    percent = numerator / denominator
    is_share = not unit and 0 < percent < 1
    if is_whole and not percent.is_integer():
        meant = round(percent * 100 if is_share else percent)
        raise BadValue(f"'{text}' is not a whole percentage, such as {min(max(meant, 1), 100)}%")
    if is_share:
        raise BadValue(f"'{text}' is ambiguous: write {percent * 100:g}% or {percent:g}%")
    return _within(text, percent, 0, 100, "%")


def parse_milliseconds(text: str, bare: str = "") -> int:
    """Parse a duration such as `500ms`, `2w`, `30 days` or `1h30m`, and round it down to whole milliseconds.

    bare: the unit of a number that has none; by default, only 0 needs no unit
    """
    wrong = BadValue(f"'{text}' is not a duration, such as 90s, 10min, 12h or 30d")
    terms = _terms(text, wrong)
    total = 0
    for digits, unit in terms:
        if unit == "M" or unit.lower() in _CALENDAR_UNITS:
            raise BadValue(f"'{text}' is ambiguous: write months and years in days, as in 180d, and minutes as in 6min")
        if not unit and len(terms) == 1:
            unit = bare or ("s" if digits == "0" else "")
        if unit.lower() not in _MILLISECONDS:
            raise wrong
        numerator, denominator = _fraction(text, digits)
        milliseconds, rest = divmod(numerator * _MILLISECONDS[unit.lower()], denominator)
        if (rest and not milliseconds) or ("." in digits and _MILLISECONDS[unit.lower()] == 1):
            raise BadValue(f"'{text}' is not in whole milliseconds: write it as in 1500ms or 1.5s")
        total += milliseconds
    return total


def parse_seconds(text: str, least: float = 0.001, most: float = 86400) -> float:
    """Parse a timeout or an interval: a duration, or a number of seconds."""
    return _within(text, parse_milliseconds(text, "s") / 1000, least, most, " seconds")


def _terms(text: str, wrong: BadValue) -> list[tuple[str, str]]:
    """Split a text into (digits, unit).  Raises `wrong` if anything else remains."""
    if len(text) > _LENGTH_MAX or not re.fullmatch(rf"(?>{_TERM}\s*)+", text.strip()):
        raise wrong
    return re.findall(_TERM, text)


def _one_term(text: str, wrong: BadValue) -> tuple[str, str]:
    term, *more = _terms(text, wrong)
    if more:
        raise wrong
    return term


def _fraction(text: str, digits: str) -> tuple[int, int]:
    """Return the exact value of the `digits` of a term as (numerator, denominator)."""
    if digits[:2] in ("0x", "0X"):
        return int(digits, 16), 1
    if "," in digits:
        raise BadValue(f"'{text}' is ambiguous: use no comma, and write a fraction with a dot, as in 1.5")
    whole, _, decimals = digits.partition(".")
    # The kernel module and its tools read 010 as 8.  A single digit has the same value in both bases.
    if whole.startswith("0") and int(whole) > 9:
        raise BadValue(f"'{text}' is ambiguous, because a leading 0 can mean octal: write {digits.lstrip('0')}")
    return int(whole + decimals), 10 ** len(decimals)


def _scaled(text: str, digits: str, unit: int, wrong: BadValue) -> tuple[int, bool]:
    """Multiply the `digits` of a count or size by its unit; return the whole part, and whether a fraction was left."""
    if unit == 1 and re.fullmatch(_THOUSANDS, digits):
        digits = digits.replace(",", "")
    if re.fullmatch(r"[1-9][0-9]{0,2}\.[0-9]{3}", digits):
        fraction = digits.rstrip("0").rstrip(".") if digits.endswith("0") else f"{digits}0"
        meant = digits.replace(".", "") + (f" or {fraction}" if unit > 1 else "")
        raise BadValue(f"'{text}' is ambiguous, because a dot can separate thousands: write the number as {meant}")
    if unit == 1 and "." in digits:
        raise wrong
    numerator, denominator = _fraction(text, digits)
    whole, rest = divmod(numerator * unit, denominator)
    return whole, bool(rest)


def _within[Number: (int, float)](text: str, value: Number, least: Number, most: Number, unit: str = "") -> Number:
    if not least <= value <= most:
        raise BadValue(f"'{text}' is not between {least} and {most}{unit}")
    return value
