"""A restore makes every file that has a copy, or leaves a note that it has not (spec 08 §6.2)."""

import errno
import os
import resource
import shutil
import stat
import subprocess
import tracemalloc
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive.files.lock_files import FOLDER
from scoutfs.archive.restore import builder, new_inodes, restore
from scoutfs.archive.restore.builder import EARLIER_VERSION, NO_COPY, OTHER_CONTENTS
from scoutfs.archive.targets.targets import DirectoryTarget, TargetError
from tests.archive.written_catalog import (
    START,
    DirectoryVolume,
    WrittenCatalog,
    acl,
    copied,
    damage,
    deleted,
    directory,
    row,
    uncopied,
)


@pytest.fixture
def catalog(tmp_path: Path) -> WrittenCatalog:
    return WrittenCatalog(tmp_path / "target")


@pytest.fixture
def volume(tmp_path: Path, catalog: WrittenCatalog) -> DirectoryVolume:
    return DirectoryVolume(tmp_path / "volume", catalog)


# -- rows that contradict each other -----------------------------------------------------------------------------------


def test_rows_from_different_points_in_time_lose_no_file(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(directory(2, 3, "a"), copied(4, 2, "in-cycle"), copied(5, 1, "gone"), directory(7, 1, "removed"))
    catalog.append(directory(3, 2, "b"), copied(6, 9, "orphan"), deleted(5), deleted(7), copied(8, 7, "stale"))
    catalog.append(directory(10, 1, "taken"), copied(11, 10, "displaced"), directory(12, 1, "empty"))
    catalog.append(deleted(10), copied(13, 1, "taken"), deleted(12))
    assert sorted(volume.restore()) == [
        "lost+found/#10/displaced",
        "lost+found/#2/in-cycle",
        "lost+found/#9/orphan",
        "removed/stale",
        "taken",
    ]
    assert not (volume.root / "empty").exists()
    assert not volume.note("restore")


def test_the_loser_of_a_name_collision_is_renamed(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "f", 2), directory(4, 1, "d"), copied(5, 4, "a"))
    catalog.append(copied(3, 1, "f", 3), copied(6, 1, "d", 6), directory(7, 1, "d"), copied(8, 7, "b"))
    assert volume.restore() == {"f": 3, "f.~2~": 2, "d/a": 1, "d/b": 1, "d.~6~": 6}


def test_a_file_without_a_copy_is_restored_from_the_file_it_replaced(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "saved", 2))
    catalog.append(uncopied(3, 1, "saved"), deleted(2), uncopied(4, 1, "new"))
    assert volume.restore() == {"saved": 2}
    assert volume.problems == {"saved": EARLIER_VERSION, "new": NO_COPY}
    assert not volume.note("restore")


def test_the_last_current_record_wins_over_a_higher_version(catalog: WrittenCatalog, volume: DirectoryVolume):
    before_repair = copied(2, 1, "f", size=10, version=9)
    catalog.full(before_repair)
    catalog.append(copied(2, 1, "f", size=20, version=3))
    catalog.append(before_repair._replace(is_current=False))
    assert volume.restore() == {"f": 20}
    assert (volume.record("f").fsid, volume.record("f").ino) == (volume.fsid, (volume.root / "f").stat().st_ino)


# -- damage ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("harm", [damage, Path.unlink])
def test_earlier_rows_stand_in_for_a_damaged_object(catalog: WrittenCatalog, volume: DirectoryVolume, harm: Any):
    catalog.full(copied(2, 1, "kept"), copied(3, 1, "gone"))
    catalog.append(deleted(3))
    harm(catalog.full(copied(2, 1, "kept")))
    harm(newest := catalog.full(copied(2, 1, "kept")))
    assert volume.restore() == {"kept": 1}
    assert newest.name in volume.note("restore")["reason"]


def test_an_intact_full_catalog_needs_no_earlier_rows(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "gone"))
    catalog.full(copied(3, 1, "kept"))
    damage(catalog.append(copied(4, 1, "lost")))
    catalog.append()
    assert volume.restore() == {"kept": 1}
    assert volume.note("restore")


