"""Tests of the detection of existing filesystems and partition tables."""

import errno
import os
import shutil
import struct
import subprocess
import sys

import pytest
from crc32c import crc32c

from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.storage import Device, DeviceError
from scoutfs.storage.signatures import probe
from scoutfs.tools.offline.contents import check_empty, has_super_block, running_node_warnings
from tests.faults import BadSectors
from tests.images import load, unpack
from tests.loops import loop_device, needs_loop_devices
from tests.memory import Image, MemoryIO

needs_blkid = pytest.mark.skipif(
    not shutil.which("blkid", path=f"{os.environ['PATH']}:/usr/sbin:/sbin"), reason="needs blkid"
)
pytestmark = needs_blkid

EMPTY_DOS_TABLE = (
    bytes(446) + bytes.fromhex("00 20 21 00 83 28 20 08 00 08 00 00 00 70 00 00") + bytes(48) + b"\x55\xaa"
)

BTRFS = struct.pack("<16xQ8x8s72xI3948x", 65536, b"_BHRfS_M", 4096)
"""Btrfs superblock without its checksum (the first 32 bytes), which newer releases of blkid verify."""


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "image"
    with path.open("wb") as image:
        image.truncate(16 << 20)
    return path


def put(path, offset, data):
    with path.open("r+b") as image:
        image.seek(offset)
        image.write(data)


def make_ext4(path):
    if not shutil.which("mkfs.ext4", path="/usr/sbin:/sbin:/usr/bin"):
        pytest.skip("needs mkfs.ext4")
    subprocess.run(
        ["mkfs.ext4", "-q", "-F", str(path)], check=True, timeout=60, env={"PATH": "/usr/sbin:/sbin:/usr/bin"}
    )


def refusal(path, **options):
    with Device.open(path, **options) as device, pytest.raises(ScoutfsError) as caught:
        check_empty(device)
    return str(caught.value), caught.value.errno


def test_an_empty_device(file):
    with Device.open(file) as device:
        check_empty(device)
        assert probe(device) == {}


def test_a_filesystem(file):
    make_ext4(file)
    assert refusal(file) == (f"{file}: appears to contain an existing ext4 superblock", errno.EPERM)


def test_a_partition_table(file):
    put(file, 0, EMPTY_DOS_TABLE)
    assert refusal(file) == (f"{file}: appears to contain a partition table (dos)", errno.EPERM)


@pytest.mark.parametrize(
    ("offset", "block", "kind"),
    [
        (65536, crc32c(BTRFS).to_bytes(32, "little") + BTRFS, "btrfs"),
        (0, b"LUKS\xba\xbe\0\2" + bytes(4088), "crypto_LUKS"),
    ],
    ids=["btrfs", "LUKS"],
)
def test_other_signatures(file, offset, block, kind):
    put(file, offset, block)
    assert refusal(file) == (f"{file}: appears to contain an existing {kind} superblock", errno.EPERM)


