"""Tables and charts of the documents, from the file of results.

Each replaces the text between the lines `<!-- bench:NAME -->` and `<!-- /bench -->`.
"""

import json
import math
import re
from html import escape
from pathlib import Path
from typing import Any

TOP = Path(__file__).parents[2]
RESULTS, CHART = TOP / "docs/bench/results.json", TOP / "docs/bench/chart.svg"
SIZE_CHART = TOP / "docs/bench/size.svg"
_PAGES = [
    TOP / name
    for name in ("README.md", "docs/performance.md", "docs/internals/benchmarks.md", "docs/how-to/proxmox.md")
]

Row = dict[str, Any]
Part = dict[str, Any]
"""Result of one benchmark: its title, the fields of `_ORIGIN`, and its rows."""

_ORIGIN = "date", "commit", "host"

_IN_SYNCS = "append and fsync", "pgbench"
"""Workloads that the overview leaves to the table of syncs, so that the page has one figure for each."""

_OURS = "ScoutFS"
_PANELS = (
    ("GFS2", "guests", ["GFS2"]),
    ("NFS", "guests", ["NFS"]),
    ("the best in user space", "containers", ["GlusterFS", "MooseFS", "ceph-fuse"]),
)
"""Columns of the chart: title, kind of host, and the systems of which the fastest counts in each row."""

Rates = dict[str, dict[tuple[str, str], float]]
"""Operations per second by workload, and by kind of host and system.  0 means that the system returned stale data."""

_TEXT, _BAR, _LOSS = "#768390", "#3987e5", "#d9772b"
"""Colors that are readable on light and dark backgrounds."""


def merged(old: Part | None, new: Part) -> Part:
    """Return the result that replaces `old` after a new run of its benchmark.

    Volume sizes can be measured separately.  A row with a number of `files` therefore stays until that same row is
    measured again, and records the run that it comes from.
    """
    rows = {}
    for part in filter(None, (old, new)):
        origin = {name: part[name] for name in _ORIGIN}
        rows |= {(row["what"], row["files"]): origin | row for row in part["rows"] if "files" in row}
    return new | {"rows": list(rows.values())} if rows else new


def generated() -> dict[Path, str]:
    """Return the contents that the documents should have."""
    results = json.loads(RESULTS.read_text())
    rows = {name: part["rows"] for name, part in results.items()}
    peers: Rates = {}
    for row in (row for name in rows if name.startswith("peers-") for row in rows[name]):
        peers.setdefault(row["what"], {})[row["hosts"], row["system"]] = row["value"]
    charts = {CHART: _chart(peers)}
    with_targets = [part for part in results.values() if any(row["target"] is not None for row in part["rows"])]
    parts = {
        "chart": f"![Speed of ScoutFS relative to GFS2, NFS and systems in user space]({CHART.relative_to(TOP)})",
        "guests": _peers(peers, "guests"),
        "containers": _peers(peers, "containers"),
        "origins": _origins(results),
        "daily": _daily([row for row in rows["daily"] if "ours" in row]),
        "overview": _side_by_side(rows["overview"], rows.get("array", [])),
        "syncs": _syncs(rows["syncs"]) if "syncs" in rows else "Not measured yet.",
        "images": _images(rows["images"]) if "images" in rows else "Not measured yet.",
        "size": "Not measured yet.",
        "targets": "\n\n".join(f"### {it['title']}\n\n{_targets(it['rows'])}" for it in with_targets),
    }
    if "size" in rows:
        charts[SIZE_CHART] = _size_chart(rows["size"])
        parts["size"] = f"![Costs from small to large volumes]({SIZE_CHART.relative_to(TOP / 'docs')})"
    marked = re.compile(r"(<!-- bench:(\w+) -->\n).*?(?=<!-- /bench -->)", re.DOTALL)
    return charts | {
        path: marked.sub(lambda found: f"{found[1]}\n{parts[found[2]]}\n\n", path.read_text()) for path in _PAGES
    }


def _origins(results: dict[str, Part]) -> str:
    """Return a sentence with all dates, commits and hosts that the rows come from."""
    runs = [part | row for part in results.values() for row in part["rows"]]
    dates, commits, hosts = (dict.fromkeys(run[name] for run in runs) for name in _ORIGIN)
    return f"Measured on {', '.join(sorted(dates))} at commit `{'`, `'.join(commits)}` ({' and '.join(hosts)})."


