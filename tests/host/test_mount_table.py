"""Parser of the mount table."""

import os
from pathlib import Path

import pytest

from scoutfs.host.mount_table import MountEntry, metadata_path, mount_of, mount_table, mounted_at

TABLE = """\
22 28 0:21 / /proc rw,nosuid shared:12 - proc proc rw
28 1 254:1 / / rw,relatime shared:1 - ext4 /dev/vda1 rw,errors=remount-ro
40 28 0:52 / /mnt/a\\040b rw,relatime shared:33 master:2 - fuse.scoutfs /dev/loop\\0407 rw,user_id=0
41 28 0:53 / /mnt/a\\040b rw,relatime - fuse.scoutfs /dev/loop8 rw,user_id=0
42 28 0:54 / /mnt/tab\\011new\\012line\\134040\\043 rw - tmpfs none rw
"""


def test_table():
    entries = mount_table(TABLE)
    assert [entry.target for entry in entries] == ["/proc", "/", "/mnt/a b", "/mnt/a b", "/mnt/tab\tnew\nline\\040#"]
    assert entries[2] == MountEntry(40, "0:52", "/", "/mnt/a b", "fuse.scoutfs", "/dev/loop 7", "rw,user_id=0", 28)
    assert entries[1].type == "ext4"


def test_an_older_mount_that_was_moved_on_top_is_the_topmost():
    entries = mount_table("30 40 0:50 / /mnt rw - tmpfs none rw\n40 28 0:52 / /mnt rw - fuse.scoutfs /dev/loop7 rw\n")
    assert mounted_at("/mnt", entries).type == "tmpfs"
    assert mount_of("/mnt/file", entries).type == "tmpfs"


def test_the_topmost_mount_is_returned():
    entries = mount_table(TABLE)
    assert mounted_at("/mnt/a b", entries).mount_id == 41
    assert mounted_at("/mnt", entries) is None


def test_the_real_table_has_a_root():
    assert mounted_at("/") is not None


@pytest.mark.parametrize("name", ["a\rb", "a\fb", "a\x1eb", "a\x85b", "a\u2028b", os.fsdecode(b"a\xffb")])
def test_names_that_look_like_the_end_of_a_line(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    path = tmp_path / "mountinfo"
    path.write_bytes(os.fsencode(f"40 28 0:52 / /mnt/{name} rw - tmpfs none rw\n" + TABLE))
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", path)
    entries = mount_table()
    assert [entry.target for entry in entries[:2]] == [f"/mnt/{name}", "/proc"]
    assert len(entries) == 6


@pytest.mark.parametrize(
    ("options", "path"),
    [
        ("acl,metadev_path=/dev/m,ro", "/dev/m"),
        ('metadev_path="/a,b\\040c"', "/a,b c"),
        ("acl", ""),
        ("other_metadev_path=/x", ""),
    ],
)
def test_the_metadata_device_in_options(options: str, path: str) -> None:
    assert metadata_path(options) == path
