"""Results of every system call for files, with every type of path and of caller.

`python -m tests.conformance.posix DIRECTORY` runs all calls below a directory and prints the results as JSON, so
that two filesystems can be compared, see `differences`.  It covers the same subjects as pjdfstest: errors and their
precedence, modes and owners of new files, set-id and sticky bits, and changes of times.
"""

import argparse
import contextlib
import ctypes
import errno
import json
import os
import shutil
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

PROJECT = Path(__file__).parents[2]
OWNER, GROUP = 1001, 2001
CALLERS = {
    "root": (0, 0, []),
    "owner": (OWNER, GROUP, [GROUP]),
    "member": (1002, 2002, [GROUP]),
    "other": (1003, 2003, [2003]),
}
"""User, group and further groups by name of the caller."""
LONG = "l" * 255
PATHS = [
    *("file", "foreign", "empty", "full", "fifo", "device", "set-id", "missing", LONG, LONG + "l", "", "."),
    *("full/..", "file/", "empty/", "missing/", "missing/new", "file/new", "fifo/new", "full/inside", "full/new"),
    *("to-file", "to-file/", "to-file/new", "to-full", "to-full/", "to-full/inside", "to-nowhere", "to-nowhere/"),
    *("loop", "loop/new", "locked/inside", "locked/new", "read-only/inside", "read-only/new", "x/" * 2047 + "xx"),
    *("sticky/of-owner", "sticky/of-other", "sticky/empty", "sticky/new", "group/new", "group/inside"),
]
FLAGS = {
    "read": os.O_RDONLY,
    "write": os.O_WRONLY,
    "read and write": os.O_RDWR,
    "truncate": os.O_WRONLY | os.O_TRUNC,
    "create": os.O_WRONLY | os.O_CREAT,
    "create new": os.O_RDWR | os.O_CREAT | os.O_EXCL,
    "directory": os.O_DIRECTORY,
    "no link": os.O_NOFOLLOW,
    "path": os.O_PATH,
    "path, no link": os.O_PATH | os.O_NOFOLLOW,
}
NOW, OMIT = (1 << 30) - 1, (1 << 30) - 2
"""Special values of utimensat(2) for nanoseconds."""
_LIBC = ctypes.CDLL(None, use_errno=True)
_COARSE = 5
"""Clock that the kernel uses for file times."""


