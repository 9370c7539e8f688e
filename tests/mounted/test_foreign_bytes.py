"""After the loss of recent changes, no file shows what another one has written to its former blocks."""

import errno
import json
import os

import pytest

from tests.fsck.corruption import LARGE, Corruption, blocks_below
from tests.mounted.cluster import Cluster, Volume
from tests.mounted.test_writing import FAST

OTHERS = 8
"""Number of further files: a report that is cut short would leave some out."""


def test_a_file_whose_stale_extents_point_to_freed_blocks_is_unreadable(cluster: Cluster):
    meta, data = str(cluster.image("meta", 8 << 30)), str(cluster.image("data", 8 << 30))
    volume = Volume(data, cluster.slot_addresses(1), meta)
    cluster.run("mkfs.scoutfs", "-A", "-Q", f"0,{volume.slots[0]}", meta, data)
    mount = cluster.mount(volume, 0, *FAST)
    for name in ("public", *(f"other{number}" for number in range(OTHERS))):
        (mount.directory / name).write_bytes(b"old" * 9000)
    ino = (mount.directory / "public").stat().st_ino
    mount.umount()
    mount = cluster.mount(volume, 0, *FAST)
    (mount.directory / "public").write_bytes(b"new" * 9000)
    mount.umount()
    c = Corruption(str(cluster.directory))
    (leaf,) = blocks_below(c, max(c.logs(), key=lambda log: log.max_item_seq).item_root)
    with open(meta, "r+b") as file:
        os.pwrite(file.fileno(), bytes(LARGE), leaf * LARGE)

    refused = cluster.run("scoutfs", "cat", "-m", meta, data, "/public", check=False)
    assert (refused.returncode, refused.stdout) == (1, "")
    doubted = cluster.run("scoutfs", "cat", "-m", meta, data, "/other0", check=False)
    assert (doubted.returncode, doubted.stdout) == (1, "old" * 9000)
    assert "/other0: the file may be older" in doubted.stderr
    target = cluster.directory / "rescued"
    copied = cluster.run("scoutfs", "cp", "-r", "--json", "-m", meta, data, "/", str(target), check=False)
    assert (json.loads(copied.stdout)["copied"], (target / "public").exists()) == (OTHERS, False)
    mount = cluster.mount(volume, None, "ro", "norecovery")
    assert (mount.directory / "other0").read_bytes() == b"old" * 9000
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (mount.directory / "public").read_bytes()
    mount.umount()

    lines = cluster.run("fsck.scoutfs", "-y", meta, data, check=False).stdout.splitlines()
    assert f"inode {ino} /public: older, lost_data" in lines
    assert sum(" /other" in line and line.endswith(": older") for line in lines) == OTHERS
    assert cluster.run("scoutfs", "cat", "-m", meta, data, "/public").stdout == "\0" * 27000
