"""The sdist of this checkout."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]


def build_sdist(directory: Path) -> Path:
    """Build the sdist from a copy of the sources in `directory`, and return its path."""
    ignored = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "*.c", "*.so", "build", "dist", "tests")
    source = shutil.copytree(ROOT, directory / "checkout", symlinks=True, ignore=ignored)
    program = "import sys, setuptools.build_meta as backend; backend.build_sdist(sys.argv[1])"
    subprocess.run([sys.executable, "-P", "-c", program, directory], cwd=source, check=True, timeout=200)
    shutil.rmtree(source)
    return next(directory.glob("*.tar.gz"))
