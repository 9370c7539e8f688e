"""The mount option `norecall`, on a node whose neighbor runs the archive service."""

import mmap
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.api import MountedVolume
from tests.mounted.archive.site import MIB, Site, inode_of, read
from tests.mounted.cluster import cluster_in

REFUSAL = "No data available"
LIBC = "libc = ctypes.CDLL(None, use_errno=True); L = ctypes.c_long"
"""Code that gives access to the system calls that some Pythons lack."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    for cluster in cluster_in(tmp_path_factory.mktemp("norecall")):
        made = Site(cluster, "norecall").init()
        made.serve(cluster.mount(made.volume, None, "wait=60"))
        yield made


@pytest.fixture(scope="module")
def offline(site: Site) -> Path:
    """An offline program `a`, next to an online file `b`."""
    path, _ = site.file("tree/a")
    shutil.copy("/bin/ls", path)
    site.archive("release", path)
    path.with_name("b").write_text("needle\n")
    return path


def python(site: Site, path: Path, code: str) -> subprocess.CompletedProcess[str]:
    """Run code that has a descriptor for ioctls, the only kind for which a read can fail."""
    start = f"from os import *; import ctypes, mmap; {LIBC}; path = '{path}'; fd = open(path, O_ASYNC)"
    return site.cluster.run(sys.executable, "-Sc", f"{start}; {code}", check=False, timeout=20)


@pytest.mark.parametrize(
    "code",
    [
        "read(fd, 1)",
        "open(path, O_RDONLY)",
        "open(path, O_RDONLY | O_NONBLOCK | O_NOATIME)",
        "open(path, O_RDWR | O_CREAT)",
        "readv(open(path, O_ASYNC | O_DIRECT), [mmap.mmap(-1, 1 << 20)])",
        "sendfile(libc.memfd_create(b'', 0), fd, 0, 1 << 20)",
        (
            "assert libc.copy_file_range(fd, None, open(path[:-1], O_TMPFILE | O_WRONLY), None, L(1 << 20), 0) >= 0, "
            "strerror(ctypes.get_errno())"
        ),
        "execv(path, ['a'])",
        "write(open(path, O_WRONLY), b'x')",
        "write(open(path, O_ASYNC | O_RDWR), bytes(4096))",
        "open(path, O_WRONLY | O_APPEND)",
        "truncate(path, 1)",
    ],
)
def test_a_call_that_needs_offline_data_fails(site: Site, offline: Path, code: str):
    assert REFUSAL in python(site, offline, code).stderr
    assert REFUSAL in python(site, offline, "read(fd, 1)").stderr
    assert not inode_of(offline).online_blocks


@pytest.mark.parametrize(
    "flags",
    [
        mmap.MAP_SHARED,
        mmap.MAP_PRIVATE,
        pytest.param(mmap.MAP_SHARED | mmap.MAP_POPULATE, marks=pytest.mark.real_kernel),
    ],
)
def test_a_mapping_neither_shows_zeros_nor_spins(site: Site, offline: Path, flags: int):
    ends = {signal.SIGBUS, signal.SIGKILL} if flags & mmap.MAP_POPULATE else {signal.SIGBUS}
    assert -python(site, offline, f"mmap.mmap(fd, 0, {flags}, mmap.PROT_READ)[0]").returncode in ends


@pytest.mark.parametrize(
    "command", ["tar c a b | tar xC $0", "tar cS a b | tar xC $0", "cp a b $0", "grep -rh ne >$0/b"]
)
def test_programs_report_the_file_and_go_on(site: Site, offline: Path, tmp_path: Path, command: str):
    done = site.cluster.run("sh", "-c", f"cd {offline.parent}; {command}", str(tmp_path), check=False)
    assert REFUSAL in done.stderr
    assert (tmp_path / "b").read_text() == "needle\n"


def test_refusals_share_a_line_of_the_log(site: Site, offline: Path):
    def lines() -> int:
        python(site, offline, "read(fd, 1)")
        return (site.root / ".scoutfs/log").read_text().count("remount with recall")

    counts = [lines() for _ in range(4)]
    assert 0 < counts[-1] <= counts[0] + 1


def test_a_partly_offline_file_cannot_be_read_but_replaced(site: Site):
    path, data = site.file("part", 2 * MIB, "release")
    inode = inode_of(path)
    with MountedVolume(site.root) as volume:
        volume.stage(inode.ino, 0, data[: MIB + 4096], inode.data_version)
    done = subprocess.run(["cat", path], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (1, b"")
    path.write_bytes(b"new")
    assert read(path) == b"new"


def test_an_edit_in_place_leaves_an_offline_file_alone(site: Site):
    path, data = site.file("edited", 100_000, "release")
    assert REFUSAL in site.cluster.run("perl", "-pi", "-e", "s/a/b/", str(path), check=False).stderr
    site.archive("recall", path)
    assert read(path) == data


@pytest.mark.real_kernel
def test_an_offline_file_can_be_opened_for_update_if_that_truncates_it(site: Site):
    path, _ = site.file("updated", 100_000, "release")
    with open(path, "w+b") as file:
        file.write(b"new")
    assert read(path) == b"new"


@pytest.mark.parametrize("mode", ["rb", "ab"])
def test_a_file_that_is_released_while_it_is_open_is_recalled(site: Site, mode: str):
    path, data = site.file(f"open-{mode}", 100_000)
    with open(path, mode, buffering=0) as file:
        site.archive("release", path)
        assert not inode_of(path).online_blocks
        if mode == "rb":
            assert file.read() == data
        else:
            data += b"x" * file.write(b"x")
    assert read(path) == data


@pytest.mark.parametrize("uid", [0, 7])
def test_the_command_still_recalls(site: Site, uid: int):
    path, data = site.file(f"asked{uid}", 2 * MIB, "release")
    user = f"setpriv --reuid={uid} --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
    site.cluster.run(*user.split(), sys.executable, "-m", "scoutfs.cli", "archive", "recall", str(path))
    assert read(path) == data


def test_a_remount_changes_the_option_even_on_a_read_only_mount(site: Site):
    mount = site.cluster.mount(site.volume, None, "wait=60", "ro", name="backup")
    for number, (options, fails) in enumerate([("norecall", True), ("nodev", True), ("norecall,recall", False)]):
        site.file(f"remount{number}", action="release")
        site.cluster.run("mount.scoutfs", "-o", f"remount,ro,{options}", site.volume.device, str(mount.directory))
        assert ("norecall" in (mount.directory / ".scoutfs/options").read_text().split(",")) == fails
        assert python(site, mount.directory / f"remount{number}", "read(fd, 1)").returncode == fails


def test_an_edit_that_begins_with_a_rename_recalls_the_file(site: Site):
    """`fileinput` deletes the renamed file even if it cannot open it."""
    path, _ = site.file("edited")
    path.write_text("old\n")
    site.archive("release", path)
    edit = f"import fileinput\nfor line in fileinput.input('{path}', inplace=True): print(line.upper(), end='')"
    site.cluster.run(sys.executable, "-Sc", edit)
    assert path.read_text() == "OLD\n"
    site.archive("release", path)
    assert REFUSAL in site.cluster.run("sh", "-c", f"mv {path} {path}.1; cat {path}.1", check=False).stderr


def test_an_edit_through_a_symbolic_link_recalls_one_file(site: Site):
    path, _ = site.file("target")
    other, _ = site.file("unrelated", action="release")
    path.write_text("old\n")
    site.archive("release", path)
    link = path.with_name("symbolic")
    link.symlink_to(path)
    edit = f"import fileinput\nfor line in fileinput.input('{link}', inplace=True): print(line.upper(), end='')"
    assert REFUSAL in site.cluster.run(sys.executable, "-Sc", f"{edit}\nopen('{other}')", check=False).stderr
    assert (link.read_text(), path.read_text()) == ("OLD\n", "old\n")
