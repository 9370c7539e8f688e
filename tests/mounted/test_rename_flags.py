"""RENAME_EXCHANGE and RENAME_WHITEOUT on two nodes, compared with the host's filesystem (spec 06 §3.6)."""

import contextlib
import itertools
import os
import stat
import struct
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from scoutfs.client.volume.attempts import KERNEL_CLOCK
from scoutfs.files.namespace.rename import RenameFlag
from tests.conformance.posix import rename_with
from tests.mounted.cluster import Mount, at_once, cluster_in, wait_until
from tests.mounted.test_writing import assert_undamaged

PATHS = ("file", "dir/hard", "dir/other", "link", "dir", "dir/below", "dir/below/deep", "empty", "missing")


@pytest.fixture(scope="module")
def mounts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Mount]]:
    """Two nodes of a volume, which fsck checks at the end."""
    with contextlib.contextmanager(cluster_in)(tmp_path_factory.mktemp("renames")) as cluster:
        volume = cluster.volume(1)
        both = [cluster.mount(volume, 0), cluster.mount(volume, None)]
        cluster.await_usable(both)
        yield both
        assert [mount.read("errors") for mount in both] == ["", ""]
        cluster.umount_all(both)
        assert_undamaged(volume)


def make_tree(top: Path) -> None:
    (top / "dir/below").mkdir(parents=True)
    (top / "empty").mkdir()
    for name in ("file", "dir/other", "dir/below/deep"):
        (top / name).write_text(name)
    os.link(top / "file", top / "dir/hard")
    (top / "link").symlink_to("nowhere")


def described(top: Path) -> dict[str, object]:
    """Return all that programs see of a tree, from listings and from lookups."""
    found: dict[str, object] = {name: os.path.lexists(top / name) for name in PATHS}
    directories = [top]
    for directory in directories:
        found[f"{directory.relative_to(top)}/"] = directory.stat().st_nlink
        for entry in list(os.scandir(directory)):
            path, status = Path(entry.path), os.lstat(entry.path)
            is_directory = stat.S_ISDIR(status.st_mode)
            assert (entry.inode(), entry.is_dir(follow_symlinks=False)) == (status.st_ino, is_directory)
            contents = path.read_text() if stat.S_ISREG(status.st_mode) else None
            size = None if is_directory else status.st_size
            found[str(path.relative_to(top))] = status.st_mode, status.st_nlink, status.st_rdev, size, contents
            directories += [path] * is_directory
    return found


def outcome(top: Path, old: str, new: str, flags: int) -> int | None:
    try:
        rename_with(str(top / old), str(top / new), flags)
    except OSError as error:
        return error.errno
    return 0


@pytest.mark.parametrize("flags", [RenameFlag.EXCHANGE, RenameFlag.WHITEOUT], ids=lambda flags: flags.name)
def test_each_pair_of_paths_has_the_same_results_as_on_the_host(mounts: list[Mount], tmp_path: Path, flags: RenameFlag):
    if tmp_path.stat().st_nlink != 2:
        pytest.skip("the filesystem of the host counts links of directories in its own way")
    pairs = {f"{flags.name}-{number}": pair for number, pair in enumerate(itertools.permutations(PATHS, 2))}
    here, there = (mount.directory for mount in mounts)
    for top, name in itertools.product((tmp_path, here), pairs):
        make_tree(top / name)
    # both nodes cache names, attributes and listings
    for top, name in itertools.product((there, here), pairs):
        described(top / name)
    for name, pair in pairs.items():
        assert outcome(here / name, *pair, flags) == outcome(tmp_path / name, *pair, flags), pair
    for top, (name, pair) in itertools.product((here, there), pairs.items()):
        assert described(top / name) == described(tmp_path / name), pair


