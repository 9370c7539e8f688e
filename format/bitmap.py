"""Bitmaps of 64-bit words: bit n is bit n % 64 of word n // 64."""

from collections.abc import Iterable


def bits_of(words: Iterable[int]) -> list[int]:
    """Return the indexes of the set bits in ascending order."""
    return [64 * index + bit for index, word in enumerate(words) for bit in range(64) if word >> bit & 1]
