"""The generation of a device, our extension in the `id` field of its superblock (spec 07 §2.1)."""

from dataclasses import dataclass

GENERATION_TAG_BITS = 20
_NUMBER_BITS = 24
_NUMBERS = 1 << _NUMBER_BITS


@dataclass(frozen=True)
class Generation:
    """A generation counter, stored on both devices to detect an outdated copy of either (spec 07 §2.1).

    The counter shows which device is older.  Each increment also records a random tag, which distinguishes copies that
    diverged but reached the same count.

    id: three packed fields, from most to least significant: the latest tag, the previous tag, and the counter
    """

    id: int

    def __str__(self) -> str:
        return f"{self.number} (tag {self.tag:05x})"

    @property
    def number(self) -> int:
        """The number of times that the generation has been advanced, modulo 2**24."""
        return self.id % _NUMBERS

    @property
    def tag(self) -> int:
        """The random tag of the process that last advanced the generation."""
        return self.id >> 64 - GENERATION_TAG_BITS

    def next(self, tag: int) -> Generation:
        """Return the next generation, as advanced by the process with `tag`."""
        tags = tag << GENERATION_TAG_BITS | self.tag
        number = (self.number + 1) % _NUMBERS
        return Generation(tags << _NUMBER_BITS | number)

    def follows(self, other: Generation) -> bool:
        """Return True if this generation is the immediate successor of `other`."""
        return self == other.next(self.tag)

    def lead(self, other: Generation) -> int:
        """Return how many steps this generation is ahead of `other`, ignoring tags; negative if it is behind."""
        return (self.number - other.number + _NUMBERS // 2) % _NUMBERS - _NUMBERS // 2