def test_an_exchange_sets_the_times(mounts: list[Mount]):
    top = mounts[0].directory / "times"
    make_tree(top)

    def times(*names: str) -> list[tuple[int, int]]:
        return [(status.st_ctime_ns, status.st_mtime_ns) for status in map(os.stat, (top / name for name in names))]

    before = times("file", "dir/below", ".", "dir")
    made = time.clock_gettime_ns(KERNEL_CLOCK)
    wait_until(lambda: time.clock_gettime_ns(KERNEL_CLOCK) > made, "a tick of the clock for file times")
    assert outcome(top, "file", "dir/below", RenameFlag.EXCHANGE) == 0
    after = times("dir/below", "file", ".", "dir")
    changes = [(new[0] > old[0], new[1] > old[1]) for old, new in zip(before, after)]
    assert changes == [(True, False), (True, False), (True, True), (True, True)]


def test_exchanges_on_two_nodes_lose_no_file_and_hide_no_name(mounts: list[Mount]):
    names = ["a", "b", "dir/c"]
    tops = [mount.directory / "racing" for mount in mounts]
    (tops[0] / "dir").mkdir(parents=True)
    for name in names:
        (tops[0] / name).write_text(name)

    def exchange(top: Path, old: str, new: str) -> None:
        for _ in range(25):
            assert outcome(top, old, new, RenameFlag.EXCHANGE) == 0
            assert sorted(os.listdir(top)) == ["a", "b", "dir"]

    at_once(partial(exchange, tops[0], "a", "b"), partial(exchange, tops[1], "b", "dir/c"))
    first, second = ([(top / name).read_text() for name in names] for top in tops)
    assert (first, sorted(first)) == (second, names)


CHANGES = """
mv link moved; rm -r dir; mkdir dir; rmdir empty; echo more >> file; chmod 700 program
rm sticky/mine; echo again > sticky/mine; rmdir sticky/directory; mkdir sticky/directory
exec 3< replaced; echo new > new; mv new replaced; chmod 600 /proc/self/fd/3 || true
find . -printf '%p %y %m %U\\n' | sort; cat file sticky/mine replaced
"""
CAP_NET_RAW = struct.pack("<5I", 0x02000000, 1 << 13, 0, 0, 0)
"""Value of security.capability, see capabilities(7)."""
CALLERS = {
    "root": (0, []),
    "root of a container": (0, ["--bounding-set=-all"]),
    "user": (65534, ["--reuid=65534", "--regid=65534", "--clear-groups"]),
}


@pytest.mark.parametrize("caller", CALLERS)
def test_a_volume_is_the_upper_layer_of_an_overlay(mounts: list[Mount], tmp_path: Path, caller: str):
    """The overlay works with the credentials of its mounter, which /proc does not show."""
    if "overlay" not in Path("/proc/filesystems").read_text():
        pytest.skip("needs overlayfs")
    uid, privileges = CALLERS[caller]
    lower, merged, plain = tmp_path / "lower", tmp_path / "merged", tmp_path / "plain"
    upper, work = (mounts[0].directory / f"{name} of {caller}" for name in ("upper", "work"))
    for directory in (merged, upper, work):
        directory.mkdir()
    for top in (lower, plain):
        make_tree(top)
        (top / "sticky/directory").mkdir(parents=True)
        (top / "sticky/mine").touch()
        (top / "program").write_text("code")
        (top / "replaced").write_text("old")
        for path in (top, upper, *top.rglob("*")):
            os.lchown(path, uid, uid)
        os.setxattr(top / "program", "security.capability", CAP_NET_RAW)
        os.chown(top / "sticky", 0, 0)
        (top / "sticky").chmod(0o1777)
    options = f"lowerdir={lower},upperdir={upper},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", merged], check=True, timeout=60)
    try:
        command = ["setpriv", *privileges, "sh", "-ec", CHANGES]
        assert subprocess.check_output(command, cwd=merged, timeout=60) == subprocess.check_output(command, cwd=plain)
    finally:
        subprocess.run(["umount", merged], check=True, timeout=60)
    assert stat.S_ISCHR((mounts[1].directory / upper.name / "link").lstat().st_mode)
    assert os.getxattr(upper / "program", "security.capability") == CAP_NET_RAW
    os.truncate(upper / "program", len("code"))
    assert "security.capability" not in os.listxattr(upper / "program")