class _Timespec(ctypes.Structure):
    _fields_ = [("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long)]


def utimensat(path: str, atime: int, mtime: int) -> None:
    """Set times to 1000 s plus the given nanoseconds, or to the special values NOW and OMIT."""
    times = (_Timespec * 2)(_Timespec(1000, atime), _Timespec(1000, mtime))
    if _LIBC.utimensat(-100, os.fsencode(path), times, 0):
        raise OSError(ctypes.get_errno(), "utimensat")


def rename_with(old: str, new: str, flags: int) -> None:
    """Call renameat2(2)."""
    if _LIBC.renameat2(-100, os.fsencode(old), -100, os.fsencode(new), flags):
        raise OSError(ctypes.get_errno(), "renameat2")


def opened(flags: int, work: Callable[[int], object] = lambda fd: None) -> Callable[[str], object]:
    """Return a function that opens a path, uses the descriptor, and closes it."""

    def call(path: str) -> object:
        fd = os.open(path, flags | os.O_NONBLOCK, 0o6666)
        try:
            return work(fd)
        finally:
            os.close(fd)

    return call


CALLS: dict[str, Callable[[str], object]] = {
    **{f"open to {name}": opened(flags) for name, flags in FLAGS.items()},
    "write": opened(os.O_WRONLY, lambda fd: os.write(fd, b"new")),
    "append": opened(os.O_WRONLY | os.O_APPEND, lambda fd: os.write(fd, b"new")),
    "ftruncate": opened(os.O_RDWR, lambda fd: os.ftruncate(fd, 7)),
    "truncate": lambda path: os.truncate(path, 7),
    "truncate to the same": lambda path: os.truncate(path, 3),
    "truncate to less than nothing": lambda path: os.truncate(path, -1),
    "mkdir": lambda path: os.mkdir(path, 0o7777),
    "rmdir": os.rmdir,
    "unlink": os.unlink,
    "mkfifo": lambda path: os.mkfifo(path, 0o6644),
    "mknod a file": lambda path: os.mknod(path, stat.S_IFREG | 0o2755),
    "mknod a socket": lambda path: os.mknod(path, stat.S_IFSOCK | 0o777),
    "mknod a device": lambda path: os.mknod(path, stat.S_IFBLK | 0o600, os.makedev(7, 300)),
    "symlink": lambda path: os.symlink("file", path),
    "symlink to nothing": lambda path: os.symlink("", path),
    "link to": lambda path: os.link("file", path),
    "link to a directory": lambda path: os.link("empty", path),
    "link from": lambda path: os.link(path, "linked", follow_symlinks=False),
    "link from what it points to": lambda path: os.link(path, "linked", follow_symlinks=True),
    **{f"rename {name} to": lambda path, name=name: os.rename(name, path) for name in ("file", "full", "empty")},
    "rename a link to": lambda path: os.rename("to-file", path),
    "rename from": lambda path: os.rename(path, "renamed"),
    "rename to where nothing is": lambda path: rename_with("file", path, 1),
    "exchange with a file": lambda path: rename_with("file", path, 2),
    "exchange with a directory": lambda path: rename_with("full", path, 2),
    "rename with a whiteout to": lambda path: rename_with("file", path, 4),
    **{f"chmod {mode:o}": lambda path, mode=mode: os.chmod(path, mode) for mode in (0, 0o7777, 0o2755)},
    "chown to the owner": lambda path: os.chown(path, OWNER, -1),
    "chown to another": lambda path: os.chown(path, 1003, 2003),
    "chown to the group": lambda path: os.chown(path, -1, GROUP),
    "chown without user and group": lambda path: os.chown(path, -1, -1),
    "lchown to the group": lambda path: os.lchown(path, -1, GROUP),
    "utimensat now": lambda path: utimensat(path, NOW, NOW),
    "utimensat then": lambda path: utimensat(path, 5, 6),
    "utimensat modified now": lambda path: utimensat(path, OMIT, NOW),
    "utimensat accessed then": lambda path: utimensat(path, 5, OMIT),
    "utimensat nothing": lambda path: utimensat(path, OMIT, OMIT),
    "utimensat wrong": lambda path: utimensat(path, 10**9, 5),
    "setxattr": lambda path: os.setxattr(path, "user.new", b"value"),
    "setxattr that must exist": lambda path: os.setxattr(path, "user.new", b"value", os.XATTR_REPLACE),
    "setxattr of the trusted": lambda path: os.setxattr(path, "trusted.new", b"value"),
    "removexattr": lambda path: os.removexattr(path, "user.old"),
    "getxattr": lambda path: os.getxattr(path, "user.old").decode(),
    "listxattr": lambda path: sorted(os.listxattr(path)),
    "stat": lambda path: os.stat(path).st_mode,
    "lstat": lambda path: os.lstat(path).st_mode,
    "readlink": os.readlink,
    "list": lambda path: sorted(os.listdir(path)),
    **{f"access {mode}": lambda path, mode=mode: os.access(path, mode, effective_ids=True) for mode in (1, 2, 4, 6)},
}


class Refused(str):
    """Return the name of an error number."""


def build() -> None:
    """Create the test files in the current directory."""
    for name, mode in (("file", 0o644), ("foreign", 0o600), ("set-id", 0o6777)):
        _file(name, mode)
    os.chown("foreign", 1003, 2003)
    os.setxattr("file", "user.old", b"old")
    os.mkfifo("fifo")
    os.mknod("device", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    directories = {
        "empty": 0o755,
        "full": 0o777,
        "locked": 0o700,
        "read-only": 0o555,
        "sticky": 0o1777,
        "group": 0o2777,
    }
    for name in directories:
        os.mkdir(name)
        if name not in ("empty", "sticky"):
            _file(f"{name}/inside", 0o666)
    for name, owner in (("of-owner", OWNER), ("of-other", 1003)):
        _file(f"sticky/{name}", 0o666)
        os.chown(f"sticky/{name}", owner, -1)
    os.mkdir("sticky/empty")
    os.chown("sticky/empty", 1003, 2003)
    for name, target in (("file", "file"), ("full", "full"), ("nowhere", "missing")):
        os.symlink(target, f"to-{name}")
    os.symlink("loop", "loop")
    for name in ("file", "set-id", "fifo", "empty", "full"):
        os.chown(name, OWNER, GROUP)
    for name in ("locked", "sticky"):
        os.chown(name, 0, 0)
    os.chown("group", 0, GROUP)
    os.chmod("set-id", 0o6777)
    for name, mode in directories.items():
        os.chmod(name, mode)


def _file(name: str, mode: int) -> None:
    fd = os.open(name, os.O_CREAT | os.O_WRONLY)
    os.write(fd, b"old")
    os.close(fd)
    os.chmod(name, mode)


class Node(NamedTuple):
    """Visible properties of a file; `shown` must be the same on all filesystems."""

    shown: list[int]
    ino: int
    times: tuple[int, int]


def described() -> dict[str, Node]:
    """Return the properties of the current directory and of everything below."""
    found = {".": _node(".")}
    for directory, names, files in os.walk("."):
        found |= {path: _node(path) for path in (os.path.join(directory, name) for name in [*names, *files])}
    return found


def _node(path: str) -> Node:
    status = os.lstat(path)
    size = 0 if stat.S_ISDIR(status.st_mode) else status.st_size
    shown = [status.st_mode, status.st_nlink, status.st_uid, status.st_gid, size, status.st_rdev]
    return Node(shown, status.st_ino, (status.st_mtime_ns, status.st_ctime_ns))


def changes(before: dict[str, Node], after: dict[str, Node]) -> dict[str, Any]:
    """Return the changed properties by path; for times, only which of mtime and ctime has changed."""
    found: dict[str, Any] = dict.fromkeys(before.keys() - after.keys(), "gone")
    times = {node.ino: node.times for node in before.values()}
    for path, node in after.items():
        if node != before.get(path):
            changed = [new != old for new, old in zip(node.times, times.get(node.ino, ()))]
            found[path] = [*node.shown, *changed]
    return found


@contextlib.contextmanager
def as_caller(uid: int, gid: int, groups: list[int]) -> Iterator[None]:
    """Use the credentials of another caller for files."""
    os.setgroups(groups)
    os.setegid(gid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def outcome(call: str, path: str) -> Any:
    """Return the result of a call, or its error."""
    try:
        return CALLS[call](path)
    except OSError as error:
        return Refused(errno.errorcode[error.errno or 0])


def run(top: Path, step: int) -> dict[str, Any]:
    """Run each `step`th call in a fresh directory; return results and changes by caller, call and path."""
    found = {}
    os.umask(0o022)
    os.chdir(top)
    before: dict[str, Node] = {}
    for number, (call, path, caller) in enumerate(product(CALLS, PATHS, CALLERS)):
        if number % step:
            continue
        if not before:
            os.chdir(top)
            shutil.rmtree("tree", ignore_errors=True)
            os.mkdir("tree")
            os.chmod("tree", 0o777)
            os.chdir("tree")
            build()
            before = described()
            _tick()
        with as_caller(*CALLERS[caller]):
            result = outcome(call, path)
        # a failed call must change nothing; new names would be found after the next successful call
        after = (
            {path: _node(path) for path in before if os.path.lexists(path)}
            if isinstance(result, Refused)
            else described()
        )
        found[f"{caller}: {call} {path if len(path) < 30 else f'{path[:9]}... of {len(path)}'!r}"] = [
            result,
            changes(before, after),
        ]
        if after != before:
            before = {}
    os.chdir(top)
    shutil.rmtree("tree")
    return found


def _tick() -> None:
    """Wait until the clock for file times has advanced."""
    now = time.clock_gettime_ns(_COARSE)
    while time.clock_gettime_ns(_COARSE) == now:
        time.sleep(0.0005)


def differences(ours: Path, theirs: Path, step: int = 1, timeout: float = 7200.0) -> tuple[int, dict[str, str]]:
    """Run all calls below two directories; return their number, and the differences by call."""
    results = []
    for top in (ours, theirs):
        command = [sys.executable, "-m", "tests.conformance.posix", "--step", str(step), str(top.absolute())]
        done = subprocess.run(command, cwd=PROJECT, stdout=subprocess.PIPE, text=True, timeout=timeout, check=True)
        results.append(json.loads(done.stdout))
    one, other = results
    return len(one), {call: f"{one[call]} instead of {other[call]}" for call in one if one[call] != other[call]}


def main() -> int:
    """Print the results of all calls below a directory."""
    parser = argparse.ArgumentParser(prog="python -m tests.conformance.posix", description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--step", type=int, default=1, help="leave calls out: make only each STEPth")
    args = parser.parse_args()
    json.dump(run(args.directory, args.step), sys.stdout, indent=1)
    return 0


if __name__ == "__main__":
    sys.exit(main())
