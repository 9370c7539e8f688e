"""Expected states of files, and the judgement of results.  Pure.

A state is the contents of a file, or None for a name that does not exist.
"""

import errno
from collections.abc import Mapping, Sequence
from itertools import pairwise

from tests.conformance.coherence.ways import MARK, PAGE, SCRATCH, Kind, Request
from tests.conformance.coherence.worker import Failure

State = bytes | None


def states_of_change(kind: Kind, request: Request, before: State) -> list[State]:
    """Return the states that a change gives to the name in the request; the last one stays."""
    old, data = before or b"", request.data
    match kind:
        case Kind.OVERWRITE | Kind.EXTEND | Kind.APPEND:
            return [old[: request.offset].ljust(request.offset, b"\0") + data + old[request.offset + len(data) :]]
        case Kind.GROW | Kind.SHRINK:
            return [old[: request.length].ljust(request.length, b"\0")]
        case Kind.ALLOCATE:
            return [old.ljust(request.offset + request.length, b"\0")]
        case Kind.ZERO | Kind.ZERO_AND_ALLOCATE:
            new = old[: request.offset].ljust(request.offset + request.length, b"\0")
            new += old[len(new) :]
            return [new[: len(old)] if kind is Kind.ZERO else new]
        case Kind.REWRITE:
            return [b"", data]
        case Kind.REPLACE:
            return [data]
        case Kind.RECREATE:
            return [None, b"", data]
        case Kind.RENAME | Kind.UNLINK:
            return [None]
    return [before]


def whole_pages(size: int) -> int:
    """Return a size in bytes, rounded up to a multiple of a page."""
    return size + -size % PAGE


def judge(kind: Kind, request: Request, result: object, states: Sequence[State]) -> str | None:
    """Return what is wrong with the result of a read, or None.

    states: those that the file had during the read, in their order

    As on the local filesystems of Linux, a read is not atomic: each byte may be from another state, and a write that
    extends a file may be visible in part.
    """
    contents = [state for state in states if state is not None]
    if isinstance(result, Failure):
        return None if result.errno == errno.ENOENT and None in states else result.text
    if not contents:
        return "the name exists, but was removed"
    if kind is Kind.SIZE:
        assert isinstance(result, int)
        return _outside("the size is", result, [len(one) for one in contents])
    assert isinstance(result, bytes)
    if kind is Kind.OUTPUT:
        marks = [mark for one in contents for mark in MARK.findall(one)]
        return None if result in marks else f"the program printed {result!r} instead of {marks}"
    if kind is Kind.PAGES:
        views = [one.ljust(whole_pages(len(one)), b"\0") for one in contents]
    else:
        views = contents
    views = [one[request.offset : request.offset + request.length] for one in views]
    if result in views:
        return None
    wrong_length = _outside("the number of bytes is", len(result), [len(one) for one in views])
    if wrong_length:
        return f"{wrong_length}; the last are {result[-8:].hex(' ') or 'none'}"
    # A truncation clears the end of a page that a concurrent read may be copying.
    cut = min((len(new) for old, new in pairwise(contents) if len(new) < len(old)), default=None)
    for index, byte in enumerate(result):
        offset = request.offset + index
        possible = {one[index] for one in views if index < len(one)}
        if byte not in possible and not (byte == 0 and cut is not None and offset >= cut):
            expected = " or ".join(sorted({one[index : index + 8].hex(" ") for one in views if index < len(one)}))
            return f"the bytes at {offset} are {result[index : index + 8].hex(' ')} instead of {expected}"
    return None


def judge_listing(result: object, states: Mapping[str, Sequence[State]]) -> str | None:
    """Return what is wrong with a listing, or None; `states` has those of each name during the listing."""
    if isinstance(result, Failure):
        return result.text
    assert isinstance(result, list)
    # POSIX leaves open whether a listing has the entries that are added or removed meanwhile.
    open_names = {name for name, found in states.items() if None in found and set(found) != {None}}
    expected = sorted({SCRATCH} | {name for name, found in states.items() if None not in found})
    listed = sorted(name for name in result if name not in open_names)
    if listed == expected:
        return None
    surplus = sorted({name for name in listed if listed.count(name) > expected.count(name)})
    return f"the listing lacks {sorted(set(expected) - set(listed))} and has {surplus} too many"


def _outside(what: str, found: int, possible: list[int]) -> str | None:
    low, high = min(possible), max(possible)
    return None if low <= found <= high else f"{what} {found} instead of {low}{f' to {high}' if high > low else ''}"
