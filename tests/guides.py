"""The commands in the guides, for tests that run them."""

import re
from pathlib import Path

DOCUMENTS = Path(__file__).parents[1] / "docs"


def commands_under(page: str, title: str) -> list[str]:
    """Return the indented lines of one section of a page."""
    section = (DOCUMENTS / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    return re.findall(r"^    (\S.*)$", section, re.MULTILINE)
