"""Excluded tests of the suites: the table in `docs/internals/testing.md`."""

import re
from pathlib import Path
from typing import NamedTuple

DOCUMENT = Path(__file__).parents[2] / "docs/internals/testing.md"
HEADING = "| suite | left out | why |"


class Exclusion(NamedTuple):
    """Excluded test of a suite, with the reason; `*` in its name stands for any text."""

    suite: str
    test: str
    reason: str

    def fits(self, suite: str, test: str) -> bool:
        """Return True if the exclusion applies to this test."""
        pattern = ".*".join(map(re.escape, self.test.split("*")))
        return suite == self.suite and re.fullmatch(pattern, test, re.DOTALL) is not None


def listed(document: str) -> list[Exclusion]:
    """Return the rows of the table in a document.  Raises ValueError unless it has a table with three columns."""
    _, heading, rest = document.partition(f"{HEADING}\n")
    if not heading:
        raise ValueError(f"there is no table {HEADING}")
    rows = rest.partition("\n\n")[0].strip().split("\n")[1:]
    found = [[column.strip().strip("`") for column in row.strip("|").split("|")] for row in rows]
    if any(len(columns) != 3 for columns in found):
        raise ValueError(f"not each row below {HEADING} has three columns")
    return [Exclusion(*columns) for columns in found]


def exclusions() -> list[Exclusion]:
    """Return all exclusions."""
    return listed(DOCUMENT.read_text())
