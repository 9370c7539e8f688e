"""The compiled part of a build.  pyproject.toml has all the rest.

CC, CPPFLAGS, CFLAGS and LDFLAGS apply.  SCOUTFS_TOOLS_ONLY=1 compiles nothing, see scripts/install-tools.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.dist_info import dist_info

TOP = Path.cwd()
sys.path.insert(0, str(TOP))

from scoutfs.mount.commands.requirements import compiled_modules  # noqa: E402

PYTHON = f"python{sysconfig.get_python_version()}"
type Missing = tuple[str, str, str]
"""A prerequisite, and its packages on Debian and on RHEL."""
HEADERS: tuple[Missing, ...] = (
    ("stdio.h", "libc6-dev", "glibc-devel"),
    ("Python.h", f"{PYTHON}-dev", f"{PYTHON}-devel"),
    ("linux/fuse.h", "linux-libc-dev", "kernel-headers"),
    ("libaio.h", "libaio-dev", "libaio-devel"),
)


def missing_for_modules() -> Iterator[Missing]:
    """Yield what this host lacks to compile our modules."""
    compiler = shlex.split(os.getenv("CC") or sysconfig.get_config_var("CC"))
    options = ["-I", sysconfig.get_path("include"), *shlex.split(os.getenv("CPPFLAGS", ""))]

    def accepts(source: str) -> bool:
        return succeeds(*compiler, *options, "-E", "-x", "c", "-", text=source)

    if accepts(""):
        yield from (header for header in HEADERS if not accepts(f"#include <{header[0]}>"))
    else:
        # Nothing shows which headers are there, so name the usual packages too.
        yield f"a C compiler ({compiler[0]})", "gcc libc6-dev libaio-dev", "gcc libaio-devel"


def missing_for_pyfuse3() -> Iterator[Missing]:
    """Yield what else this host lacks to compile pyfuse3, which has no wheels."""
    if not shutil.which("pkg-config"):
        yield "pkg-config", "pkg-config libfuse3-dev", "pkgconf-pkg-config fuse3-devel"
    elif not succeeds("pkg-config", "--exists", "fuse3"):
        yield "the headers of libfuse3", "libfuse3-dev", "fuse3-devel"


def succeeds(*command: str, text: str = "") -> bool:
    if not shutil.which(command[0]):
        return False
    return subprocess.run(command, input=text.encode(), capture_output=True).returncode == 0


def refuse(missing: list[Missing]) -> None:
    """Exit with advice if anything is missing."""
    if missing:
        names, debian, rhel = zip(*missing)
        sys.exit(
            f"ScoutFS cannot be compiled without {', '.join(names)}.\n"
            f"On Debian: apt install {' '.join(debian)}\n"
            f"On RHEL:   dnf install {' '.join(rhel)}\n"
            "For only the tools, which cannot mount, run this in the source tree: python scripts/install-tools"
        )


class CheckedMetadata(dist_info):
    """The step that pip runs before it builds any dependency, whose error would name no package."""

    def run(self) -> None:
        if self.distribution.ext_modules:
            refuse([*missing_for_modules(), *missing_for_pyfuse3()])
        super().run()


class ParallelBuild(build_ext):
    """The step that compiles.  setuptools would use threads, in which Cython gets only one processor."""

    def run(self) -> None:
        refuse([*missing_for_modules()])
        command = [sys.executable, "-B", TOP / "scripts/compile"]
        if self.inplace:
            subprocess.run(command, check=True)
            return
        built = Path(self.build_lib)
        # Python would prefer a module that an earlier version has left to its source.
        for module in built.rglob("*.so"):
            module.unlink()
        subprocess.run([*command, "--optimize"], cwd=built, check=True)
        for generated in built.rglob("*.c"):
            generated.unlink()


modules = [Extension(name, [str(source.relative_to(TOP))]) for name, source in compiled_modules()]
setup(
    ext_modules=[] if os.getenv("SCOUTFS_TOOLS_ONLY") == "1" else modules,
    cmdclass={"build_ext": ParallelBuild, "dist_info": CheckedMetadata},
)
