"""Everyday programs as workloads of `daily`, and their input files.

The groups of work run in the order of their definitions, in one directory, and use the files of earlier work.
"""

import os
import random
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import dataclass, replace
from pathlib import Path

from comparison import FAST_ROOT_MODE


@dataclass(frozen=True)
class Work:
    """A shell command that handles `count` times `unit`.

    Besides `VARIABLES`, it can use $SOURCE for the input files, and $OTHER for its directory on another host.
    """

    what: str
    command: str
    count: int
    unit: str = "file"
    preparation: str = ""
    """Command that runs first, and is not measured."""
    needs: tuple[str, ...] = ()
    """Programs that not every host has."""
    target: float | None = None
    """Minimum speed, relative to ext4."""
    max_requests: float | None = None
    """Target for the FUSE requests per unit."""
    root_mode: int = FAST_ROOT_MODE


FILES = 5000
PART_FILES = 500
"""Number of files in each top directory of the tree."""
C_FILES, HEADERS = 20, 60
LARGE_MIB = 256
STATS, INSERTS, TURNS = 20_000, 60, 40

VARIABLES = {
    "PYTHON": os.path.realpath(sys.executable),
    "LIBRARY": sysconfig.get_path("stdlib"),
    "IMPORT": """
import argparse, asyncio, decimal, email.mime.multipart, http.server, json, logging.handlers, unittest, xml.dom.minidom
""",
    "STAT": f"""
import os, sys
for path in [sys.argv[1] + line.strip() for line in sys.stdin] * {STATS // PART_FILES}:
    os.lstat(path)
""",
    "INSERT": f"""
import sqlite3
database = sqlite3.connect("database", isolation_level=None)
database.execute("CREATE TABLE IF NOT EXISTS rows (data)")
for _ in range({INSERTS}):
    database.execute("INSERT INTO rows VALUES (1)")
""",
    "TURNS": f"""
import os, sys
here, there = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY), os.open(sys.argv[2], os.O_RDONLY)
for number in range({TURNS}):
    os.pwrite(here, b"%8d" % number, 0)
    assert int(os.pread(there, 8, 0)) == number
""",
}
"""Environment of the commands: Python, its library, and programs for it."""

_PACKAGES = "asyncio collections concurrent email html http importlib json logging re unittest urllib xml"
_IMPORT = 'PYTHONPATH=$PWD/lib $PYTHON -Sc "$IMPORT"'
_INSTALL = f"mkdir lib; (cd $LIBRARY; cp -RL *.py {_PACKAGES} $OLDPWD/lib); {_IMPORT}; {_IMPORT}"
"""Installation of a library.  The first import writes its bytecode, and the second reads that."""
_STATUS = "git -C clone status"
_RSYNC = "rsync -a $SOURCE/tree/ tree/"
_GREP = "grep -rc abc tree"
_STAT = '$PYTHON -Sc "$STAT" {} < $SOURCE/list'

_IMPORTS = Work("Python imports", _IMPORT, 1, "run", _INSTALL, target=0.7)
_BUILD = Work(
    "C build",
    "make -s -C project",
    C_FILES,
    preparation="rm -rf project; cp -r $SOURCE/project .",
    needs=("make", "cc"),
    target=0.8,
)
_STATS = Work(
    "stat by absolute path",
    _STAT.format("$PWD/tree/"),
    STATS,
    "call",
    "ls -lR tree/part0",
    target=0.8,
    max_requests=0.01,
)


def _with_default_root(work: Work) -> Work:
    """Return the same work on a volume whose root directory still has the mode that mkfs gave it."""
    what = f"{work.what}, without chmod g="
    return replace(work, what=what, root_mode=0o755, target=None, max_requests=None)


