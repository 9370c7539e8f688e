"""Files and top-level names of the wheel."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the names of the files in a wheel that was built from a copy of the sources."""
    top = tmp_path_factory.mktemp("wheel")
    source = top / "source"
    # the compiled modules are optional, and would take most of the time
    ignored = shutil.ignore_patterns("__pycache__", "*.pyx", "*.c", "*.so")
    for name in ("format", "scoutfs", "mount"):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=ignored)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "-w", top, source]
    subprocess.run(build, check=True, timeout=120)
    with zipfile.ZipFile(next(top.glob("*.whl"))) as archive:
        return archive.namelist()


def test_a_wheel_claims_one_top_level_name(wheel: list[str]) -> None:
    assert {name.partition("/")[0] for name in wheel if ".dist-info/" not in name} == {"scoutfs"}


def test_a_wheel_has_every_module_and_its_types(wheel: list[str]) -> None:
    modules = {path.relative_to(ROOT).as_posix() for top in ("format", "mount") for path in (ROOT / top).rglob("*.py")}
    assert modules
    assert {f"scoutfs/{name}" for name in modules} <= set(wheel)
    assert "scoutfs/py.typed" in wheel
    assert {"scoutfs/format/layout.pxd", "scoutfs/format/block_codec.pyi"} <= set(wheel)