def _number(value: float) -> str:
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{round(rounded, 2):g}"


def _table(head: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"|{'|'.join(row)}|" for row in [head, ["---", *["--:"] * (len(head) - 1)], *rows])


def _daily(rows: list[Row]) -> str:
    def cells(row: Row) -> list[str]:
        times = [_number(1000 * row["count"] / row[system]) for system in ("ours", "other")]
        counts = [_number(row[name]) for name in ("requests", "commits")]
        return [
            row["what"].partition(" : ")[0],
            *times,
            _number(row["value"]),
            f"{row['count']:,}",
            row["per"],
            *counts,
        ]

    head = ["Work", "ScoutFS, ms", "ext4, ms", "Speed", "Amount", "Unit", "Requests per unit", "Commits per unit"]
    return _table(head, list(map(cells, rows)))


def _side_by_side(on_loop: list[Row], on_array: list[Row]) -> str:
    rates: dict[str, dict[str, str]] = {}
    for rows, suffix in (on_loop, ""), (on_array, ", array"):
        for row in rows:
            work, _, other = row["what"].partition(" : ")
            is_other_system = other and " of " not in other and other != "one process"
            if is_other_system and not work.startswith(_IN_SYNCS):
                columns = {f"ScoutFS{suffix}": _number(row["ours"]), f"{other}{suffix}": _number(row["other"])}
                rates.setdefault(work, {}).update(columns)
    systems = list(dict.fromkeys(name for each in rates.values() for name in each))
    cells = [[work, *(each.get(name, "") for name in systems)] for work, each in rates.items()]
    return _table(["Per second", *systems], cells)


def _syncs(rows: list[Row]) -> str:
    fields = "without_log", "ours", "other", "commits"
    cells = [[row["what"].partition(" : ")[0], *(_number(row[name]) for name in fields)] for row in rows]
    return _table(["Per second", "Without the log", "Default", "ext4", "Commits each, with the log"], cells)


def _images(rows: list[Row]) -> str:
    """Return a table with a row for each kind of work, and two columns for each number of images: ours and raw."""
    rows = [row for row in rows if "images" in row]  # the others are beside ext4, and have targets
    rates: dict[str, list[str]] = {}
    for row in rows:
        rates.setdefault(row["work"], []).extend([_number(row["ours"]), _number(row["other"])])
    head = ["Per second"]
    for images in dict.fromkeys(row["images"] for row in rows):
        head += ["1 image" if images == 1 else f"{images} images", "raw device"]
    return _table(head, [[work, *cells] for work, cells in rates.items()])


def _targets(rows: list[Row]) -> str:
    def cells(row: Row) -> list[str]:
        sign = "≥" if "ours" in row or row.get("is_minimum") else "≤"
        unit = "" if "ours" in row else f" {row['unit']}"
        target = f"{sign}{row['target']:g}{'' if row['ok'] else ', **missed**'}"
        size = f", {row['files']:,} files" if "files" in row else ""
        return [row["what"].replace(" : ", " vs. ") + size, _number(row["value"]) + unit, target]

    return _table(["Measurement", "Result", "Target"], [cells(row) for row in rows if row["target"] is not None])


def _peers(rates: Rates, hosts: str) -> str:
    """Return a table with a column for each system that has run on one kind of host, ours first."""
    others = [system for each in rates.values() for kind, system in each if kind == hosts]
    systems = list(dict.fromkeys([_OURS, *others]))

    def cell(rate: float | None) -> str:
        return "" if rate is None else _number(rate) if rate else "stale"

    cells = [[work, *(cell(each.get((hosts, system))) for system in systems)] for work, each in rates.items()]
    return _table([f"Per second, in {hosts}", *systems], cells)


