"""Rules for all files of the repository."""

import ast
import contextlib
import functools
import graphlib
import importlib
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.cli import COMMANDS
from scoutfs.mount import options

ROOT = Path(__file__).parents[1]
RECORDED = ROOT / "tests" / "data"
CODE = ("format", "scoutfs", "mount", "tests", "scripts")
MANUALS = sorted((ROOT / "docs" / "man").glob("*.[1-8]"))


def _python_files(*directories: str) -> Iterator[Path]:
    for directory in directories:
        for path in sorted((ROOT / directory).rglob("*")):
            if "__pycache__" in path.parts or path.is_relative_to(RECORDED) or not path.is_file():
                continue
            if path.suffix == ".py" or (not path.suffix and b"python" in path.read_bytes()[:40]):
                yield path


def _texts() -> Iterator[Path]:
    names = subprocess.run(
        ["git", "-c", "safe.directory=*", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout.split("\0")
    for name in filter(None, names):
        path = ROOT / name
        if not path.is_relative_to(RECORDED) and path.is_file():
            yield path


def test_documents_name_existing_tests() -> None:
    tests = {path.relative_to(ROOT).as_posix(): path.read_text() for path in _python_files("tests")}
    named = re.compile(r"`([\w/]+\.py)::(test_\w+)")
    found = [(path.name, *match) for path in (ROOT / "docs").rglob("*.md") for match in named.findall(path.read_text())]
    assert found
    for document, module, test in found:
        there = [text for name, text in tests.items() if name == module or name.endswith(f"/{module}")]
        assert any(f"def {test}(" in text for text in there), f"{document} names {module}::{test}"


LAYERS = ("format", "scoutfs", "mount", "tests")
"""Packages; each may import only those before it."""


def test_imports_follow_the_order_of_packages() -> None:
    for position, package in enumerate(LAYERS):
        for path in _python_files(package):
            assert not {_package(module) for module in _imports(path)} & set(LAYERS[position + 1 :]), path


@pytest.mark.parametrize("package", ["scoutfs", "mount"])
def test_packages_have_no_import_cycles(package: str) -> None:
    prefix = "scoutfs." if package == "scoutfs" else "scoutfs.mount."
    needs: dict[str, set[str]] = {}
    for path in _python_files(package):
        room = path.relative_to(ROOT / package).with_suffix("").parts[0]
        found = {name.removeprefix(prefix).partition(".")[0] for name in _imports(path) if name.startswith(prefix)}
        needs.setdefault(room, set()).update(found - {room})
    tuple(graphlib.TopologicalSorter(needs).static_order())  # raises CycleError with the modules of the cycle


def test_modules_have_no_import_cycles() -> None:
    """Imports in functions and for type checking count too."""
    modules = {}
    for path in _python_files("format", "scoutfs", "mount"):
        parts = path.relative_to(ROOT).with_suffix("").parts
        modules[".".join(("scoutfs", *parts[parts[0] == "scoutfs" :])).removesuffix(".__init__")] = path
    needs = {
        module: {name if name in modules else name.rpartition(".")[0] for name in _imports(path)} & modules.keys()
        for module, path in modules.items()
    }
    assert "scoutfs.quorum.voter" in needs["scoutfs.quorum.election"]
    tuple(graphlib.TopologicalSorter(needs).static_order())


ARCHIVE_LAYERS = ("targets", "files", "catalog", "jobs", "restore")
"""Subfolders of the archiver; each may import only those before it."""


def test_imports_follow_the_order_of_the_archivers_subfolders() -> None:
    assert {path.parent.name for path in ROOT.glob("scoutfs/archive/*/__init__.py")} == set(ARCHIVE_LAYERS)
    for position, folder in enumerate(ARCHIVE_LAYERS):
        for path in _python_files(f"scoutfs/archive/{folder}"):
            used = {name.split(".")[2] for name in _imports(path) if name.startswith("scoutfs.archive.")}
            assert used <= set(ARCHIVE_LAYERS[: position + 1]), path


@pytest.mark.parametrize("suite", ["apps", "hosts", "kubernetes"])
def test_suites_outside_ci_can_be_imported(suite: str) -> None:
    """They share helpers and parse the guides, so a change elsewhere can break them."""
    paths = sorted((ROOT / "tests" / suite).glob("[a-z]*.py"))
    assert paths
    for path in paths:
        importlib.import_module(f"tests.{suite}.{path.stem}")


def test_each_public_class_has_its_own_name() -> None:
    texts = [path.read_text() for path in _sources()]
    names = Counter(name for text in texts for name in re.findall(r"^(?:cdef )?class ([A-Z]\w*)", text, re.MULTILINE))
    assert "Dispatcher" in names
    assert [name for name, count in names.items() if count > 1] == []


def test_only_public_names_of_trio_are_used_and_not_its_threads() -> None:
    """Threads of trio bypass the pool that outlasts a shortage (docs/internals/design.md#blocked-requests)."""
    private = re.compile(r"\btrio(\.\w+)*(\.| import .*\b)_[a-z]")
    threads = re.compile(r"\b(to_thread\.|start_thread_soon|import to_thread|trio\.(Path|open_file|wrap_file)\b)")
    for path in _sources():
        text = path.read_text()
        assert not private.search(text), path
        assert not threads.search(text) or path == ROOT / "scoutfs/host/workers.py", path


def _sources() -> list[Path]:
    return [path for package in LAYERS[:-1] for kind in ("*.py", "*.pyx") for path in (ROOT / package).rglob(kind)]


IMPURE = {"logging", "os", "random", "socket", "subprocess", "threading", "time", "trio"}


def test_the_format_is_pure() -> None:
    for path in _python_files("format"):
        assert not {_package(module) for module in _imports(path)} & IMPURE, path


@functools.cache
def _imports(path: Path) -> set[str]:
    """Return the full names of the modules and objects that a file imports."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
    return found


def _package(module: str) -> str:
    """Return the folder of a module of the repository, or the first part of the name of another module."""
    first, _, rest = module.partition(".")
    second = rest.partition(".")[0]
    return second if first == "scoutfs" and second in LAYERS else first


def test_no_file_names_the_machine_it_was_written_on() -> None:
    # in pieces, because this file is checked too
    private = re.compile("|".join(rf"(?<![\w.])/{name}/" for name in ("work", "root", "home")))
    for path in _texts():
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue
        assert not private.search(text), f"{path}: {private.search(text)}"


def test_links_between_documents_are_valid() -> None:
    documents = [*ROOT.glob("*.md"), *(path for path in ROOT.glob("docs/**/*.md") if path.parent.name != "spec")]
    assert len(documents) > 5
    for document in documents:
        text = re.sub(r"```.*?```", "", document.read_text(), flags=re.DOTALL)
        anchors = {_anchor(title) for title in re.findall(r"^#+ (.*)$", text, re.MULTILINE)}
        for target in re.findall(r"\]\(([^)\s]+)\)", text):
            if "://" in target:
                continue
            path, _, anchor = target.partition("#")
            assert (document.parent / path).exists(), f"{document}: {target}"
            assert path or anchor in anchors, f"{document}: {target}"


def _anchor(title: str) -> str:
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")


@pytest.mark.parametrize("page", MANUALS, ids=lambda path: path.name)
def test_manual_pages_are_formatted_without_warnings(page: Path) -> None:
    if shutil.which("man") is None or shutil.which("groff") is None:
        pytest.skip("no man and groff here")
    run = subprocess.run(["man", "--warnings", "-l", str(page)], capture_output=True, text=True, check=True, timeout=30)
    assert run.stderr == ""
    assert len(run.stdout.splitlines()) > 30


def test_the_manual_describes_every_mount_option() -> None:
    page = (ROOT / "docs" / "man" / "mount.scoutfs.8").read_text()
    section = page.partition(".Sh MOUNT OPTIONS")[2].partition(".Sh ")[0]
    described = {word for line in section.splitlines() if line.startswith(".It") for word in line.split()}
    assert {"quorum_slot_nr", "metadev_path", "wait", "fence"} <= described
    for option in options.OPTIONS:
        # The page names nofail among the generic options.
        assert set(option.names) <= described | {"nofail"}
    for name, option in options.NUMBERS.items():
        entry = re.search(rf"^\.It Cm {name} .*?(?=^\.It)", section + ".It", re.MULTILINE | re.DOTALL)
        assert entry is not None
        if option.default >= 0:
            assert re.search(rf"Default {option.default}\.|default {option.default}\.", entry[0]), name


def test_messages_in_the_guide_exist_in_the_code() -> None:
    section = (ROOT / "docs/reference/troubleshooting.md").read_text()
    rows = [line.split(" | ")[0] for line in section.splitlines() if re.match(r"\| .*`.* \| ", line)]
    assert len(rows) > 40
    # Join literals that continue over several lines, and drop the fields between braces.
    code = "".join(path.read_text() for path in _python_files("scoutfs", "mount", "format"))
    code = re.sub(r'"\s*f?"', "", re.sub(r"\{[^{}\"\n]*\}", "", code))
    explained = re.findall(r"`([^`]+)`", "\n".join(rows))
    parts = [part.strip(" :") for message in explained for part in re.split(r"\b[A-Z]{4,}\b|\bN\b", message)]
    assert [part for part in parts if part not in code] == NOT_OURS


NOT_OURS = ["failed to open /dev/fuse", "Input/output error", "crc is"]
"""Messages of the system and of fusermount3, and one that contains the name of a field."""

PROGRAMS = {
    "mkfs.scoutfs.8": ("scoutfs.tools.offline.mkfs",),
    "fsck.scoutfs.8": ("scoutfs.tools.fsck",),
    "scoutfs-fenced.8": ("scoutfs.tools.fenced",),
    "mount.scoutfs.8": ("scoutfs.mount.commands.mount", "scoutfs.mount.commands.umount"),
}
NO_ENTRY = {"mkfs", "fsck"}
"""Commands with pages of their own."""


@pytest.mark.parametrize(("page", "module"), [(page, module) for page, found in PROGRAMS.items() for module in found])
def test_the_manual_describes_every_option_of_a_program(
    page: str, module: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", [page.rpartition(".")[0], "--help"])
    with contextlib.suppress(SystemExit):
        importlib.import_module(module).main()
    _assert_described(capsys.readouterr().out, (ROOT / "docs/man" / page).read_text())


@pytest.mark.parametrize(
    "command", [*sorted(COMMANDS.keys() - NO_ENTRY), "quorum watch", "cluster up", "cluster status"]
)
def test_the_manual_describes_every_option_of_a_command(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs/man/scoutfs.8").read_text()
    entries = re.findall(rf"^\.It Cm {command}(?! watch)[ \n].*?(?=^\.It|^\.El)", page, re.MULTILINE | re.DOTALL)
    assert entries
    common = page.partition(".Sh READING VOLUMES")[2].partition(".Sh ")[0]
    common += page.partition(".Ss Specifying a mount")[2].partition(".Ss ")[0]
    with contextlib.suppress(SystemExit):
        cli.main([*command.split(), "--help"])
    _assert_described(capsys.readouterr().out, common + "".join(entries))


def test_the_manual_describes_every_option_of_the_archiver(capsys: pytest.CaptureFixture[str]) -> None:
    def help(*words: str) -> str:
        with contextlib.suppress(SystemExit):
            cli.main([*words, "--help"])
        return capsys.readouterr().out

    page = (ROOT / "docs/man/scoutfs-archive.8").read_text()
    actions = re.findall(r"^  scoutfs (\w+ \w+)", help("archive") + help("quota"), re.MULTILINE)
    assert len(actions) > 12
    for action in actions:
        assert f".It Cm {action} " in page
        _assert_described(help(*action.split()), page)


def test_the_archiver_reaches_a_volume_only_through_the_api() -> None:
    imports = {name for path in _python_files("scoutfs/archive") for name in _imports(path)}
    assert {name.split(".")[1] for name in imports if name.startswith("scoutfs.")} == {"api", "archive", "host"}


def _assert_described(help: str, manual: str) -> None:
    """Assert that the manual has each option of the help under one of its names."""
    described: set[str] = set()
    for found in re.findall(r"\bFl ((?:[^ \n]+(?: [,|] )?)+)", manual):
        for flag in re.split(r" [,|] ", found):
            described |= {flag, *flag} if not flag.startswith("-") else {flag[1:]}
    lines = re.findall(r"^ {2,6}(-.*?)(?:  |$)", help, re.MULTILINE)
    assert lines
    for line in lines:
        names = re.findall(r"(?:^|, )-+([\w-]+)", line)
        assert names == ["h", "help"] or names == ["help"] or described & set(names), line
