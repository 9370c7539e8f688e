"""The one style in which output and messages show a size or a number of things."""

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
_STEP = 1024


def size_text(size: int) -> str:
    """Format a byte count in IEC units with at most two decimals, as in `512 B`, `1.5 GiB` or `9.54 MiB`."""
    value = float(size)
    unit = 0
    while round(value, 2) >= _STEP and unit < len(_UNITS) - 1:
        value /= _STEP
        unit += 1
    return f"{round(value, 2):g} {_UNITS[unit]}"


def count_text(count: int, noun: str) -> str:
    """Format a count with a noun that has a regular plural, as in `1 file` or `2 files`."""
    return f"{count} {noun}{'s' * (count != 1)}"
