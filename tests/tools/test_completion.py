"""Tests of the completion of command lines, as scripts/completion writes it."""

import importlib.metadata
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts" / "completion"

CASES = [
    ("scoutfs qu", {"quorum", "quota", "quota-add", "quota-del", "quota-list", "quota-wipe", "quota-restore"}),
    ("scoutfs quorum wat", {"watch"}),
    ("scoutfs quota-list /etc/os-rel", {"/etc/os-release"}),
    ("scoutfs archive status /etc/os-rel", {"/etc/os-release"}),
    ("scoutfs archive le", {"leave"}),
    ("scoutfs archive du --m", {"--max-depth"}),
    ("scoutfs help --a", {"--all"}),
    ("scoutfs cluster u", {"up"}),
    ("scoutfs fsck --j", {"--json"}),
    ("scoutfs stat --d", {"--dereference"}),
    ("scoutfs ls -m /etc/os-rel", {"/etc/os-release"}),
    ("scoutfs undo /etc/os-rel", {"/etc/os-release"}),
    ("mkfs.scoutfs -Q 0,10.0.0.1,6000 --qu", {"--quorum-slot", "--quiet"}),
    ("mount.scoutfs --fo", {"--foreground"}),
    ("umount.scoutfs --l", {"--lazy"}),
    ("scoutfs-fenced --o", {"--once"}),
]


@pytest.fixture(scope="module")
def completion(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("completion")
    subprocess.run([sys.executable, SCRIPT, directory], check=True, timeout=60)
    return directory


@pytest.mark.parametrize(("line", "found"), CASES, ids=[line for line, _ in CASES])
def test_bash_completes_commands_options_and_files(completion: Path, line: str, found: set[str]) -> None:
    script = """
        source "$1"
        compopt() { :; }                   # fails outside a completion
        read -r _ _ _ _ function _ < <(complete -p "$2")
        shift
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        "$function"
        printf '%s\\n' "${COMPREPLY[@]}"
    """
    words = line.split()
    assert set(run("bash", "-c", script, "bash", completion / "bash" / words[0], *words).splitlines()) == found


@pytest.mark.skipif(shutil.which("fish") is None, reason="no fish here")
def test_fish_completes_commands_options_and_files(completion: Path) -> None:
    script = """
        for file in $argv[1]/*.fish; source $file; end
        for line in $argv[2..]; complete -C $line; echo; end
    """
    output = run("fish", "-c", script, completion / "fish", *(line for line, _ in CASES))
    found = [{line.partition("\t")[0] for line in part.splitlines()} for part in output.split("\n\n")]
    assert found[:-1] == [expected for _, expected in CASES]


@pytest.mark.skipif(shutil.which("zsh") is None, reason="no zsh here")
def test_zsh_accepts_the_files(completion: Path) -> None:
    for path in (completion / "zsh").iterdir():
        run("zsh", "-n", path)


def test_all_programs_have_files_for_all_shells(completion: Path) -> None:
    programs = {entry.name for entry in importlib.metadata.distribution("scoutfs").entry_points}
    assert {path.name for path in (completion / "bash").iterdir()} == programs
    assert {path.name for path in (completion / "zsh").iterdir()} == {f"_{name}" for name in programs}
    assert {path.name for path in (completion / "fish").iterdir()} == {f"{name}.fish" for name in programs}


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert not done.stderr
    return done.stdout
