"""Tables and the chart of the documents, from the file of results.

Each replaces the text between the lines `<!-- bench:NAME -->` and `<!-- /bench -->`.
"""

from __future__ import annotations

import json
import re
from html import escape
from pathlib import Path
from typing import Any

TOP = Path(__file__).parents[2]
RESULTS, CHART = TOP / "docs/bench/results.json", TOP / "docs/bench/chart.svg"

Row = dict[str, Any]

_TEXT, _BAR = "#768390", "#3987e5"
"""Colors that are readable on light and dark backgrounds."""


def generated() -> dict[Path, str]:
    """Return the contents that the documents should have."""
    results = json.loads(RESULTS.read_text())
    overview = results["overview"]["rows"]
    runs = dict.fromkeys(f"{it['date']} at commit `{it['commit']}` ({it['host']})" for it in results.values())
    parts = {
        "chart": f"![Speed of one node, relative to ext4 on the same disk]({CHART.relative_to(TOP)})",
        "overview": f"Measured on {' and on '.join(runs)}.\n\n{_side_by_side(overview)}",
        "targets": "\n\n".join(f"### {it['title']}\n\n{_targets(it['rows'])}" for it in results.values()),
    }
    marked = re.compile(r"(<!-- bench:(\w+) -->\n).*?(?=<!-- /bench -->)", re.DOTALL)
    return {CHART: _chart([row for row in overview if row["what"].endswith(" : ext4")])} | {
        path: marked.sub(lambda found: f"{found[1]}\n{parts[found[2]]}\n\n", path.read_text())
        for path in (TOP / "README.md", TOP / "docs/performance.md")
    }


def _number(value: float) -> str:
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{round(rounded, 2):g}"


def _table(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"|{'|'.join(row)}|" for row in [head, ["---", *["--:"] * (len(head) - 1)], *rows])


def _side_by_side(rows: list[Row]) -> str:
    rates: dict[str, dict[str, str]] = {}
    for row in rows:
        work, other = row["what"].split(" : ")
        if " of " not in other:  # not a comparison with another operation
            rates.setdefault(work, {"ScoutFS": _number(row["ours"])})[other] = _number(row["other"])
    systems = list(dict.fromkeys(name for each in rates.values() for name in each))
    cells = [[work, *(each.get(name, " ") for name in systems)] for work, each in rates.items()]
    return _table(["Per second", *systems], cells)


def _targets(rows: list[Row]) -> str:
    def cells(row: Row) -> list[str]:
        sign, unit = ("≥", "") if "ours" in row else ("≤", f" {row['unit']}")
        target = f"{sign}{row['target']:g}{'' if row['ok'] else ', **missed**'}"
        return [row["what"].replace(" : ", " vs. "), _number(row["value"]) + unit, target]

    return _table(["Measurement", "Result", "Target"], [cells(row) for row in rows if row["target"] is not None])


def _chart(rows: list[Row]) -> str:
    left, scale, bottom = 270, 370 / max(1, *(row["value"] for row in rows)), 36 + 24 * len(rows)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="780" height="{bottom + 24}" viewBox="0 0 780 {bottom + 24}"',
        f' font-family="sans-serif" font-size="14" fill="{_TEXT}">',
        f'<text x="{left}" y="18" font-weight="bold">Speed of one node, relative to ext4</text>',
        f'<path d="M{left + scale:.0f} 30V{bottom}" stroke="{_TEXT}" stroke-dasharray="2 4"/>',
        f'<text x="{left + scale:.0f}" y="{bottom + 16}" text-anchor="middle">ext4</text>',
    ]
    for number, row in enumerate(rows):
        y, width = 48 + 24 * number, round(row["value"] * scale)
        lines += [
            f'<text x="{left - 8}" y="{y}" text-anchor="end">{escape(row["what"].split(" : ")[0])}</text>',
            f'<rect x="{left}" y="{y - 13}" width="{width}" height="16" rx="2" fill="{_BAR}"/>',
            f'<text x="{left + width + 6}" y="{y}">{row["value"]:.0%} ({_number(row["ours"])}/s)</text>',
        ]
    return "\n".join([*lines, "</svg>\n"])
