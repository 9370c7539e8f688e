"""Directories that another node moves, on real mounts (kernel-caches §5)."""

import contextlib
import ctypes
import os
import shutil
import time
from functools import partial
from pathlib import Path

import pytest

from scoutfs.files.namespace.rename import RenameFlag
from scoutfs.mount.kernel_cache.moved_directories import TIMEOUT
from tests.mounted.cluster import Cluster, at_once, wait_until
from tests.mounted.memory import memory_mount

_AT_FDCWD = -100


@pytest.fixture
def tops(cluster: Cluster) -> list[Path]:
    """Mount points of two nodes."""
    volume = cluster.volume(1, loop=False)
    return [cluster.mount(volume, slot, "wait=60").directory for slot in (0, None)]


def exchange(one: Path, other: Path) -> None:
    assert ctypes.CDLL(None).renameat2(_AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), RenameFlag.EXCHANGE) == 0


def test_a_working_directory_has_moved_when_the_rename_returns(tops: list[Path]) -> None:
    here, there = tops
    for path in ("a/work/below", "b/other", "b/empty"):
        (there / path).mkdir(parents=True)
    with contextlib.chdir(here / "a/work/below"):

        def assert_is_in(path: str) -> None:
            assert Path.cwd() == here / path / "below"
            assert os.stat("../..").st_ino == (there / path).parent.stat().st_ino

        for old, new in ("a/work", "a/renamed"), ("a/renamed", "b/moved"), ("b/moved", "b/empty"):
            (here / new).exists()
            (there / old).rename(there / new)
            assert_is_in(new)
            (there / old / "below").mkdir(parents=True)
            assert_is_in(new)
        for first, second in ("b/empty", "a/work"), ("b/other", "a/work"):
            exchange(there / first, there / second)
        assert_is_in("b/other")
        (there / "b").rename(there / "a/b")
        assert_is_in("a/b/other")


@pytest.mark.parametrize("how", ["rmdir", "rename"])
def test_a_removed_working_directory_loses_its_path(tops: list[Path], how: str) -> None:
    here, there = tops
    for path in ("a/work", "next"):
        (there / path).mkdir(parents=True)

    def has_no_path() -> bool:
        try:
            return not os.getcwd()
        except FileNotFoundError:
            return True

    with contextlib.chdir(here / "a/work"):
        if how == "rmdir":
            shutil.rmtree(there / "a")
            (there / "a/work").mkdir(parents=True)
        else:
            (there / "next").rename(there / "a/work")
        wait_until(has_no_path, "the notice", TIMEOUT)
    assert (here / "a/work").stat().st_ino == (there / "a/work").stat().st_ino


def test_two_nodes_that_move_each_others_directories_do_not_wait_for_each_other(tops: list[Path]) -> None:
    for path in ("a/0", "a/1", "b"):
        (tops[0] / path).mkdir(parents=True)

    def move(number: int) -> None:
        places = [tops[number] / parent / str(number) for parent in "ab"]
        for _ in range(20):
            begun = time.monotonic()
            places[0].rename(places[1])
            assert time.monotonic() - begun < TIMEOUT
            places.reverse()

    with contextlib.ExitStack() as stack:
        for number in (0, 1):
            stack.callback(os.close, os.open(tops[1 - number] / "a" / str(number), os.O_PATH))
        at_once(partial(move, 0), partial(move, 1))


def test_a_lookup_finds_a_moved_directory_under_the_name_of_another_without_a_pause(tmp_path: Path) -> None:
    """No notice is sent, as by an earlier release."""
    with memory_mount(tmp_path / "mnt", 1 << 20, "older-kernel") as mount:
        mount.tell("skip group")
        site, staging = mount.directory / "site", mount.directory / "staging"
        for directory in site / "live", staging / "next":
            directory.mkdir(parents=True)
            (directory / "index").write_text(directory.name)
        inos = site.stat().st_ino, staging.stat().st_ino
        mount.tell("lose", inos[0], 0)
        mount.tell("rename", inos[0], "live", inos[0], "previous")
        mount.tell("rename", inos[1], "next", inos[0], "live")
        mount.tell("grant", inos[0])
        begun = time.monotonic()
        assert (site / "live/index").read_text() == "next"
        assert time.monotonic() - begun < TIMEOUT
