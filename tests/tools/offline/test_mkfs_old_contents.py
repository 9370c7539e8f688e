"""Devices whose contents mkfs keeps or erases: mounted ones, old volumes and other filesystems."""

import os
import re
import shutil
import struct
import subprocess
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.fencing.registration import Registration
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.storage import Device, Sharing, Volume
from tests import kernel_images
from tests.images import load, unpack_volume
from tests.keys.rings import without_key
from tests.loops import loop_device, needs_loop_devices
from tests.memory import Image
from tests.tools.offline.test_contents import EMPTY_DOS_TABLE, make_ext4, needs_blkid
from tests.tools.offline.test_mkfs import MIB, SLOT, mkfs_runs
from tests.tools.recorded import FSID, set_identity, sparse

pytestmark = needs_blkid


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """Change to an empty directory for each test, and give new volumes a fixed identity."""
    set_identity(monkeypatch)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("twice", [("m", "m"), ("m", "./m"), ("m", "link")])
def test_one_device_given_twice(twice, capsys):
    sparse("m", 128 * MIB)
    os.symlink("m", "link")
    _, err = mkfs_runs(capsys, "-A", *SLOT, *twice, status=1)
    text = "given for both metadata and data: give it only once for a volume on one device"
    assert err == f"{twice[1]}: {text}\nscoutfs: mkfs failed: Invalid argument (22)\n"


@pytest.mark.parametrize("force", [(), ("-f",)])
@pytest.mark.parametrize("held", ["m", "d"])
def test_a_live_mount_is_refused_even_with_force(held, force, capsys):
    meta, data = unpack_volume("v2-3slot", Path())
    before = Image.of_file(meta), Image.of_file(data)
    with Device.open(held, writable=True, sharing=Sharing.SHARED):
        _, err = mkfs_runs(capsys, "-A", *force, *SLOT, "m", "d", status=1)
    if held == "m" or force:
        kind = "meta" if held == "m" else "data"
        assert err == (
            f"failed to open {kind} dev '{held}': Device or resource busy (16): is in use by a live mount or another"
            " tool on this host\nscoutfs: mkfs failed: Device or resource busy (16)\n"
        )
    assert (Image.of_file(meta), Image.of_file(data)) == before


@needs_loop_devices
@pytest.mark.parametrize("force", [(), ("-f",)])
def test_a_mounted_filesystem_is_refused_even_with_force(force, capsys):
    sparse("e", 64 * MIB)
    make_ext4("e")
    os.mkdir("mnt")
    with loop_device(Path("e")) as path:
        subprocess.run(["mount", "-t", "ext4", path, "mnt"], check=True, timeout=60)
        try:
            _, err = mkfs_runs(capsys, "-A", *force, *SLOT, path, status=1)
        finally:
            subprocess.run(["umount", "mnt"], check=True, timeout=60)
    text = "is in use by the kernel of this host: mounted, swap, or part of another device"
    text += ", or opened exclusively by a program"
    assert err == (
        f"failed to open device '{path}': Device or resource busy (16): {text}\n"
        "scoutfs: mkfs failed: Device or resource busy (16)\n"
    )


def _run_slot(slot: int) -> None:
    """Write a quorum block to `slot` of `m` as of a running mount."""
    block = QuorumBlock(int(FSID, 16), slot).updated(Event.BEGIN, 0x1122, 7, 1)
    with open("m", "r+b") as file:
        file.seek((17 + slot) * 4096)
        file.write(block.build())


def test_a_volume_that_may_be_mounted_elsewhere(capsys):
    unpack_volume("v2-3slot", Path())
    _run_slot(1)
    _, err = mkfs_runs(capsys, "-A", *SLOT, "m", "d", status=1)
    assert err == (
        "m: appears to contain an existing ScoutFS superblock\n"
        "m: a node in quorum slot 1 could still be running\n"
        "scoutfs: mkfs failed: Invalid argument (22)\n"
    )
    os.truncate("d", os.path.getsize("m"))
    for devices in (("m", "d"), ("d", "m")):
        _, err = mkfs_runs(capsys, "-A", "-f", *SLOT, *devices, status=1)
        assert "may be mounted on other hosts (0000000000001122 at " in err
    _, err = mkfs_runs(capsys, "-A", "-ff", *SLOT, "m", "d")
    assert "warning: m: a node in quorum slot 1 could still be running\n" in err
    _, err = mkfs_runs(capsys, "-A", "-f", *SLOT, "m", "d")
    assert "could still be running" not in err