def test_the_catalog_of_the_previous_volume_is_the_fallback_after_adopt(
    catalog: WrittenCatalog, volume: DirectoryVolume
):
    catalog.full(directory(2, 1, "d"), copied(3, 2, "same", 3), copied(4, 2, "changed", 4))
    catalog.adopt()
    damage(catalog.full(directory(4, 1, "d"), copied(2, 4, "same", 3), copied(3, 4, "changed", 4)))
    catalog.append(directory(4, 1, "d"), copied(3, 4, "changed", 5))
    assert volume.restore() == {"d/same": 3, "d/changed": 5}


def test_a_later_run_completes_a_restore_once_the_last_object_is_back(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "a"))
    good = (last := catalog.append(copied(3, 1, "b"))).read_bytes()
    last.write_bytes(b"")
    assert volume.restore() == {"a": 1}
    assert last.name in volume.note("restore")["reason"]
    last.write_bytes(good)
    assert volume.restore() == {"a": 1, "b": 1}
    assert not volume.note("restore")


@pytest.mark.parametrize("harm", [Path.unlink, lambda pack: os.truncate(pack, 1100)])
def test_a_missing_pack_leaves_the_restore_incomplete(catalog: WrittenCatalog, volume: DirectoryVolume, harm: Any):
    catalog.full(lost := copied(2, 1, "lost", 2), copied(3, 1, "intact", 3))
    harm(catalog.pack_of(lost))
    for _ in range(2):
        assert volume.restore() == {"lost": 2, "intact": 3}
        assert list(volume.problems) == ["lost"]
        assert "its copy is missing" in volume.note("restore")["reason"]
    catalog.pack_of(lost).write_bytes(bytes(2048))
    volume.restore()
    assert not volume.note("restore")


def test_a_record_of_a_newer_version_leaves_the_restore_incomplete(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "f", record="unknown format"))
    assert volume.restore() == {}
    assert "newer version" in volume.note("restore")["reason"]


# -- time --------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("wrong", [1, START + 10**9])
@pytest.mark.parametrize("number", range(2, 8))
def test_a_single_wrong_timestamp_does_not_hide_any_version(
    catalog: WrittenCatalog, tmp_path: Path, number: int, wrong: int
):
    catalog.append(base=1)
    for size in range(2, 8):
        path = catalog.append(copied(2, 1, "f", size), **{"time": wrong} if size == number else {})
        os.utime(path, (0, 0))
    listed = restore.versions(DirectoryVolume(tmp_path / "listing", catalog), (b"f",), None, print)
    assert [version.size for version in listed] == list(range(2, 8))
    for version in listed:
        assert version.time == START + 60 * version.size or number in (version.size, 7)
        assert DirectoryVolume(tmp_path / str(version.size), catalog).restore(version.time) == {"f": version.size}


def test_copied_objects_without_a_timestamp_do_not_hide_later_objects(catalog: WrittenCatalog, volume: DirectoryVolume):
    for _ in range(9):
        os.utime(catalog.append(base=1, time=0), (0, START + 10**6))
    for size in (10, 11, 12):
        catalog.append(copied(2, 1, "f", size))
    assert volume.restore(START + 60 * 11) == {"f": 11}


# -- resuming and merging ----------------------------------------------------------------------------------------------


class Killed(BaseException):
    """The process has ended at a system call."""


class DyingOs:
    """The module `os` of a process that is killed after a number of calls, and so cannot clean up."""

    def __init__(self, calls: int) -> None:
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        if name.islower() and name != "close":
            self._calls -= 1
            if self._calls < 0:
                raise Killed
        return getattr(os, name)


def state(volume: DirectoryVolume) -> dict[str, tuple[Any, ...]]:
    found = {}
    for path in [volume.root, *volume.root.rglob("*")]:
        if path.name != FOLDER:
            it = path.lstat()
            names = os.listxattr(path, follow_symlinks=False)
            xattrs = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
            is_retained = path.is_file() and bool(volume.describe(it.st_ino).inode.retention)
            links = 0 if stat.S_ISDIR(it.st_mode) else it.st_nlink
            found[str(path.relative_to(volume.root))] = it.st_mode, links, it.st_mtime_ns, xattrs, is_retained
    return found


