# cython: annotation_typing=False
"""Merges of sorted items in columns, for thousands of items at once (spec 04 §4, §12.5).

Cython compiles this module with the types in `item_columns.pxd`: programs wait while a commit inserts its items, and
merges of log trees take processor time from requests.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

from scoutfs.format.btree import ITEM_SIZE, ItemFlag
from scoutfs.format.keys import Zone

Columns = tuple[list[bytes], list[int], list[int], list[bytes]]
"""Keys, seqs, flags and values of items; index i of each list belongs to the same item."""

_DELETION = int(ItemFlag.DELETION)
_DELTAS = int(Zone.XATTR_TOTL)
_NO_DIFFERENCE = bytes(16)
"""Value of a delta of zero."""
_SHORT = 16
"""Maximum number of items in a run that are copied one by one."""


def merge_columns(
    old: Columns, new: Columns, total: int, applies: bool, add: Callable[[bytes, bytes, bytes], bytes]
) -> tuple[Columns, int, list[bytes]]:
    """Add new items to the old ones of a leaf, or replace those with the same key.

    Return the items, their size in bytes, and the keys of the items that replace deletions.

    total: size of the old items in bytes
    applies: deletions delete items, and deltas whose sum is zero are left out; otherwise both are stored
    add: returns the sum of two deltas, given their key and both values
    """
    old_keys, old_seqs, old_flags, old_values = old
    new_keys, new_seqs, new_flags, new_values = new
    keys, seqs, flags, values = list[bytes](), list[int](), list[int](), list[bytes]()
    revived: list[bytes] = []
    item_size, deletion, deltas, short = ITEM_SIZE, _DELETION, _DELTAS, _SHORT
    at, count = 0, len(old_keys)
    for index in range(len(new_keys)):
        key, flag, value = new_keys[index], new_flags[index], new_values[index]
        end = at
        while end < count and end - at <= short and old_keys[end] < key:
            end += 1
        if end - at > short:
            end = bisect_left(old_keys, key, end)
            keys += old_keys[at:end]
            seqs += old_seqs[at:end]
            flags += old_flags[at:end]
            values += old_values[at:end]
        else:
            for copied in range(at, end):
                keys.append(old_keys[copied])
                seqs.append(old_seqs[copied])
                flags.append(old_flags[copied])
                values.append(old_values[copied])
        at = end
        if at < count and old_keys[at] == key:
            before, old_flag = old_values[at], old_flags[at]
            at += 1
            total -= item_size + (len(before) + 7) // 8 * 8
            if key[0] == deltas and not (flag | old_flag) & deletion:
                value = add(key, before, value)
                if applies and value == _NO_DIFFERENCE:
                    continue
            elif old_flag & deletion and not flag & deletion:
                revived.append(key)
        if applies and flag & deletion:
            continue
        total += item_size + (len(value) + 7) // 8 * 8
        keys.append(key)
        seqs.append(new_seqs[index])
        flags.append(flag)
        values.append(value)
    keys += old_keys[at:]
    seqs += old_seqs[at:]
    flags += old_flags[at:]
    values += old_values[at:]
    return (keys, seqs, flags, values), total, revived


def newest_items(parts: list[Columns], add: Callable[[bytes, bytes, bytes], bytes]) -> Columns:
    """Return the items of several trees in key order.

    Of items with the same key the newest counts, deletions included.  Deltas are added up; a sum of zero is left out.

    add: see `merge_columns`
    """
    if len(parts) == 1:
        return parts[0]
    newest: dict[bytes, tuple[int, int, bytes | None]] = {}
    for keys, seqs, flags, values in parts:
        for index in range(len(keys)):
            key, seq, flag, value = keys[index], seqs[index], flags[index], values[index]
            known = newest.get(key)
            if known is None:
                newest[key] = seq, flag, value
            elif key[0] != _DELTAS or (known[1] | flag) & _DELETION:
                if seq > known[0]:
                    newest[key] = seq, flag, value
            else:
                # readers recognize by the greatest seq that the inputs are merged (spec 04 §13)
                summed = value if known[2] is None else add(key, known[2], value)
                newest[key] = max(seq, known[0]), flag, None if summed == _NO_DIFFERENCE else summed
    found: Columns = ([], [], [], [])
    keys, seqs, flags, values = found
    for key in sorted(newest):
        seq, flag, summed_value = newest[key]
        if summed_value is not None:
            keys.append(key)
            seqs.append(seq)
            flags.append(flag)
            values.append(summed_value)
    return found


def fitting(values: list[bytes], room: int) -> int:
    """Return the number of the first items, given their values, whose sizes add up to at most `room` bytes."""
    item_size, size = ITEM_SIZE, 0
    for index in range(len(values)):
        size += item_size + (len(values[index]) + 7) // 8 * 8
        if size > room:
            return index
    return len(values)


def shares(values: list[bytes], total: int, count: int) -> list[tuple[int, int]]:
    """Divide items of `total` bytes, given their values, into at most `count` runs of about equal size.

    Return the end index and the size in bytes of each run.  A run ends with the first item with which this run and all
    before it have their share.
    """
    found: list[tuple[int, int]] = []
    item_size, size, before = ITEM_SIZE, 0, 0
    for index in range(len(values)):
        value = values[index]
        size += item_size + (len(value) + 7) // 8 * 8
        if size * count >= total * (len(found) + 1) or index + 1 == len(values):
            found.append((index + 1, size - before))
            before = size
    return found


def longest(values: list[bytes]) -> int:
    """Return the greatest length of the values, 0 if there are none."""
    most = 0
    for value in values:
        most = max(most, len(value))
    return most


def is_ascending(keys: list[bytes]) -> bool:
    """Return True if each key is greater than the one before."""
    index, count = 1, len(keys)
    while index < count and keys[index - 1] < keys[index]:
        index += 1
    return index >= count