def _chart(rates: Rates) -> str:
    """Draw our speed relative to the systems of `_PANELS`, as bars on a logarithmic scale."""
    left, bottom = 300, 52 + 21 * len(rates)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="840" height="{bottom + 28}" viewBox="0 0 840 {bottom + 28}"',
        f' font-family="sans-serif" font-size="13" fill="{_TEXT}" text-anchor="middle">',
        f'<text x="{left - 8}" y="36" text-anchor="end" font-weight="bold">Speed of ScoutFS, relative to</text>',
        f'<text x="{left + 270}" y="{bottom + 20}">Right of a line: ScoutFS is faster.  Logarithmic scale.</text>',
    ]
    rows = {60 + 21 * number: work for number, work in enumerate(rates)}
    lines += [f'<text x="{left - 8}" y="{y}" text-anchor="end">{escape(work)}</text>' for y, work in rows.items()]
    for number, (title, hosts, systems) in enumerate(_PANELS):
        x = left + 90 + 180 * number
        lines += [
            f'<text x="{x}" y="18" font-size="11">in {hosts}</text>',
            f'<text x="{x}" y="36" font-weight="bold">{title}</text>',
            f'<path d="M{x} 44V{bottom}" stroke="{_TEXT}"/>',
        ]
        for y, work in rows.items():
            ours = rates[work].get((hosts, _OURS))
            best = max(rates[work].get((hosts, system), 0) for system in systems)
            lines += _bar(x, y, ours / best) if ours and best else []
    return "\n".join([*lines, "</svg>\n"])


def _bar(x: int, y: int, ratio: float) -> list[str]:
    """Draw a ratio as a bar that begins at x, with its label on the other side."""
    width = min(84, max(1, round(60 * abs(math.log10(ratio)))))
    start, color, label, anchor = (x, _BAR, x - 5, "end") if ratio >= 1 else (x - width, _LOSS, x + 5, "start")
    return [
        f'<rect x="{start}" y="{y - 11}" width="{width}" height="13" rx="2" fill="{color}"/>',
        f'<text x="{label}" y="{y}" text-anchor="{anchor}">{float(f"{ratio:.2g}"):g}&#215;</text>',
    ]


def _size_chart(rows: list[Row]) -> str:
    """Draw one panel for each measurement, three in a row, with the number of files on a logarithmic axis."""
    panels: dict[str, dict[int, float]] = {}
    for row in rows:
        title = f"{row['what'][0].upper()}{row['what'][1:]}, {row['unit'].removeprefix('CPU ')}"
        panels.setdefault(title, {})[row["files"]] = row["value"]
    sizes = sorted({row["files"] for row in rows})
    height = 160 * math.ceil(len(panels) / 3) + 24
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="780" height="{height}" viewBox="0 0 780 {height}"',
        f' font-family="sans-serif" font-size="13" fill="{_TEXT}" text-anchor="middle">',
    ]
    for number, (title, values) in enumerate(sorted(panels.items())):
        lines.append(f'<g transform="translate({260 * (number % 3)} {160 * (number // 3)})">')
        lines += _panel(title, values, sizes)
        lines.append("</g>")
    lines.append(f'<text x="390" y="{height - 8}">Files in the volume.  Each vertical axis starts at zero.</text>')
    return "\n".join([*lines, "</svg>\n"])


def _panel(title: str, values: dict[int, float], sizes: list[int]) -> list[str]:
    """Draw a line through labeled values, by number of files, in an area of 260 by 160 pixels."""
    decades = math.log10(sizes[-1] / sizes[0]) or 1
    columns = {size: round(40 + 180 * math.log10(size / sizes[0]) / decades) for size in sizes}
    highest = max(values.values()) or 1
    points = [(columns[size], round(124 - 74 * value / highest), value) for size, value in sorted(values.items())]
    corners = " ".join(f"{x},{y}" for x, y, _ in points)
    lines = [
        f'<text x="130" y="20" font-weight="bold">{escape(title)}</text>',
        f'<path d="M24 124H236" stroke="{_TEXT}"/>',
        f'<polyline points="{corners}" fill="none" stroke="{_BAR}" stroke-width="2"/>',
        *(f'<text x="{x}" y="142">{_short(size)}</text>' for size, x in columns.items()),
    ]
    for x, y, value in points:
        lines.append(f'<circle cx="{x}" cy="{y}" r="4" fill="{_BAR}"/>')
        lines.append(f'<text x="{x - 4}" y="{y - 10}">{_number(value)}</text>')
    return lines


def _short(files: int) -> str:
    return f"{files / 10**6:g}M" if files >= 10**6 else f"{files / 10**3:g}k"
