# cython: annotation_typing=False
"""Bulk merging of sorted items that are stored as parallel lists, or *columns* (spec 04 §4, §12.5).

Cython compiles this module with the types in `item_columns.pxd`.  Speed matters because programs block while a commit
inserts its items, and because log merges compete with requests for CPU time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

from scoutfs.format.btree import ITEM_SIZE, ItemFlag
from scoutfs.format.keys import Zone

Columns = tuple[list[bytes], list[int], list[int], list[bytes]]
"""Keys, seqs, flags and values of a series of items, as four parallel lists."""

_DELETION = int(ItemFlag.DELETION)
_DELTAS = int(Zone.XATTR_TOTL)
_NO_DIFFERENCE = bytes(16)
"""Encoded value of a delta of zero."""
_SHORT = 16
"""Maximum length of a run of unchanged items that is copied item by item rather than as a slice."""


def merge_columns(
    old: Columns, new: Columns, total: int, applies: bool, add: Callable[[bytes, bytes, bytes], bytes]
) -> tuple[Columns, int, list[bytes]]:
    """Merge new items into the old items of a leaf, replacing those with the same key.

    Returns the merged items, their total size in bytes, and the keys of the new items that replaced deletion items.

    total: size of the old items in bytes
    applies: True to apply deletion items and drop deltas that sum to zero; False to store both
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
    """Merge the items of several trees, and return them in key order.

    For each key, the newest version wins, even if it is a deletion item.  Deltas are summed, and dropped if the sum is
    zero.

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
                # Keep the highest seq: readers use it to recognize that the inputs were merged (spec 04 §13).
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
    """Return the number of leading items that fit into `room` bytes.  `values` are the values of the items."""
    item_size, size = ITEM_SIZE, 0
    for index in range(len(values)):
        size += item_size + (len(values[index]) + 7) // 8 * 8
        if size > room:
            return index
    return len(values)


def shares(values: list[bytes], total: int, count: int) -> list[tuple[int, int]]:
    """Split a series of items into at most `count` runs of about equal size.

    `values` are the values of the items, and `total` is the size of all items in bytes.

    Returns (end index, size in bytes) for each run.  Run n ends as soon as the first n runs together reach n / `count`
    of the total.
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
    """Return the length of the longest value, or 0 if there are none."""
    most = 0
    for value in values:
        most = max(most, len(value))
    return most


def is_ascending(keys: list[bytes]) -> bool:
    """Return True if the keys are in strictly ascending order."""
    index, count = 1, len(keys)
    while index < count and keys[index - 1] < keys[index]:
        index += 1
    return index >= count