def test_a_path_that_looks_like_an_option(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with open("-p", "wb") as image:
        image.truncate(1 << 20)
    with Device.open("-p") as device:
        check_empty(device)


@pytest.mark.parametrize("role", ["meta", "data"])
def test_scoutfs(tmp_path, role):
    path = unpack("v2-3slot", role, tmp_path / "x")
    assert refusal(path) == (f"{path}: appears to contain an existing ScoutFS superblock", errno.EINVAL)


def test_a_damaged_superblock_is_detected(file):
    put(file, 65540, bytes.fromhex("8b423c10"))
    assert refusal(file) == (f"{file}: appears to contain an existing ScoutFS superblock", errno.EINVAL)


def test_an_unreadable_superblock(file):
    with Device.open(file, io=BadSectors(range(65536, 65537))) as device:
        with pytest.raises(DeviceError, match="reading 4096 bytes at 65536: Input/output error"):
            check_empty(device)


def test_a_device_that_is_too_small(file):
    os.truncate(file, 65536)
    with (
        Device.open(file) as device,
        pytest.raises(DeviceError, match="beyond the end at 65536, the device is too small"),
    ):
        check_empty(device)


@needs_loop_devices
def test_recent_writes_to_a_loop_device_are_detected(file):
    with loop_device(file) as path:
        with Device.open(path, writable=True) as device:
            check_empty(device)
            device.write(0, EMPTY_DOS_TABLE + bytes(4096 - 512))
            with pytest.raises(ScoutfsError, match=r"partition table \(dos\)"):
                check_empty(device)


@pytest.fixture
def fake_blkid(tmp_path, monkeypatch):
    """Install a fake blkid that runs the given Python code."""

    def install(code):
        program = tmp_path / "bin" / "blkid"
        program.parent.mkdir()
        program.write_text(f"#!{sys.executable}\n{code}")
        program.chmod(0o755)
        monkeypatch.setenv("PATH", str(program.parent))

    return install


def test_a_newer_blkid_detects_scoutfs(tmp_path, fake_blkid):
    path = unpack("v2-3slot", "meta", tmp_path / "x")
    fake_blkid("print('DEVNAME=x\\nUUID=1\\nTYPE=scoutfs_meta\\nUSAGE=filesystem')")
    assert refusal(path) == (f"{path}: appears to contain an existing ScoutFS superblock", errno.EINVAL)


def test_blkid_that_fails(file, fake_blkid):
    fake_blkid("import sys; print('no\\nluck', file=sys.stderr); sys.exit(4)")
    assert refusal(file) == (f"{file}: blkid failed: no luck", errno.EIO)


def test_blkid_with_an_ambivalent_result(file, fake_blkid):
    fake_blkid("import sys; sys.exit(8)")
    assert refusal(file) == (f"{file}: appears to contain several superblocks or partition tables", errno.EPERM)


def test_blkid_that_hangs(file, fake_blkid, monkeypatch):
    monkeypatch.setattr("scoutfs.storage.signatures.TIMEOUT", 0.2)
    fake_blkid("import time; time.sleep(60)")
    assert refusal(file) == (f"{file}: blkid did not finish within 0.2 s", errno.ETIMEDOUT)


def test_without_blkid(file, monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda *args, **options: None)
    text, code = refusal(file)
    assert text.startswith(f"{file}: cannot check for existing contents: blkid (util-linux) is not installed")
    assert code == errno.ENOENT


def running(image: Image, slot: int, *events: Event) -> None:
    block = QuorumBlock(0x0123456789ABCDEF, slot)
    for event in events:
        block = block.updated(event, 0x1122, 7, 1)
    image.write((17 + slot) * 4096, block.build())


def test_running_nodes_are_detected():
    image = load("v2-3slot", "meta")
    io = MemoryIO({"m": image})
    assert running_node_warnings(Device.open("m", io=io)) == []
    running(image, 0, Event.BEGIN, Event.END)
    running(image, 2, Event.BEGIN, Event.TERM)
    running(image, 3, Event.BEGIN)
    assert running_node_warnings(Device.open("m", io=io)) == ["m: a node in quorum slot 2 could still be running"]
    image.write(19 * 4096, b"garbage")
    assert running_node_warnings(Device.open("m", io=io)) == []
    assert has_super_block(Device.open("m", io=io))


def test_data_devices_have_no_running_nodes():
    image = load("v2-3slot", "data")
    running(image, 0, Event.BEGIN)
    assert running_node_warnings(Device.open("d", io=MemoryIO({"d": image}))) == []


def test_the_refusal_of_a_volume_names_running_nodes(tmp_path):
    image = load("v2-3slot", "meta")
    running(image, 1, Event.BEGIN)
    path = unpack("v2-3slot", "meta", tmp_path / "x")
    put(path, 18 * 4096, image.read(18 * 4096, 4096))
    text, _ = refusal(path)
    assert text.splitlines() == [
        f"{path}: appears to contain an existing ScoutFS superblock",
        f"{path}: a node in quorum slot 1 could still be running",
    ]
