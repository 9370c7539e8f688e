"""Claims of the documents that a program can check."""

import json
import re
import runpy
import tomllib
from pathlib import Path

from scoutfs.cli import COMMANDS
from scoutfs.counters import COUNTER_NAMES
from tests.hosts.cluster import GuideSteps, UpgradeSteps, install_blocks

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text()
BENCHMARKS = (ROOT / "docs/internals/benchmarks.md").read_text()
# The specification cites commits of the kernel module.
DOCUMENTS = sorted({*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")} - {*ROOT.glob("docs/spec/*.md")})


def _found(pattern: str, paths: list[Path]) -> list[tuple[str, str]]:
    return [(path.name, text) for path in paths for text in re.findall(pattern, path.read_text(), re.MULTILINE)]


def _rows(text: str) -> list[list[str]]:
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in re.findall(r"^\| .*", text, re.MULTILINE)]


def test_the_readme_sets_up_hosts_with_the_commands_that_test_hosts_runs() -> None:
    steps = GuideSteps.read()
    commands = "\n".join(install_blocks(README))
    assert commands.startswith("\n".join((steps.package, steps.check, steps.mkfs, steps.fstab, steps.mount, "")))


def test_the_upgrade_has_the_steps_that_test_hosts_runs() -> None:
    assert UpgradeSteps.read().package == GuideSteps.read().package


def test_no_fstab_line_needs_a_key_file() -> None:
    lines = _found(r"^    /dev/\S+ +\S+ +scoutfs +(\S+) +0 0$", DOCUMENTS)
    assert len(lines) > 2
    assert [name for name, options in lines if "key_file" in options] == []


def test_documents_name_no_commits() -> None:
    """Only the generated line that says where figures come from may name one."""
    # Numbers of other lengths are the IDs of volumes and mounts, or checksums.
    commit = r"(?<![\w.-])(?<!packs/)(?=\d*[a-f])(?=[a-f]*\d)(?:[0-9a-f]{7,12}|[0-9a-f]{40})(?![\w.-]\w)\b"
    assert _found(rf"^(?!Measured on ).*?({commit})", DOCUMENTS) == []


def test_the_manual_names_no_version_before_the_previous_release() -> None:
    releases = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    unsupported = "|".join(map(re.escape, releases[2:]))
    pages = [path for path in (*DOCUMENTS, *(ROOT / "docs/man").iterdir()) if path.name != "CHANGELOG.md"]
    assert _found(rf"(?<![\w.])(?:{unsupported})(?!\.?\w)", pages) == []


def test_each_limit_and_known_bug_is_short_and_has_a_remedy_or_says_so() -> None:
    rows = [row for page in ("limits", "known-bugs") for row in _rows((ROOT / f"docs/reference/{page}.md").read_text())]
    assert len(rows) > 50
    assert [row for row in rows if len(row) != 3 or not all(0 < len(cell.split()) <= 50 for cell in row)] == []


def test_nothing_recommends_a_package_of_our_name_from_pypi() -> None:
    code = [path for folder in ("scoutfs", "mount") for path in (ROOT / folder).rglob("*.py")]
    texts = [*DOCUMENTS, *(ROOT / "docs/man").iterdir(), *code]
    assert _found(r"""pip[x3]? install\s+(?:-\S+ +)*['"]?scoutfs|\bscoutfs\[[a-z,]+\]""", texts) == []


def test_commands_in_the_documents_exist() -> None:
    used = _found(r"(?:`|^ {4,}|^[#$] )scoutfs ([a-z][a-z-]+)", DOCUMENTS)
    assert len(used) > 50
    assert [(name, word) for name, word in used if word not in {*COMMANDS, "help", "version"}] == []
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert [found for found in _found(r"(?:`|^ {4})make ([a-z-]+)", DOCUMENTS) if found[1] not in targets] == []


def test_links_to_sections_of_other_documents_are_valid() -> None:
    for document in DOCUMENTS:
        for path, anchor in re.findall(r"\]\(([\w./-]+\.md)#([^)]+)\)", document.read_text()):
            titles = re.findall(r"^#+ (.*)$", (document.parent / path).read_text(), re.MULTILINE)
            anchors = {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}
            assert anchor in anchors, f"{document.name}: {path}#{anchor}"


def test_the_figures_in_the_readme_match_the_reports() -> None:
    checks = _rows(README.partition("\n## Guarantees\n")[2].partition("\n## ")[0])[1:]
    assert len(checks) > 3
    results = [row[1] for row in _rows((ROOT / "docs/conformance.md").read_text())]
    assert [row for row in checks if not any(result.startswith(row[1]) for result in results)] == []


def test_the_figures_match_the_last_benchmark() -> None:
    generated = runpy.run_path(str(ROOT / "scripts/bench/documents.py"))["generated"]()
    assert [path for path, text in generated.items() if path.read_text() != text] == []
    results = json.loads((ROOT / "docs/bench/results.json").read_text())
    assert BENCHMARKS.count("**missed**") == sum(not row["ok"] for each in results.values() for row in each["rows"])


def test_the_changelog_has_the_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"\n## {version} " in (ROOT / "CHANGELOG.md").read_text()


def test_the_manual_lists_the_counters() -> None:
    section = (ROOT / "docs/man/scoutfs.5").read_text().partition(".Sh COUNTERS")[2].partition(".Sh ")[0]
    assert set(re.findall(r"\b(?:[a-z]+_\w+|statfs)", section)) == set(COUNTER_NAMES)
