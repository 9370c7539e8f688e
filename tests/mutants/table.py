"""Table of the safety rules in `rules.toml`."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]


class BadEdit(Exception):
    """An edit that does not fit the source."""


@dataclass(frozen=True)
class Mutant:
    """One row of the table; `rules.toml` explains the fields."""

    topic: str
    rule: str
    file: str
    old: str
    new: str
    test: str
    name: str = ""

    def __str__(self) -> str:
        return f"{self.topic}: {self.rule}"

    def edited(self, root: Path) -> str:
        """Return the text of the file below `root` without the rule.  Raises BadEdit."""
        source = (root / self.file).read_text()
        if (count := source.count(self.old)) != 1:
            raise BadEdit(f"{self.file} has the old text {count} times, not once: update tests/mutants/rules.toml")
        return source.replace(self.old, self.new)


def read_table() -> list[Mutant]:
    """Return all rows, grouped by topic."""
    topics = tomllib.loads(Path(__file__).with_name("rules.toml").read_text())
    return [Mutant(topic, **row) for topic, rows in topics.items() for row in rows]
