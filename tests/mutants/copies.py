"""Disposable copies of a built checkout, in which tests see only the code of the copy."""

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

from tests.mutants.table import ROOT, BadEdit, Mutant

_LEFT_OUT = shutil.ignore_patterns(".git", ".venv", ".*_cache", ".hypothesis", "build", "dist")


@contextlib.contextmanager
def copy_of_checkout() -> Iterator[Path]:
    """Yield the top folder of a copy, which has its own `.venv`."""
    with tempfile.TemporaryDirectory(prefix="scoutfs-mutant-") as directory:
        root = Path(directory)
        root.chmod(0o755)  # some tests run commands as another user
        shutil.copytree(ROOT, root, symlinks=True, ignore=_LEFT_OUT, dirs_exist_ok=True)
        _make_environment(root)
        yield root


def python_of(root: Path) -> Path:
    """Return the interpreter that imports the code of a copy."""
    return root / ".venv/bin/python"


def mutate(root: Path, mutant: Mutant) -> None:
    """Remove a rule from a copy.  Raises BadEdit."""
    source = root / mutant.file
    source.write_text(mutant.edited(root))
    # Python would otherwise import the compiled module, which still has the rule.
    if source.suffix == ".pyx" or source.with_suffix(".pxd").exists():
        command = [sys.executable, "scripts/compile"]
        environment = os.environ | {"CPPFLAGS": "-O0"}
        done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise BadEdit(f"{mutant.file} does not compile:\n{done.stderr}")


def _make_environment(root: Path) -> None:
    """Create a virtual environment that borrows the libraries of this one.

    PYTHONPATH would not do: tests start the commands next to their interpreter, some with a clean environment.
    """
    top = root / ".venv"
    venv.create(top, symlinks=True)
    libraries = Path(sysconfig.get_path("purelib"))
    (top / libraries.relative_to(sys.prefix) / "copy.pth").write_text(f"{root}\n{libraries}\n")
    for command in Path(sys.executable).parent.glob("*scoutfs*"):
        copied = Path(shutil.copy(command, top / "bin"))
        copied.write_text(command.read_text().replace(sys.prefix, str(top)))
