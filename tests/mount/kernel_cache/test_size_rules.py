"""The names of the size rules, by which the code and the mutants cite them."""

import re
from pathlib import Path

from scoutfs.mount.kernel_cache import size_rules

TOP = Path(__file__).parents[3]
NAMES = set(re.findall(r"(?m)^\w+$", size_rules.__doc__))


def cited(*paths: Path) -> set[str]:
    text = re.sub(r"\s+(# )?", " ", "".join(path.read_text() for path in paths))
    citations = re.findall(r"\b[Rr]ules? ((?:\w+_\w+(?:, | and )?)+)", text)
    return set(re.findall(r"\w+_\w+", " ".join(citations)))


def test_the_code_cites_all_rules_and_no_others():
    assert cited(*(TOP / "mount/kernel_cache").glob("*.py")) == NAMES


def test_each_rule_has_a_mutant():
    assert cited(TOP / "tests/mutants/rules.toml") == NAMES