@pytest.mark.long
def test_a_restore_that_is_killed_at_any_call_resumes(catalog: WrittenCatalog, tmp_path: Path):
    shared = acl((1, 7, -1), (2, 7, 9), (4, 5, -1), (0x10, 5, -1), (0x20, 5, -1))
    acls = {"system.posix_acl_access": shared, "system.posix_acl_default": shared}
    linked = copied(4, 2, "first", retention=True)._replace(names=[[2, "first"], [3, "second"], [1, "third"]])
    symlink = row(5, stat.S_IFLNK | 0o777, (3, "symlink"), (1, "symlink"), target="nowhere")
    catalog.full(directory(2, 1, "a", xattrs=acls), directory(3, 2, "b"), linked, symlink)
    expected = {
        ".": (0o40755, 0, 1, {}, False),
        "a": (0o40755, 0, 2, acls, False),
        "a/b": (0o40755, 0, 3, {}, False),
        **dict.fromkeys(["a/first", "a/b/second", "third"], (0o100640, 3, 4, {}, True)),
        **dict.fromkeys(["a/b/symlink", "symlink"], (0o120777, 2, 5, {}, False)),
    }
    for calls in count():
        volume = DirectoryVolume(tmp_path / str(calls), catalog)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(builder, "os", dying := DyingOs(calls))
            patch.setattr(new_inodes, "os", dying)
            try:
                volume.restore()
                break
            except Killed:
                assert volume.note("restore")["reason"]
        volume.restore()
        assert (state(volume), volume.problems, volume.note("restore")) == (expected, {}, {}), calls
    assert calls > 50


def test_threads_keep_directories_links_warnings_and_failures_apart(
    catalog: WrittenCatalog, volume: DirectoryVolume, monkeypatch: pytest.MonkeyPatch
):
    def submit(pool: object, make: Any, *arguments: Any) -> SimpleNamespace:
        """Create the file as late as a thread could."""
        queued.append(name := arguments[2])
        return SimpleNamespace(result=lambda: os.close(-1) if name == b"fails" else make(*arguments))

    queued: list[bytes] = []
    monkeypatch.setattr(builder, "THREADS_AFTER", 0)
    monkeypatch.setattr(builder.ThreadPoolExecutor, "submit", submit)
    linked = copied(6, 3, "one")._replace(names=[[3, "one"], [3, "two"]])
    catalog.full(copied(2, 1, "a"), directory(3, 1, "b"), copied(4, 3, "c"), copied(5, 3, "fails"), linked)
    catalog.append(copied(7, 1, "saved"), copied(8, 1, "z"))
    catalog.append(uncopied(9, 1, "saved"), deleted(7))
    assert sorted(volume.restore()) == ["a", "b/c", "b/one", "b/two", "saved", "z"]
    assert queued == [b"a", b"c", b"fails", b"z"]
    assert volume.problems == {"b/fails": os.strerror(errno.EBADF), "saved": EARLIER_VERSION}
    assert volume.note("restore")
    assert (volume.root / "b").stat().st_mtime_ns == 3


