"""References between the code and the documents for developers."""

import ast
import re
from pathlib import Path

import pytest

from tests.mutants.in_process import named_rules

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
PACKAGES = sorted(init for top in ("format", "scoutfs", "mount") for init in (ROOT / top).rglob("__init__.py"))


def _cited(pattern: str) -> set[tuple[str, ...]]:
    """Return the file name and the groups of each match in the code."""
    paths = [ROOT / "pyproject.toml", *(path for path in (ROOT / "scripts").iterdir() if path.is_file())]
    for folder in ("format", "scoutfs", "mount", "tests"):
        paths += [*(ROOT / folder).rglob("*.py"), *(ROOT / folder).rglob("*.py[xi]")]
    return {(path.name, *match.groups("")) for path in paths for match in re.finditer(pattern, path.read_text())}


def _exists(document: Path, anchor: str) -> bool:
    if not document.is_file():
        return False
    titles = re.findall(r"^#+ (.*)$", document.read_text(), re.MULTILINE)
    return not anchor or anchor in {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def test_the_code_cites_existing_documents_and_sections() -> None:
    cited = _cited(r"((?:docs/[\w/-]+|CONTRIBUTING)\.md)(?:#([\w-]+))?")
    assert len(cited) > 40
    assert [(name, path, anchor) for name, path, anchor in cited if not _exists(ROOT / path, anchor)] == []


def test_links_in_the_specification_are_valid() -> None:
    text = "".join(path.read_text() for path in DOCS.glob("spec/*.md"))
    links = re.findall(r"\]\(([\w./-]+\.md)(?:#([\w-]+))?\)", text)
    assert links
    assert [(path, anchor) for path, anchor in links if not _exists(DOCS / "spec" / path, anchor)] == []


@pytest.mark.parametrize("init", PACKAGES, ids=lambda init: str(init.parent.relative_to(ROOT)))
def test_each_large_package_has_a_map_that_names_exactly_its_modules(init: Path) -> None:
    """A row of a map is indented by four spaces, and begins with names that are separated by commas."""
    modules = {path.stem for path in init.parent.iterdir() if path.suffix in (".py", ".pyx")} - {"__init__"}
    folders = {f"{path.parent.name}/" for path in init.parent.glob("*/__init__.py")}
    _, has_map, rows = (ast.get_docstring(ast.parse(init.read_text())) or "").partition("The modules")
    if has_map or len(modules) > 10:
        columns = re.findall(r"^    ([\w/]+(?:, [\w/]+)*)(?:  |$)", rows, re.MULTILINE)
        assert sorted(name for column in columns for name in column.split(", ")) == sorted(modules | folders)


@pytest.mark.parametrize("page", ["internals/architecture.md", "glossary.md"])
def test_the_maps_name_existing_source_files(page: str) -> None:
    """A name without a folder is in the folder of the name before it."""
    names = re.findall(r"`([\w/]+\.pyx?|\w+/[\w/]*)`", (DOCS / page).read_text())
    assert len(names) > 40
    path = ROOT
    for name in names:
        path = ROOT / name if "/" in name else path.parent / name
        assert path.exists(), name


def test_the_specification_has_every_election_rule() -> None:
    section = (DOCS / "spec/07-extensions.md").read_text().partition("## 10. Election rules")[2].partition("\n#")[0]
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == list(named_rules())


def test_the_code_cites_existing_sections_on_kernel_caches() -> None:
    sections = re.findall(r"^## (\d+)\. ", (DOCS / "internals/kernel-caches.md").read_text(), re.MULTILINE)
    cited = {number for _, number in _cited(r"[Kk]ernel-caches §(\d+)")}
    assert len(cited) > 5
    assert cited <= set(sections)