def test_force_needs_each_recorded_node_to_be_dead(capsys, monkeypatch, tmp_path):
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    for role in ("meta", "data"):
        kernel_images.unpack("multi3-M1_busy3", role, tmp_path / role)
    arguments = ("-A", "-f", *SLOT, "meta", "data")
    crashed, *others = re.findall(r"(\w{16}) at ", mkfs_runs(capsys, *arguments, status=1)[1])
    assert cli.main(["confirm-dead", "-m", "meta", *others]) == 0
    assert re.findall(r"(\w{16}) at ", mkfs_runs(capsys, *arguments, status=1)[1]) == [crashed]
    with Volume.open("data", "meta") as volume:
        Registration.create(fsid=volume.fsid, rid=int(crashed, 16)).release(clean=False)
    mkfs_runs(capsys, *arguments)


def test_force_overwrites_an_old_volume_completely(capsys):
    """All blocks of the new volume equal those on empty devices."""
    meta, data = unpack_volume("v2-15slot", Path())
    _run_slot(1)
    with without_key():
        mkfs_runs(capsys, "-A", "-ff", "--no-intent-log", *SLOT, "m", "d")
    assert Image.of_file(meta) == load("v2-1slot", "meta")
    assert Image.of_file(data) == load("v2-1slot", "data")


def _blkid(path: str) -> str:
    return subprocess.run(["/usr/sbin/blkid", "-p", path], capture_output=True, text=True, timeout=60).stdout


def _make_old_contents() -> None:
    """Make an ext4 filesystem on `m` and a partition table on `d`."""
    sparse("m", 128 * MIB)
    sparse("d", 64 * MIB)
    make_ext4("m")
    with open("d", "r+b") as file:
        file.write(EMPTY_DOS_TABLE)
    assert "ext4" in _blkid("m")
    assert "dos" in _blkid("d")


def test_force_over_another_filesystem_erases_its_signatures(capsys):
    """Otherwise, `mount DEVICE` would find the old filesystem."""
    _make_old_contents()
    _, err = mkfs_runs(capsys, "-A", "-f", *SLOT, "m", "d")
    assert "signature" not in err
    assert "partition table" not in err
    assert not re.search("ext4|dos", _blkid("m") + _blkid("d"))
    Volume.open("d", "m").close()


def test_a_signature_at_the_end_of_a_single_device(capsys):
    """The superblock of a software RAID (md, version 1.0) is 8 KiB before the end, in no part of the new volume."""
    sparse("v", 256 * MIB)
    with open("v", "r+b") as file:
        offset = 256 * MIB - 8192
        file.seek(offset)
        fields = 0xA92B4EFC, 1, offset // 512, offset // 512  # magic, version, size of the data, own sector
        file.write(struct.pack("<2I128x2Q64xI", *fields, sum(fields)))
    assert "linux_raid_member" in _blkid("v")
    mkfs_runs(capsys, "-A", "-f", "-d", "64M", *SLOT, "v")
    assert "linux_raid_member" not in _blkid("v")


def test_force_reports_remaining_signatures(capsys, monkeypatch):
    """Without wipefs, nothing is erased."""
    _make_old_contents()
    found = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name, **options: None if name == "wipefs" else found(name, **options))
    _, err = mkfs_runs(capsys, "-A", "-f", *SLOT, "m", "d")
    assert err.endswith(
        "warning: m: there is still a signature of ext4; `wipefs -a -t ext4 m` removes it\n"
        "warning: d: there is still a partition table (dos)\n"
    )
