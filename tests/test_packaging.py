"""The wheel that a host without a compiler builds: its files, and what it can do."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from scoutfs.mount.commands.requirements import compiled_modules
from tests import kernel_images

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[1]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder with the contents of a wheel that was built from a copy of the sources."""
    top = tmp_path_factory.mktemp("wheel")
    source = top / "source"
    ignored = shutil.ignore_patterns("__pycache__", "*.c", "*.so")
    for name in ("format", "scoutfs", "mount"):
        shutil.copytree(ROOT / name, source / name, symlinks=True, ignore=ignored)
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "-w", top, source]
    subprocess.run(build, check=True, timeout=120, env={**os.environ, "CC": "false"})
    with zipfile.ZipFile(next(top.glob("*.whl"))) as archive:
        archive.extractall(top / "installed")
    assert not list((top / "installed").rglob("*.so"))
    return top / "installed"


def run_in(installed: Path, directory: Path, program: str) -> subprocess.CompletedProcess[str]:
    """Run a Python program with the package of the wheel."""
    check = f"import scoutfs; assert scoutfs.__file__.startswith({str(installed)!r})\n"
    environment = {**os.environ, "PYTHONPATH": str(installed)}
    command = [sys.executable, "-c", check + program]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=200)


def test_a_wheel_claims_one_top_level_name(installed: Path) -> None:
    assert {path.name for path in installed.iterdir() if path.suffix != ".dist-info"} == {"scoutfs"}


def test_a_wheel_has_every_module_and_its_types(installed: Path) -> None:
    modules = {path.relative_to(ROOT) for top in ("format", "mount") for path in (ROOT / top).rglob("*.py")}
    assert modules
    others = ("py.typed", "format/layout.pxd", "format/block_codec.pyi", "format/block_codec.pyx")
    assert [name for name in (*modules, *others) if not (installed / "scoutfs" / name).exists()] == []


def test_a_mount_requires_the_modules_that_a_build_compiles() -> None:
    built = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["ext-modules"]
    assert dict(compiled_modules()).keys() == {module["name"] for module in built}
    assert all(module["optional"] for module in built)


def test_no_compiled_module_lists_exceptions_without_parentheses() -> None:
    """Cython reads `except A, B:` as `except A as B:`, without a warning."""
    clause = re.compile(r"^ *except +[\w.]+ *,.*", re.MULTILINE)
    assert [(name, found) for name, source in compiled_modules() for found in clause.findall(source.read_text())] == []


WITHOUT_A_MOUNT = """
import contextlib, io, os, sys
sys.modules["pyfuse3"] = None
from scoutfs import cli
from scoutfs.api import Filesystem

def run(*words):
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), write_through=True)) as output:
        try:
            status = cli.main(list(words))
        except SystemExit as end:
            status = end.code
    return status, output.buffer.getvalue().decode()

def succeeds(*words):
    status, output = run(*words)
    assert status == 0, (words, status, output)
    return output

assert "mkfs" in succeeds("--help")
for name in cli.COMMANDS:
    assert "example" in succeeds(name, "--help")

with open("new", "wb") as image:
    image.truncate(160 << 30)
succeeds("mkfs", "-Q", "0,127.0.0.1,23450", "new")
succeeds("fsck", "new")
assert "127.0.0.1" in succeeds("print", "new")
assert "127.0.0.1" in succeeds("quorum", "new")
succeeds("change-quorum-config", "--offline", "-Q", "0,127.0.0.2,23450", "new")
succeeds("df", "new")
succeeds("trim", "new")

assert run("fsck", "-y", "--offline", "m", "d")[0] == 1
succeeds("fsck", "m", "d")
assert "m0-00024" in succeeds("ls", "-m", "m", "d", "/shared")
succeeds("cp", "-m", "m", "d", "/shared/common", "copy")
with Filesystem.open("d", "m") as files, files.open("/shared/common") as file, open("copy", "rb") as copy:
    assert file.read() == copy.read() != b""
"""


def test_commands_that_need_no_mount_run_without_compiled_modules(installed: Path, tmp_path: Path) -> None:
    """The damage is that of docs/how-to/rescue.md, whose repair writes btree blocks."""
    metadata, _ = kernel_images.unpack_volume("multi3-M2_killed", tmp_path)
    with metadata.open("r+b") as file:
        file.seek(24872 * 65536)
        file.write(bytes(4))
    done = run_in(installed, tmp_path, WITHOUT_A_MOUNT)
    assert done.returncode == 0, done.stderr


MOUNT = "import sys; from scoutfs.mount.commands import mount; sys.exit(mount.main(['/dev/x', '/']))"
REFUSAL = "mount.scoutfs: this installation cannot mount: "


def test_a_mount_without_compiled_modules_refuses_in_one_line(installed: Path, tmp_path: Path) -> None:
    done = run_in(installed, tmp_path, MOUNT)
    remedy = "install the ScoutFS package, or run `make install` or `make setup` in the source tree"
    name, _ = next(compiled_modules())
    assert (done.returncode, done.stderr) == (2, f"{REFUSAL}{name} is not compiled: {remedy}\n")


def test_a_mount_with_unusable_compiled_modules_refuses_in_one_line(installed: Path, tmp_path: Path) -> None:
    broken = shutil.copytree(installed, tmp_path / "broken")
    for name, _ in compiled_modules():
        (broken / f"{name.replace('.', '/')}{EXTENSION_SUFFIXES[0]}").touch()
    done = run_in(broken, tmp_path, MOUNT)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert done.stderr.startswith(f"{REFUSAL}{broken}/scoutfs/")
