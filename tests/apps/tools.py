"""Programs that depend on details of POSIX and Linux: each works on one node, and its result is checked on another."""

import contextlib
import shutil
import tempfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.apps.application import Failed, run
from tests.mounted.cluster import cluster_in

_TARGET = "libx.so.1"
_SPEC = f"""\
Name: x
Version: 1
Release: 1
Summary: x
License: none
BuildArch: noarch
%description
x
%install
ln -s {_TARGET} %{{buildroot}}/libx.so
%files
/libx.so
"""
_TIMEOUT = 300


class Places(NamedTuple):
    """One directory as two nodes show it, and a directory outside of the volume."""

    here: Path
    there: Path
    local: Path


class Tool(NamedTuple):
    """Check of a program, which raises Failed, and the Debian packages that it needs."""

    check: Callable[[Places], None]
    packages: tuple[str, ...]


def try_tool(name: str, *, has_intent_log: bool = True) -> None:
    """Run a check of `TOOLS` on a new volume, and then fsck.  Raises Failed; the logs then stay."""
    directory = Path(tempfile.mkdtemp(prefix="scoutfs-tool.")).resolve()
    with contextlib.contextmanager(cluster_in)(directory) as cluster:
        volume = cluster.volume(1, has_intent_log=has_intent_log)
        mounts = [cluster.mount(volume, 0), cluster.mount(volume, None)]
        cluster.await_usable(mounts)
        (directory / "local").mkdir()
        try:
            TOOLS[name].check(Places(mounts[0].directory, mounts[1].directory, directory / "local"))
            _expect("errors of the nodes", "".join(mount.read("errors") for mount in mounts), "")
            cluster.umount_all(mounts)
            _expect("status of fsck", cluster.run("fsck.scoutfs", volume.device, check=False).returncode, 0)
        except Failed as error:
            raise Failed(f"{error}; logs: {directory}") from error
    shutil.rmtree(directory)


def _rpmbuild(places: Places) -> None:
    """Package a symbolic link; rpmbuild compares its size with the length of its target."""
    (places.here / "x.spec").write_text(_SPEC)
    _run("env", f"HOME={places.local}", "rpmbuild", "-D", f"_topdir {places.here}", "-bb", places.here / "x.spec")
    (package,) = (places.there / "RPMS/noarch").iterdir()
    listed = _run("rpm", "--dbpath", places.local, "-qp", "--qf", "[%{FILESIZES} %{FILELINKTOS}]", package)
    _expect("the package", listed, f"{len(_TARGET)} {_TARGET}")


def _libgit2(places: Places) -> None:
    """Add a symbolic link to an index; libgit2 reads as many bytes as its size says."""
    (places.here / "libx.so").symlink_to(_TARGET)
    add = "import pygit2; index = pygit2.init_repository('.').index; index.add('libx.so'); index.write()"
    _run("/usr/bin/python3", "-c", add, cwd=places.here)
    show = "import pygit2; git = pygit2.Repository('.'); print(git[git.index['libx.so'].id].data, git.status())"
    shown = _run("/usr/bin/python3", "-c", show, cwd=places.there)
    _expect("the blob and the status", shown, f"{_TARGET.encode()!r} {{'libx.so': 1}}\n")  # 1: new in the index


def _mkfs_btrfs(places: Places) -> None:
    """Make an image of a tree; mkfs.btrfs copies the size of a symbolic link into its inode."""
    (places.here / "tree").mkdir()
    (places.here / "tree/libx.so").symlink_to(_TARGET)
    _run("truncate", "--size=128M", places.here / "image")
    _run("mkfs.btrfs", "--rootdir", places.here / "tree", places.here / "image")
    _run("btrfs", "check", places.there / "image")
    items = _run("btrfs", "inspect-internal", "dump-tree", "--tree", "fs", places.there / "image").splitlines()
    sizes = [line.split(" size ")[1].split()[0] for line, after in pairwise(items) if "mode 120777" in after]
    _expect("the size of the link in the image", sizes, [str(len(_TARGET))])


def _exchange(places: Places) -> None:
    """Replace a directory atomically, by the call that `mv --exchange` makes; Debian 12 lacks that option."""
    for name in ("current", "next"):
        (places.here / name).mkdir()
        (places.here / name / "version").write_text(name)
    _expect("the version before", (places.there / "current/version").read_text(), "current")
    call = "import ctypes, sys; sys.exit(ctypes.CDLL(None).renameat2(-100, b'next', -100, b'current', 2))"
    _run("/usr/bin/python3", "-c", call, cwd=places.here)
    _expect("the version afterwards", (places.there / "current/version").read_text(), "next")


def _podman(places: Places) -> None:
    """Keep Podman's storage on the volume: import an image, change a container, commit it, and run the result."""
    root, storage = places.local / "root", places.here / "storage"
    for directory in ("bin", "data/directory"):
        (root / directory).mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin")
    for name in ("changed", "moved", "removed", "directory/hidden"):
        (root / "data" / name).write_text("old\n")
    _run("tar", "-C", root, "-cf", places.local / "root.tar", ".")

    def podman(*words: object) -> str:
        directories = "--root", storage, "--runroot", places.local / "run", "--tmpdir", places.local / "tmp"
        drivers = "--storage-driver=overlay", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"
        return _run("podman", *directories, *drivers, *words)

    def in_container(image: str, script: str) -> str:
        # the default limits are more than a restricted test machine may grant
        options = "--network=none", "--ulimit=nofile=1024", "--ulimit=nproc=1024"
        return podman(
            "run", f"--name=of-{image}", *options, "--workdir=/data", image, "/bin/busybox", "sh", "-c", script
        )

    try:
        podman("import", places.local / "root.tar", "base")
        changes = "echo new >> changed && mv moved renamed && rm -r removed directory && mkdir directory"
        kind = in_container("base", f"{changes} && awk '$2 == \"/\" {{ print $3 }}' /proc/mounts")
        _expect("the root filesystem of the container", kind, "overlay\n")
        podman("commit", "of-base", "committed")
        found = in_container("committed", "find . | sort && cat changed").split()
        _expect("the committed files", found, [".", "./changed", "./directory", "./renamed", "old", "new"])
    finally:
        podman("rm", "--all", "--force")
        podman("rmi", "--all", "--force")
    _expect("the layers that are left", list(places.there.glob("storage/overlay/*/diff")), [])


def _run(*command: object, cwd: Path | None = None) -> str:
    return run("timeout", _TIMEOUT, *command, quiet=False, cwd=cwd)


def _expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failed(f"{what}: {found!r}, not {expected!r}")


TOOLS = {
    "tools-rpmbuild": Tool(_rpmbuild, ("rpm",)),
    "tools-libgit2": Tool(_libgit2, ("python3-pygit2",)),
    "tools-btrfs": Tool(_mkfs_btrfs, ("btrfs-progs",)),
    "tools-exchange": Tool(_exchange, ("python3",)),
    "tools-podman": Tool(_podman, ("busybox-static", "podman", "runc")),
}
