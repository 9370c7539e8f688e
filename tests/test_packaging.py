"""The sdist, and what a host without a compiler gets from it.  `test_pip_installation.py` has the full build."""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from scoutfs.mount.commands.requirements import compiled_modules
from tests import kernel_images
from tests.sdist import ROOT, build_sdist

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder with the contents of the sdist."""
    top = tmp_path_factory.mktemp("sdist")
    with tarfile.open(build_sdist(top)) as archive:
        archive.extractall(top / "unpacked")
    return next((top / "unpacked").iterdir())


def pip(*words: str | Path, **settings: str) -> subprocess.CompletedProcess[str]:
    """Run a command of pip that builds our package, without the index."""
    command = [sys.executable, "-m", "pip", *words, "--no-index", "--no-deps", "--no-build-isolation"]
    return subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, timeout=200)


@pytest.fixture(scope="module")
def installed(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder with the contents of the wheel that `scripts/install-tools` builds."""
    top = tmp_path_factory.mktemp("wheel")
    done = pip("wheel", "-w", top, source, CC="false", SCOUTFS_TOOLS_ONLY="1")
    assert done.returncode == 0, done.stderr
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


def test_the_sdist_has_what_a_distribution_needs(source: Path) -> None:
    folders = ("docs/man", "scripts/systemd", "scripts/packages", "scripts/packages/debian")
    needed = [path.relative_to(ROOT) for folder in folders for path in (ROOT / folder).iterdir()]
    needed += map(Path, ("Makefile", "CHANGELOG.md", "LICENSE", "scripts/constraints.txt"))
    assert [path for path in needed if not (source / path).exists()] == []
    assert all(os.access(source / "scripts" / name, os.X_OK) for name in ("install", "completion", "bundle-python"))


@pytest.mark.parametrize(
    ("settings", "missing", "packages"),
    [
        ({"CC": "/nonexistent/cc"}, "a C compiler (/nonexistent/cc)", "gcc libc6-dev libaio-dev"),
        ({"CPPFLAGS": "-nostdinc"}, "libaio.h", "linux-libc-dev libaio-dev"),
        ({"PKG_CONFIG_LIBDIR": "/nonexistent", "PKG_CONFIG_PATH": ""}, "the headers of libfuse3", "libfuse3-dev"),
    ],
    ids=["compiler", "headers", "libfuse"],
)
def test_pip_names_what_is_missing_before_it_builds_anything(
    source: Path, settings: dict[str, str], missing: str, packages: str
) -> None:
    done = pip("install", "--dry-run", source, **settings)
    assert done.returncode == 1
    assert f" {missing}.\n" in done.stderr
    assert re.search(rf"apt install .*{packages}\n", done.stderr)
    assert "python scripts/install-tools" in done.stderr


def test_the_extras_of_the_previous_release_can_still_be_named(source: Path) -> None:
    done = pip("install", "--dry-run", f"{source}[watch,progress,metrics,keys,s3,completion]")
    assert done.returncode == 0, done.stderr


def test_install_tools_asks_pip_for_everything_but_pyfuse3(source: Path, tmp_path: Path) -> None:
    (tmp_path / "pip.py").write_text("import os, sys; print(os.environ['SCOUTFS_TOOLS_ONLY'], *sys.argv[1:])")
    command = [sys.executable, source / "scripts/install-tools"]
    libraries, package = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60).splitlines()
    assert "crc32c" in libraries
    assert "pyfuse3" not in libraries
    assert package == f"1 install --no-deps {source}"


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
    remedy = "install ScoutFS again with pip or from its package; in a checkout, run `make setup`"
    name, _ = next(compiled_modules())
    assert (done.returncode, done.stderr) == (2, f"{REFUSAL}{name} is not compiled: {remedy}\n")


def test_a_mount_with_unusable_compiled_modules_refuses_in_one_line(installed: Path, tmp_path: Path) -> None:
    broken = shutil.copytree(installed, tmp_path / "broken")
    for name, _ in compiled_modules():
        (broken / f"{name.replace('.', '/')}{EXTENSION_SUFFIXES[0]}").touch()
    done = run_in(broken, tmp_path, MOUNT)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert done.stderr.startswith(f"{REFUSAL}{broken}/scoutfs/")
