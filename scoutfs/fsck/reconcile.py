"""Comparison of two multisets in constant memory.

One side adds members with positive weights and the other with negative weights, in any order. A member's hash selects
one of 65536 buckets, each of which stores the sum of weight times hash. If every member's weights cancel out, all
buckets are zero; a difference goes undetected with a probability of 2^-64. If some buckets are nonzero, the caller adds
all members again. This second pass stores only the members in those buckets, with their total weights.
"""

from array import array
from collections.abc import Hashable

_BUCKET_BITS = 16
_ALL_ZERO = bytes(8 << _BUCKET_BITS)
_MASK = 2**64 - 1
_SPREAD = 0x9E3779B97F4A7C15
_DETAILED_BUCKETS = 4096
_MEMBERS_MAX = 50_000


class Reconciliation:
    """A comparison of two multisets. Uses 512 KiB, plus memory for any differences.

    modulus: if nonzero, weights are summed modulo this number. With 2, each member must be added an even number of
        times.
    complete: False if there were too many differences to keep them all
    """

    def __init__(self, *, modulus: int = 0) -> None:
        self._modulus = modulus
        self._sums = array("Q", _ALL_ZERO)
        self._wanted: frozenset[int] | None = None  # the buckets to collect in the second pass; None in the first
        self._members: dict[Hashable, int] = {}
        self.complete = True

    def add(self, member: Hashable, weight: int = 1) -> None:
        """Add a member with the given weight. Both sides must represent it by equal values."""
        mixed = _mixed(member)
        bucket = mixed >> (64 - _BUCKET_BITS)
        if self._wanted is not None:
            if bucket in self._wanted:
                self._collect(member, weight)
        elif self._modulus == 2:
            self._sums[bucket] ^= mixed | 1
        else:
            self._sums[bucket] = (self._sums[bucket] + weight * (mixed | 1)) & _MASK

    def may_differ(self, member: Hashable) -> bool:
        """Return True if a member might be one of the differences. Valid only after `begin_details`."""
        return self._wanted is not None and _mixed(member) >> (64 - _BUCKET_BITS) in self._wanted

    @property
    def agrees(self) -> bool:
        """True if the two sides are equal. Valid only after all members have been added."""
        return self._sums.tobytes() == _ALL_ZERO

    def begin_details(self) -> None:
        """Start the second pass: the caller adds all members again to find the differences."""
        different = [] if self.agrees else [bucket for bucket, total in enumerate(self._sums) if total]
        self._wanted = frozenset(different[:_DETAILED_BUCKETS])
        self._members = {}
        self.complete = len(different) <= _DETAILED_BUCKETS

    def differences(self) -> dict[Hashable, int]:
        """Return the members that differ, with their total weights; valid after the second pass.

        If there are too many, the result is truncated and `complete` is False.
        """
        return self._members

    def _collect(self, member: Hashable, weight: int) -> None:
        total = self._members.pop(member, 0) + weight
        if self._modulus:
            total %= self._modulus
        if total and len(self._members) < _MEMBERS_MAX:
            self._members[member] = total
        elif total:
            self.complete = False


def _mixed(member: Hashable) -> int:
    """Return a 64-bit hash of a member. For strings and bytes, Python's hash seed defeats crafted collisions."""
    mixed = (hash(member) * _SPREAD) & _MASK
    return mixed ^ mixed >> 29
