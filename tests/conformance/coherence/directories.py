"""Expected attributes of directories.  Pure."""

from collections.abc import Sequence

from tests.conformance.coherence.ways import FIELDS, Request
from tests.conformance.coherence.worker import Failure

Attributes = dict[str, range]
"""Possible values of each of `FIELDS`: the time of a change is known only roughly until it has been read."""

_TICK = 20_000_000
"""Nanoseconds by which the clock of a filesystem may lag."""
_NEVER = 1 << 63


def exactly(values: dict[str, int]) -> Attributes:
    """Return the attributes that allow only these values."""
    return {name: range(value, value + 1) for name, value in values.items()}


def after_change(before: Attributes, request: Request, now: int) -> Attributes:
    """Return the attributes after a change that starts at `now`, in nanoseconds."""
    later, value = range(now - _TICK, _NEVER), request.length
    changed = before | {"st_ctime_ns": later}
    match request.way:
        case "directory-utime":
            return changed | exactly({"st_mtime_ns": value})
        case "directory-chmod":
            return changed | exactly({"st_mode": before["st_mode"].start & ~0o7777 | value})
        case "directory-chown":
            return changed | exactly({"st_uid": value, "st_gid": request.offset})
        # some filesystems do not count subdirectories
        case "directory-mkdir" | "directory-rmdir" if (links := before["st_nlink"].start) > 1:
            changed |= exactly({"st_nlink": links + (1 if request.way == "directory-mkdir" else -1)})
        case "refused-umount":
            return before
    return changed | {"st_mtime_ns": later}


def judge_attributes(result: object, states: Sequence[Attributes]) -> str | None:
    """Return what is wrong with the result of a stat, or None; each field may be from another of the states."""
    if isinstance(result, Failure):
        return result.text
    assert isinstance(result, dict)
    for name in FIELDS:
        if not any(result[name] in state[name] for state in states):
            possible = {f"{one[name].start}{' or later' * (one[name].stop == _NEVER)}" for one in states}
            return f"{name} is {result[name]} instead of {' or '.join(sorted(possible))}"
    return None
