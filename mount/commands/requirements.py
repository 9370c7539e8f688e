"""A check that this installation is able to mount, which takes pyfuse3 and all compiled modules.

The check runs before every mount, and during `make setup` and `make install` (docs/internals/design.md#speed).
"""

import errno
import os
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import scoutfs
from scoutfs.errors import ScoutfsError

_BUILD = "install ScoutFS again with pip or from its package; in a checkout, run `make setup`"


class CannotMount(ScoutfsError):
    """The error raised when the installation lacks something that is required for mounting."""

    def __init__(self, problem: str, remedy: str = _BUILD) -> None:
        super().__init__(f"this installation cannot mount: {problem}: {remedy}", errno.ENOPKG)


def check_installation() -> None:
    """Check the prerequisites for mounting, and import the code of the mount process.  Raises CannotMount."""
    if sys.byteorder != "little":
        remedy = "mount on another host, or read the volume with `scoutfs cp -r [-m META] DEVICE / TARGET`"
        raise CannotMount("the host is big-endian", remedy)
    try:
        import_module("pyfuse3")
    except ModuleNotFoundError:
        raise CannotMount("pyfuse3 is not installed") from None
    except ImportError as error:
        raise CannotMount(str(error), "install libfuse3, on Debian with `apt install fuse3`") from None
    modules = dict(compiled_modules())
    for name, source in modules.items():
        if not any(source.with_suffix(suffix).exists() for suffix in EXTENSION_SUFFIXES):
            raise CannotMount(f"{name} is not compiled")
    try:
        for name in ("scoutfs.mount.session.setup", *modules):
            import_module(name)
    except ImportError as error:
        raise CannotMount(str(error)) from None


def compiled_modules() -> Iterator[tuple[str, Path]]:
    """Yield (module name, source path) for each Cython module: the .pyx files, and the .py files that have a .pxd."""
    top = Path(scoutfs.__file__).parent
    for directory, subdirectories, files in os.walk(top, followlinks=True):
        subdirectories[:] = sorted(name for name in subdirectories if name != "__pycache__")
        for file in sorted(files):
            if file.endswith(".pyx") or (file.endswith(".py") and f"{file[:-3]}.pxd" in files):
                source = Path(directory, file)
                yield ".".join(source.relative_to(top.parent).with_suffix("").parts), source


if __name__ == "__main__":
    try:
        check_installation()
    except CannotMount as refusal:
        sys.exit(str(refusal))