def test_a_restore_resumes_with_the_catalog_that_it_began_with(catalog: WrittenCatalog, volume: DirectoryVolume):
    def fail(*_: object) -> None:
        raise TargetError("slow down", errno.EAGAIN)

    catalog.full(copied(2, 1, "f"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(builder.PackSizes, "problem", fail)
        with pytest.raises(TargetError):
            volume.restore()
    catalog.append(copied(2, 1, "renamed"))
    with pytest.raises(ScoutfsError, match="another time"):
        volume.restore(START + 10**6)
    assert volume.restore() == {"f": 1}
    with pytest.raises(ScoutfsError, match="--merge"):
        volume.restore()


@pytest.mark.parametrize("size", [0, 4])
def test_a_file_that_is_touched_between_two_runs_keeps_its_links(
    catalog: WrittenCatalog, volume: DirectoryVolume, size: int
):
    catalog.full(copied(2, 1, "a", size)._replace(names=[[1, "a"], [1, "b"]]))
    volume.restore()
    (volume.root / "b").unlink()
    (volume.root / "a").touch()
    volume.restore(merge=True)
    assert not volume.problems
    assert (volume.root / "a").samefile(volume.root / "b")


@pytest.fixture
def without_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out the comparison of existing files with their copies, which is tested on a mount."""
    monkeypatch.setattr("scoutfs.archive.restore.builder.TreeRestorer._take_over", lambda *arguments: None)


@pytest.mark.usefixtures("without_comparison")
def test_merge_overwrites_nothing_and_reports_the_copies_it_skips(catalog: WrittenCatalog, volume: DirectoryVolume):
    names = "same", "older", "missing"
    files = (copied(ino, 2, name, 4) for ino, name in enumerate(names, 3))
    catalog.full(directory(2, 1, "d"), *files, uncopied(6, 2, "new"), directory(7, 1, "link"), copied(8, 7, "below"))
    (rescued := volume.root / "d").mkdir(0o750)
    (volume.root / "link").symlink_to("d")
    for name in ("same", "older", "new"):
        (rescued / name).write_bytes(b"data")
    os.utime(rescued / "same", ns=(0, 3))
    with pytest.raises(ScoutfsError, match="--merge"):
        volume.restore()
    assert volume.restore(merge=True) == {"d/same": 4, "d/older": 4, "d/missing": 4, "d/new": 4}
    assert volume.problems == {"d/older": OTHER_CONTENTS, "link": "Not a directory"}
    assert ((rescued / "older").read_bytes(), rescued.stat().st_mode) == (b"data", 0o40750)
    (volume.root / "link").unlink()
    volume.restore(merge=True)
    assert "d/older" in volume.note("restore")["reason"]
    (rescued / "older").unlink()
    assert "link/below" in volume.restore(merge=True)
    assert not volume.note("restore")


def test_merge_does_not_change_the_owner_of_the_archive(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "f"))
    volume.restore()
    volume.set_note("head", number=2, volume="owner")
    (volume.root / "f").unlink()
    assert volume.restore(merge=True) == {"f": 1}
    assert volume.note("head")["volume"] == "owner"


@pytest.mark.usefixtures("without_comparison")
def test_merge_does_not_hard_link_to_a_file_created_by_a_user(catalog: WrittenCatalog, volume: DirectoryVolume):
    catalog.full(copied(2, 1, "a", 4)._replace(names=[[1, "a"], [1, "b"]]))
    (volume.root / "a").write_bytes(b"fake")
    os.utime(volume.root / "a", ns=(0, 2))
    volume.restore(merge=True)
    assert volume.record("b")


def test_files_do_not_follow_a_directory_that_is_moved_during_the_restore(
    catalog: WrittenCatalog, volume: DirectoryVolume
):
    def move(names: tuple[bytes, ...], problem: str) -> None:
        if names[-1] == b"inner":
            (volume.root / "d/a").rename(volume.root / FOLDER / "a")

    catalog.full(directory(2, 1, "d"), directory(3, 2, "a"), copied(4, 3, "inner"), copied(5, 2, "secret"))
    volume.report = move
    assert "d/secret" in volume.restore()


# -- size --------------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_a_deep_tree_needs_little_memory_and_few_descriptors(catalog: WrittenCatalog, volume: DirectoryVolume):
    depth = 1500
    catalog.full(*(directory(ino, ino - 1, "d" * 255) for ino in range(2, depth + 2)))
    sizes = []
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 20, limits[1]))
    tracemalloc.start()
    try:
        made = restore.restore(volume, volume.target.url, "", None, lambda names, _: sizes.append(len(b"".join(names))))
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        subprocess.run(["rm", "-rf", volume.root], check=True)  # too deep for shutil
    assert (made, volume.note("restore")) == (depth, {})
    assert max(sizes) <= 4096


def test_a_copy_of_the_target_has_the_same_times(catalog: WrittenCatalog, volume: DirectoryVolume, tmp_path: Path):
    catalog.full(copied(2, 1, "f", 1))
    catalog.append(copied(2, 1, "f", 2))
    mirror = shutil.copytree(catalog.path, tmp_path / "mirror", copy_function=shutil.copy)
    volume.target = DirectoryTarget(str(mirror), catalog.target.archive)
    assert volume.restore(START + 150) == {"f": 1}
    assert volume.policy.target == str(mirror)
