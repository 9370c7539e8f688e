"""Tests that the output of print equals the original's, byte for byte, for every recorded volume."""

import re
import time
from pathlib import Path

import pytest

from scoutfs.storage.device import Device
from tests import images, kernel_images
from tests.memory import MemoryIO
from tests.tools.printing import Printed, print_device

TEXTS = sorted(path.name.removesuffix(".print.txt") for path in images.DIRECTORY.glob("*.print.txt"))

# For an inode item of 160 bytes, the original reads the project from the 8 bytes after the value, which belong to the
# hash table or to another item. We print 0. Only the number in these lines may differ.
_OLD_INODE = re.compile(
    r"( vl 160\n    16\.\d+\.4\.0\.0\.0 \d+ -\n    inode: ino \d+ size \d+ version \d+ proj )\d+", re.ASCII
)


def print_recorded(name: str, **options: bool) -> Printed:
    io = MemoryIO({"m": images.load(name, "meta")})
    with Device.open("m", io=io) as device:
        return print_device(device, **options)


def without_short_inode_projects(text: str) -> str:
    return _OLD_INODE.sub(r"\g<1>0", text)


def assert_equal(text: str, expected: str) -> None:
    """Compare long texts line by line, because pytest's own comparison takes minutes."""
    if text == expected:
        return
    lines, expected_lines = text.split("\n"), expected.split("\n")
    for number, (line, expected_line) in enumerate(zip(lines, expected_lines, strict=False), 1):
        assert line == expected_line, f"line {number}"
    assert len(lines) == len(expected_lines)


def test_all_recorded_texts_are_present() -> None:
    assert len(TEXTS) == 18


@pytest.mark.parametrize("name", TEXTS)
def test_volumes_made_by_the_upstream_tools(name: str) -> None:
    printed = print_recorded(name)
    expected = (images.DIRECTORY / f"{name}.print.txt").read_text("ascii")
    assert_equal(printed.text, without_short_inode_projects(expected))
    assert printed.problems == []


def test_large_trees_are_left_out() -> None:
    printed = print_recorded("synthetic-all-structures", skip_likely_huge=True)
    assert_equal(printed.text, (images.DIRECTORY / "synthetic-all-structures.print-S.txt").read_text("ascii"))
    assert printed.problems == []


@pytest.mark.long
@pytest.mark.parametrize("name", kernel_images.VOLUMES)
def test_volumes_written_by_the_kernel_module(name: str, tmp_path: Path) -> None:
    image = kernel_images.unpack(name, "meta", tmp_path / "m")
    try:
        with Device.open(image) as device:
            started = time.process_time()
            printed = print_device(device)
            took = time.process_time() - started
    finally:
        # The images have up to 100 MB each, and pytest keeps its directories.
        image.unlink()
    expected = kernel_images.printed(name)
    assert_equal(printed.text, without_short_inode_projects(expected))
    assert printed.problems == []
    # Printing 7 MB takes about a second; much more time means a higher complexity.
    assert took < 20


def test_the_mask_hides_only_the_project_of_short_inodes() -> None:
    short = " vl 160\n    16.1.4.0.0.0 10 -\n    inode: ino 1 size 21 version 3 proj 77 nlink 3\n"
    assert without_short_inode_projects(short) == short.replace("proj 77", "proj 0")
    long = short.replace("vl 160", "vl 168")
    assert without_short_inode_projects(long) == long