FIRST = (
    Work("tar x", "tar xf $SOURCE/tree.tar", FILES),
    Work("cp -a", "cp -a tree/part[0-3] copy", 4 * PART_FILES, preparation="mkdir copy"),
    Work(
        "cp -a, 4 processes",
        "echo tree/part[4-7] | xargs -n 1 -P 4 cp -a -t copies",
        4 * PART_FILES,
        preparation="mkdir copies",
    ),
    Work("git clone", "git clone -q --no-hardlinks $SOURCE clone", FILES, needs=("git",)),
    # Git reads all files that have changed in the same second as its index.
    Work("git status, repeated", _STATUS, FILES, preparation=f"sleep 1; {_STATUS}; {_STATUS}", needs=("git",)),
)
AFTER_PAUSE = (
    Work("git status", _STATUS, FILES, needs=("git",), target=0.6, max_requests=0.2),
    Work("rsync, nothing to do", _RSYNC, FILES, preparation=_RSYNC, needs=("rsync",), target=0.75),
    Work("du", "du -s copy copies", 8 * PART_FILES),
    _IMPORTS,
)
"""Work that follows one common pause.  Each uses other files, so that none fills the caches for the next."""
WARM = (
    replace(_with_default_root(_IMPORTS), preparation=_IMPORT),
    _BUILD,
    _with_default_root(_BUILD),
    _STATS,
    _with_default_root(_STATS),
    replace(_STATS, what="stat through a symbolic link", command=_STAT.format("link/"), preparation="ln -s tree link"),
    Work("ls -lR, repeated", "ls -lR tree", FILES, preparation="ls -lR tree"),
    Work("grep -r, cached", _GREP, FILES, preparation=_GREP),
    Work("grep > file", "grep -av needle $SOURCE/tree.tar > lines", FILES),
    Work("SQLite inserts", '$PYTHON -Sc "$INSERT"', INSERTS, "insert"),
    Work("write here, read on another node", '$PYTHON -Sc "$TURNS" turns $OTHER/turns', TURNS, "turn"),
    Work("cp and sync of a large file", "cp $SOURCE/large .; sync large", LARGE_MIB, "MiB"),
    # last, because the node deletes the inodes afterwards, in the background
    Work("rm -r", "rm -r copy", 4 * PART_FILES),
)
COLD = (
    Work("dd from a large file, uncached", "dd if=large of=/dev/null bs=1M status=none", LARGE_MIB, "MiB"),
    Work("grep -r, uncached", _GREP, FILES),
)
"""Work on a filesystem that has just been mounted."""


def make_sources(source: Path) -> None:
    """Fill an empty directory with the input files, and make it a Git repository of the tree if Git is installed."""
    names = make_archive(source, FILES)
    (source / "list").write_text("".join(f"{name}\n" for name in names[:PART_FILES]))
    (source / "large").write_bytes(random.Random(1).randbytes(1 << 20) * LARGE_MIB)
    _make_project(source / "project")
    if shutil.which("git", path=os.defpath):
        commit = "git -c gc.auto=0 -c user.name=a -c user.email=a@example.org commit -qm tree"
        _run(source, "git init -q", "git add tree", commit, "git repack -qad --window=0")


def make_archive(source: Path, files: int) -> list[str]:
    """Create `tree`, with text files of a median size of 3 KiB in ten parts, and `tree.tar`; return their paths."""
    chance = random.Random(1)
    words = [chance.randbytes(3).hex() + (" " if number % 8 else "\n") for number in range(999)]
    text = " ".join(chance.choices(["abc", *words], k=150_000))
    names = [f"part{nr * 10 // files}/module{nr // 100}/unit{nr // 14}/file{nr}.c" for nr in range(files)]
    for name in names:
        start, size = chance.randrange(500_000), min(int(chance.lognormvariate(8, 1.2)), 400_000)
        (source / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        (source / "tree" / name).write_text(text[start : start + size])
    # tar stores only whole seconds, and rsync must find the same times.
    _run(source, "find tree -exec touch -d 2020-01-01 {} +", "tar cf tree.tar tree")
    return names


def _run(source: Path, *commands: str) -> None:
    subprocess.run(["sh", "-ec", "\n".join(commands)], cwd=source, env={"PATH": os.defpath}, check=True, timeout=300)


def _make_project(top: Path) -> None:
    """Create a C program whose headers are in three directories, which the compiler searches by absolute paths."""
    for number in range(HEADERS):
        header = top / f"include{number % 3}/h{number}.h"
        header.parent.mkdir(parents=True, exist_ok=True)
        header.write_text(f"int f{number}(int);\n")
    includes = "#include <stdio.h>\n" + "".join(f"#include <h{number}.h>\n" for number in range(HEADERS))
    for number in range(C_FILES):
        function = f"f{number}" if number else "main"
        (top / f"c{number}.c").write_text(f"{includes}int {function}(int x) {{ return x; }}\n")
    (top / "Makefile").write_text(
        "CFLAGS = $(addprefix -I,$(abspath $(wildcard include*)))\nc0: $(patsubst %.c,%.o,$(wildcard *.c))\n"
    )
