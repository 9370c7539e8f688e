"""`scripts/constraints.txt` has an exact version of everything that a build or a test installs."""

import re
import tomllib
from importlib import metadata
from itertools import chain
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
LOCK = (ROOT / "scripts/constraints.txt").read_text()
ADVICE = "run make lock"


def locked_versions() -> dict[str, str]:
    """Return the versions for this Python by package name.  Fails for any other line, such as a URL."""
    versions = {}
    for line in LOCK.splitlines():
        if not line.startswith("#"):
            assert re.fullmatch(r"[\w.-]+==[\w.]+( ; .*)?", line), line
            pin = Requirement(line)
            if pin.marker is None or pin.marker.evaluate():
                versions[canonicalize_name(pin.name)] = next(iter(pin.specifier)).version
    return versions


def test_every_declared_dependency_has_its_locked_version_as_its_lower_bound() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = [
        declared["build-system"]["requires"],
        declared["project"]["dependencies"],
        *declared["dependency-groups"].values(),
    ]
    versions = locked_versions()
    for requirement in (Requirement(line) for line in chain.from_iterable(lists) if isinstance(line, str)):
        version = versions.get(canonicalize_name(requirement.name))
        assert version is not None, f"{requirement} is not locked: {ADVICE}"
        assert version in requirement.specifier, f"{requirement} is locked at {version}: {ADVICE}"
        assert f">={version}" in map(str, requirement.specifier), f"{requirement} is tested at {version}: {ADVICE}"


def test_the_installed_packages_are_the_locked_ones_and_need_no_others() -> None:
    versions = locked_versions()
    installed = {canonicalize_name(package.name): package for package in metadata.distributions()}
    for name in installed.keys() & versions.keys():
        assert installed[name].version == versions[name], f"{name}: run make setup"
    for name in installed.keys() & versions.keys():
        for requirement in map(Requirement, installed[name].requires or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
                assert canonicalize_name(requirement.name) in versions, f"{name} needs {requirement}: {ADVICE}"


def test_every_program_from_conda_forge_has_a_locked_version() -> None:
    sources = [*(ROOT / "tests").rglob("*.py"), *filter(Path.is_file, (ROOT / "scripts/bench").iterdir())]
    used = {name for path in sources for name in re.findall(r'conda_program\("([\w-]+)"', path.read_text())}
    script = (ROOT / "scripts/test-kubernetes").read_text()
    used |= set(re.findall(r"conda-program --locked ([\w-]+)", script))
    assert used == set(re.findall(r"^# conda: ([\w-]+)=[\d.]+$", LOCK, re.MULTILINE))
