"""Division of a long suite into shards that can run separately."""

import argparse
import re
import zlib
from typing import NamedTuple

SHARD_HELP = "divide the tests into N shards, and run only shard K"


class Shard(NamedTuple):
    """Shard `number` of `total`, counted from 1."""

    number: int
    total: int

    def __str__(self) -> str:
        return f"{self.number}/{self.total}"

    def has(self, name: str) -> bool:
        """Return True if a test is in this shard.  That depends only on its name, so a new test moves no other."""
        return zlib.crc32(name.encode()) % self.total == self.number - 1


WHOLE = Shard(1, 1)


def parse_shard(text: str) -> Shard:
    """Return the shard that an option names as K/N.  Raises ArgumentTypeError."""
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text} is not K/N with K from 1 to N")
    return Shard(int(found[1]), int(found[2]))
