"""Tests of mkfs: blocks, messages and exit statuses equal the original's; and features that only ours has."""

import errno
import json
import os
import re
import subprocess
import sys
import time
import uuid
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.files.filesystem import Filesystem
from scoutfs.format.block import seal
from scoutfs.format.quorum import QuorumBlock, SlotAddress
from scoutfs.storage import Device, Volume
from scoutfs.storage.creation import single_device_split
from scoutfs.storage.identity import identify
from scoutfs.tools.offline import mkfs
from scoutfs.tools.offline.change_kernel_hosts import KERNEL_META_SIZE_MIN
from tests.images import DIRECTORY, load, manifest
from tests.keys.rings import without_key
from tests.loops import loop_device, needs_loop_devices
from tests.memory import Image
from tests.tools.offline.test_contents import EMPTY_DOS_TABLE, make_ext4, needs_blkid
from tests.tools.recorded import (
    FSID,
    UUID,
    assert_usage_error,
    in_iec_units,
    run,
    set_identity,
    sparse,
    transcripts,
    without_our_warnings,
)

pytestmark = needs_blkid

MIB, GIB = 1 << 20, 1 << 30
SLOT = ("-Q", "0,127.0.0.1,12345")
FILES_IN_4_GIB = 29491 * 65536 // 1024
"""45% of the blocks, and the bytes for each file that docs/how-to/space.md states."""
VOLUMES = sorted(name for name, entry in manifest().items() if entry.get("args", [""])[0] == "mkfs")


@pytest.fixture(autouse=True)
def _identity(monkeypatch):
    set_identity(monkeypatch)


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """Change to an empty directory for each test, so that paths are as short as the recorded ones."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def mkfs_runs(capsys, *arguments, status=0):
    """Run mkfs and check its exit status; return stdout and stderr."""
    capsys.readouterr()
    assert mkfs.main([*arguments]) == status
    return capsys.readouterr()


# Comparison with the original, byte for byte


@pytest.mark.parametrize("name", VOLUMES)
def test_blocks_and_output_match_the_upstream_tools(name, capsys):
    entry = manifest()[name]
    sparse("m", entry["meta_device_bytes"])
    sparse("d", entry["data_device_bytes"])
    out, err = mkfs_runs(capsys, "--kernel-hosts", *entry["args"][1:])
    assert out == in_iec_units((DIRECTORY / f"{name}.mkfs.txt").read_text())
    assert without_our_warnings(err) == in_iec_units(entry["mkfs_stderr"])
    for path, role in (("m", "meta"), ("d", "data")):
        ours, original = Image.of_file(Path(path)), load(name, role)
        if role == "meta":
            _set_kernel_hosts(original)
        if name == "v2-raw-slot-bytes":
            for image in (ours, original):
                _mask_slot_bytes(image, entry)
        assert ours == original
    Volume.open("d", "m").close()


def _set_kernel_hosts(image: Image) -> None:
    """Set bit 62 of the superblock's flags, which the original ignores (spec 07 §2.1)."""
    image.write(65536 + 55, b"\x40")
    image.write(65536, seal(image.read(65536, 4096), 4096))


def _mask_slot_bytes(image: Image, entry) -> None:
    """Clear the meaningless bytes in configured slots, and the checksum that covers them (spec 01 §6.4)."""
    image.write(65536, bytes(4))
    for nr in map(int, entry["slots"]):
        image.write(65536 + 120 + 32 * nr + 8, bytes(24))


def test_there_are_thirteen_volumes_to_compare_and_one_with_garbage():
    assert len(VOLUMES) == 14


# Recorded command lines


def _setup_files(setup: str) -> None:
    sparse("m", 128 * MIB)
    sparse("d", 64 * MIB)
    if setup.startswith("m,d: made by mkfs -A -Q") or "holds a scoutfs data super block" in setup:
        assert mkfs.main(["-A", *SLOT, "m", "d"]) == 0
    if setup.startswith("m: empty; d: holds"):
        sparse("m", 128 * MIB)
    elif setup == "d: empty 8 TiB file":
        sparse("d", 8 << 40)
    elif setup.startswith("pt: "):
        sparse("pt", 16 * MIB)
        with open("pt", "r+b") as file:
            file.write(EMPTY_DOS_TABLE)
    elif setup.startswith("e: "):
        sparse("e", 16 * MIB)
        make_ext4("e")


HINT = "Try `scoutfs mkfs --help' for more information.\n"
TOO_SMALL = "64 MiB too small for min 256 MiB meta device\n"
DIFFERENT = {
    2: (
        "one device is enough for a volume",
        {"rc": 1, "stderr": TOO_SMALL + "scoutfs: mkfs failed: Invalid argument (22)\n"},
    ),
    6: (
        "a device that is none is recognised as such",
        {
            "stderr": "failed to open meta dev '/dev/null': Block device required (15): is neither a block device nor"
            " a regular file\nscoutfs: mkfs failed: Block device required (15)\n"
        },
    ),
}
"""Differences to the original with their reasons, by number of the transcript."""

WRONG_VALUES = {
    22: "cannot resolve the host name 'foo': Name or service not known: correct it, or give the address",
    23: "invalid ipv4 port '5x' in quorum slot '0,1.2.3.4,5x', must be between 1 and 65535",
    24: "quorum slot '0,1.2.3.4,5,6' is not in the form NR,ADDRESS,PORT, such as 0,192.168.1.1,23450",
    25: "quorum slot '' is not in the form NR,ADDRESS,PORT, such as 0,192.168.1.1,23450",
    **dict.fromkeys((*range(16, 22), 26, 27)),
}
"""Transcripts with a wrong value, and our message if it is not the first line of the original.

The original continues after such a value, and then also misses the options and devices that follow.
"""

LINE_ENDS_MISSING = (11, 12, 32)
"""Messages after which the original prints no newline, but ours does."""


@pytest.mark.parametrize(("number", "entry"), transcripts("mkfs"))
def test_transcripts(number, entry, capsys, names):
    _setup_files(entry["setup"])
    expected = {**entry, **DIFFERENT.get(number, ("", {}))[1]}
    if number in LINE_ENDS_MISSING:
        expected["stderr"] = expected["stderr"].replace("scoutfs: mkfs", "\nscoutfs: mkfs")
    if number in WRONG_VALUES:
        message = WRONG_VALUES[number] or (entry["stdout"] + entry["stderr"]).splitlines()[0].removeprefix("mkfs: ")
        expected["stdout"], expected["stderr"] = "", f"scoutfs mkfs: {message}\n{HINT}"
    before = {path: Image.of_file(Path(path)) for path in os.listdir()}
    entry = {"args": ["mkfs", "--no-intent-log" if number == 2 else "--kernel-hosts", *entry["args"][1:]]}
    result = run(mkfs.main, entry, capsys)
    if expected["rc"] == 64 and number not in WRONG_VALUES:
        assert_usage_error("mkfs", result)
    else:
        assert result == (expected["rc"], expected["stdout"], expected["stderr"])
    if expected["rc"]:
        assert before == {path: Image.of_file(Path(path)) for path in os.listdir()}, "a refusal changes nothing"


def test_all_transcripts_are_tested():
    assert len(transcripts("mkfs")) == 35


# One device


@pytest.mark.parametrize(
    ("size", "split"),
    [
        (1000 * GIB, 40 * GIB),
        (20 * GIB, 819 * MIB),
        (10 * GIB, 409 * MIB),
        (9 * GIB, 384 * MIB),
        (GIB, 384 * MIB),
        (600 * MIB, 300 * MIB),
        (200 * MIB + 1, 100 * MIB),
        (3 * MIB - 1, MIB),
        (MIB, 0),
        (0, 0),
    ],
)
def test_split(size, split):
    assert single_device_split(size) == split


def test_one_device(capsys):
    sparse("v", 100 * GIB)
    out, err = mkfs_runs(capsys, *SLOT, "v")
    assert err == ""
    assert out == (
        "Created scoutfs filesystem:\n"
        "  meta device path:       v\n"
        "  data device path:       v (from byte 4294967296)\n"
        "  fsid:                   123456789abcdef\n"
        "  uuid:                   00112233-4455-6677-8899-aabbccddeeff\n"
        "  format version:         2\n"
        "  intent log:             on\n"
        "  64 KiB metadata blocks: 65536 (4 GiB)\n"
        "  4 KiB data blocks:      25165824 (96 GiB)\n"
        f"  metadata holds:         about {FILES_IN_4_GIB:,} files\n"
        "  quorum config version:  1\n"
        "  quorum slots:           0: 127.0.0.1:12345\n"
        "On one device, the metadata cannot grow later.  For more files, run mkfs again with -f --files NUMBER.\n"
    )
    with Volume.open("v") as volume:
        assert volume.single_device
        assert (volume.meta.size, volume.data.size) == (4 * GIB, 96 * GIB)
        assert volume.super.total_data_blocks == 96 * GIB // 4096


@pytest.mark.parametrize("options", [(), ("--files=10M",), ("--metadata-size=64G",)], ids=["default", "files", "0.3.0"])
def test_the_split_is_found_without_the_superblock(options, capsys):
    sparse("v", 160 * GIB)
    split = json.loads(mkfs_runs(capsys, "--json", *options, *SLOT, "v").out)["data_start"]
    with Device.open("v", writable=True) as device:
        device.write(0, bytes(MIB))
        assert identify([device]).data.start == split


def test_the_parts_of_one_device_equal_two_devices(capsys):
    """The two parts equal the devices of the original, block for block."""
    sparse("v", 128 * GIB)
    with without_key():
        mkfs_runs(capsys, "--no-intent-log", "--metadata-size=64G", *SLOT, "v")
    whole = Image.of_file(Path("v"))
    expected = load("v2-64G", "meta")
    expected.size = whole.size
    for page, data in load("v2-64G", "data").pages.items():
        expected.write(64 * GIB + page * 4096, data)
    assert whole == expected


@pytest.mark.parametrize(
    ("options", "meta", "data", "noted"),
    [
        (("--metadata-size", "100M"), 100 * MIB, 924 * MIB, ""),
        (
            ("--metadata-size=104857601",),
            100 * MIB,
            924 * MIB,
            "Metadata size 104857601 rounded down to 104857600 bytes\n",
        ),
        (("-m", "80M"), 80 * MIB, 944 * MIB, ""),
        (("-m", "80M", "--metadata-size", "100M"), 80 * MIB, 944 * MIB, ""),
        (("-m", "800M"), 384 * MIB, 640 * MIB, ""),
        (("-d", "100M"), 384 * MIB, 100 * MIB, ""),
        (("-N", "1"), 384 * MIB, 640 * MIB, ""),
    ],
)
def test_sizes_on_one_device(options, meta, data, noted, capsys):
    sparse("v", GIB)
    _, err = mkfs_runs(capsys, "-A", *options, *SLOT, "v")
    assert err.startswith(noted + "1" if noted else "")
    with Volume.open("v") as volume:
        assert volume.super.total_meta_blocks == meta >> 16
        assert volume.data.start == meta
        assert volume.super.total_data_blocks == data >> 12


@pytest.mark.parametrize("version", ["1", "2"])
def test_the_owner_of_the_root_directory(version, capsys):
    sparse("v", GIB)
    mkfs_runs(capsys, "-A", *SLOT, "-V", version, "--root-owner", "1000:4294967294", "v")
    with Filesystem.open("v") as files:
        root = files.inode(1)
        assert (root.uid, root.gid, root.mode) == (1000, 2**32 - 2, 0o040755)


@pytest.mark.parametrize("owner", ["1000", "1000:", ":5", "-1:5", "alice:users", "4294967295:5", "5:5:5", "5.5"])
def test_invalid_owners(owner, capsys):
    _, err = mkfs_runs(capsys, "-A", *SLOT, "--root-owner", owner, "v", status=64)
    assert err.startswith(f"scoutfs mkfs: argument --root-owner: '{owner}' is not in the form UID:GID, such as ")


@pytest.mark.parametrize(
    ("options", "status", "text"),
    [
        (("--metadata-size", "1G", "v"), 1, "v: 1 GiB of metadata leaves no data on a device of 1 GiB\n"),
        (("--metadata-size", "2G", "v"), 1, "v: 2 GiB of metadata leaves no data on a device of 1 GiB\n"),
        (
            ("--metadata-size", "64M", "v"),
            1,
            "64 MiB too small for any meta device, even with -A: the minimum is 67698688",
        ),
        (
            ("--metadata-size", "1073676288", "v"),
            1,
            "64 KiB too small for any data device, even with -A: the minimum is 26",
        ),
        (("--files", "1M", "v"), 1, "on a device of 1 GiB: use a larger device, or give a lower --files\n"),
        (("--files", "1M", "-m", "500M", "v"), 1, "of metadata, but there is 500 MiB: provide more"),
        (("--files", "100.000", "v"), 64, "--files: '100.000' is ambiguous"),
        (("--files", "1", "--metadata-size", "500M", "v"), 64, "give only one of them"),
        (("--metadata-size", "1000", "v"), 64, "Metadata size 1000 is less than 65536 bytes\nTry "),
        (("--metadata-size", "100M", "v", "d"), 64, "mkfs: --metadata-size is only valid for a volume on one device\n"),
    ],
)
def test_sizes_that_are_refused_on_one_device(options, status, text, capsys):
    sparse("v", GIB)
    _, err = mkfs_runs(capsys, "-A", *SLOT, *options, status=status)
    assert text in err
    assert Image.of_file(Path("v")) == Image(GIB)


def test_the_refusal_of_one_small_device_names_the_size_that_works(capsys):
    sparse("v", 512 * MIB - 512)
    _, err = mkfs_runs(capsys, *SLOT, "v", status=1)
    assert "one device for both metadata and data needs at least 512 MiB" in err
    sparse("v", 512 * MIB)
    mkfs_runs(capsys, *SLOT, "v")


@pytest.mark.parametrize("words", ["m", "m d", "--no-intent-log m d"])
def test_devices_of_1_gib_need_no_option_and_cause_no_warning(words, capsys):
    sparse("m", GIB)
    sparse("d", GIB)
    out, err = mkfs_runs(capsys, *SLOT, *words.split())
    assert (err, "cannot grow" in out) == ("", words == "m")


@pytest.mark.parametrize(("text", "files"), [("1234567", 1234567), ("500k", 500_000), ("20M", 20_000_000)])
def test_the_metadata_is_sized_for_a_number_of_files(text, files, capsys):
    sparse("v", 100 * GIB)
    made = json.loads(mkfs_runs(capsys, "--json", "--files", text, *SLOT, "v").out)
    assert files <= made["files"] < files + 1000
    assert made["data_start"] % MIB == 0


@needs_loop_devices
def test_one_loop_device(capsys):
    sparse("v", 160 * GIB)
    with loop_device(Path("v")) as path:
        mkfs_runs(capsys, *SLOT, path)
        with Volume.open(path) as volume:
            split = volume.data.start
    with (
        loop_device(Path("v"), "--sizelimit", str(split)) as meta,
        loop_device(Path("v"), "--offset", str(split)) as data,
        Volume.open(data, meta) as volume,
    ):
        assert not volume.single_device


# Sizes


@pytest.mark.parametrize(
    ("meta", "data"), [(67698688 - 1, 266240), (67698688, 266240 - 1), (67633152, 266240), (4 * MIB, MIB)]
)
def test_minimum_sizes_with_A(meta, data, capsys):
    sparse("m", meta)
    sparse("d", data)
    out, err = mkfs_runs(capsys, "-A", *SLOT, "m", "d", status=1)
    assert out == ""
    assert re.search(
        r"too small for any (meta|data) device, even with -A: the minimum is (67698688|266240) bytes\n", err
    )
    assert err.endswith("scoutfs: mkfs failed: Invalid argument (22)\n")
    assert (Image.of_file(Path("m")), Image.of_file(Path("d"))) == (Image(meta), Image(data))


def test_a_device_without_room_for_a_superblock(capsys):
    sparse("m", 65536)
    sparse("d", 65536)
    _, err = mkfs_runs(capsys, "-A", *SLOT, "m", "d", status=1)
    assert err.startswith("m: reading 4096 bytes at 65536: beyond the end at 65536, the device is too small\n")


def test_a_limit_below_one_block(capsys):
    sparse("m", 128 * MIB)
    _, err = mkfs_runs(capsys, "-A", *SLOT, "-m", "1000", "m", "d", status=64)
    assert err.startswith(
        "scoutfs mkfs: argument -m/--max-meta-size: Meta dev size 1000 is less than 65536 bytes\nTry "
    )


NOT_FOR_THE_KERNEL = (
    "too small for the kernel module, which needs about 6.29 GiB and 2.24 GiB more for each node after the "
    "first: with less, every create fails with ENOSPC\n"
)


@pytest.mark.parametrize(
    ("size", "warning"),
    [
        (
            256 * MIB - 65536,
            "too small: user-space servers need 256 MiB, the kernel module about 6.29 GiB\n",
        ),
        (256 * MIB, NOT_FOR_THE_KERNEL),
        (KERNEL_META_SIZE_MIN - 65536, NOT_FOR_THE_KERNEL),
        (KERNEL_META_SIZE_MIN, ""),
    ],
)
def test_warnings_about_small_metadata(size, warning, capsys):
    sparse("m", size)
    sparse("d", 64 * MIB)
    _, err = mkfs_runs(capsys, "-A", "--kernel-hosts", *SLOT, "m", "d")
    assert err.endswith(warning)
    assert err.count("of metadata is") == bool(warning)


@pytest.mark.parametrize(("size", "warned"), [(10 * GIB, True), (11 * GIB, False)])
def test_a_kernel_server_needs_more_metadata_for_more_members(size, warned, capsys):
    """From the specification: each mount adds 18311 blocks to the reserve of either half (spec 03 §7)."""
    sparse("m", size)
    sparse("d", 64 * MIB)
    members = ("-Q", "1,127.0.0.2,12345", "-Q", "2,127.0.0.3,12345")
    out, err = mkfs_runs(capsys, "-q", "-A", "--kernel-hosts", *SLOT, *members, "m", "d")
    assert out == ""
    assert err.endswith(NOT_FOR_THE_KERNEL) == warned


def test_a_kernel_server_needs_about_6_3_gib():
    """The specification demands more than 51 000 blocks per half with one client, above 6.3 GiB (spec 04 §18)."""
    assert round(KERNEL_META_SIZE_MIN / GIB, 1) == 6.3
    assert round((KERNEL_META_SIZE_MIN / 65536 - 1031) / 2, -3) == 51000


# Warnings and refusals


def test_a_port_that_members_refuse_causes_a_warning(capsys):
    sparse("m", 128 * MIB)
    sparse("d", 64 * MIB)
    _, err = mkfs_runs(capsys, "-A", "-Q", "2,10.11.12.13,65535", "m", "d")
    assert "\nwarning: quorum slot 2 at 10.11.12.13:65535: members refuse port 65535 when they mount\n" in err


# Output


def test_quiet(capsys):
    sparse("m", 128 * MIB)
    sparse("d", 64 * MIB)
    out, err = mkfs_runs(capsys, "-qA", "-m", "1G", *SLOT, "m", "d")
    assert out == ""
    assert "allowing with -A" in err


def test_json(capsys):
    sparse("v", 100 * GIB)
    out, err = mkfs_runs(capsys, "--json", "-d", "64G", "-Q", "3,10.0.0.3,4003", *SLOT, "v")
    assert json.loads(out) == {
        "meta_device": "v",
        "data_device": "v",
        "data_start": 4 * GIB,
        "fsid": FSID,
        "uuid": UUID,
        "format_version": 2,
        "total_meta_blocks": 65536,
        "files": FILES_IN_4_GIB,
        "total_data_blocks": 16777216,
        "data_alloc_zone_blocks": 0,
        "fencing": "daemon",
        "label": None,
        "kernel_hosts": False,
        "intent_log": True,
        "quorum_config_version": 1,
        "slots": [
            {"slot": 0, "address": "127.0.0.1", "port": 12345},
            {"slot": 3, "address": "10.0.0.3", "port": 4003},
        ],
    }
    assert err == "Limiting use of 96 GiB data device to 64 GiB\n"


@pytest.mark.parametrize("option", ["--help", "-h", "--usage", "--version", "-V"])
def test_information(option, capsys):
    out, err = mkfs_runs(capsys, option)
    assert err == ""
    assert out.startswith(
        "scoutfs 0." if option in ("--version", "-V") else "usage: scoutfs mkfs [OPTION...] -Q NR,ADDRESS,PORT"
    )


def test_help_names_the_options_of_the_original_and_no_test_hook(capsys):
    out, _ = mkfs_runs(capsys, "--help")
    options = "-Q, --quorum-slot", "-f, --force", "-A, --allow-small-size", "-m, --max-meta-size", "-d, --max-data-size"
    for option in (*options, "-z, --data-alloc-zone-blocks", "-V, --format-version"):
        assert option in out
    assert "SCOUTFS_MKFS" not in out
    assert "but at most half of the device, rounded down to 1 MiB" in out
    assert max(map(len, out.splitlines())) < 105


def test_the_option_V_has_two_meanings(capsys):
    """-V alone prints the program's version; with other arguments it sets the format version."""
    _, err = mkfs_runs(capsys, "-V", "-V", status=64)
    assert err.startswith("scoutfs mkfs: argument -V/--format-version: expected one argument\n")


# Identity


def test_without_hooks_every_volume_has_a_unique_identity(capsys, monkeypatch):
    for name in ("FSID", "UUID", "TIME"):
        monkeypatch.delenv(f"SCOUTFS_MKFS_{name}")
    before = time.time()
    supers = []
    for path in ("a", "b"):
        sparse(path, 200 * MIB)
        mkfs_runs(capsys, "-A", *SLOT, path)
        with Volume.open(path) as volume:
            supers.append(volume.super)
            root = volume.meta.read(2 * 65536, 65536)
    assert supers[0].fsid != supers[1].fsid
    assert supers[0].uuid != supers[1].uuid
    assert uuid.UUID(bytes=supers[0].uuid).version == 4
    created, nsec = (int.from_bytes(root[offset:][:8], "little") for offset in (62344 + 96, 62344 + 104))
    assert int(before) <= created <= time.time()
    assert nsec % 1000 == 0


@pytest.mark.parametrize("name", ["FSID", "UUID", "TIME"])
def test_an_invalid_hook(name, capsys, monkeypatch):
    monkeypatch.setenv(f"SCOUTFS_MKFS_{name}", "x")
    _, err = mkfs_runs(capsys, "-A", *SLOT, "m", status=1)
    assert err.startswith("SCOUTFS_MKFS_*: ")


# Installed commands


@pytest.mark.long
def test_both_commands(directory):
    sparse("v", 160 * GIB)
    program = Path(sys.executable).parent / "mkfs.scoutfs"
    done = subprocess.run([program, "v"], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (64, "")
    assert done.stderr == (
        "mkfs.scoutfs: must specify at least one quorum slot with --quorum-slot|-Q\n"
        "hint: -Q 0,127.0.0.1,23450 is enough for a volume that only this host uses\n"
        "Try `mkfs.scoutfs --help' for more information.\n"
    )
    done = subprocess.run([program, *SLOT, "v"], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("Created scoutfs filesystem:\n")
    assert cli.main(["mkfs", *SLOT, "v"]) == 1


def test_mkfs_is_fast_and_writes_little(capsys):
    sparse("m", 1 << 40)
    sparse("d", 8 << 40)
    started = time.monotonic()
    mkfs_runs(capsys, *SLOT, "m", "d")
    assert time.monotonic() - started < 5, "well under a second, but tests share their processors"
    assert sum(os.stat(path).st_blocks * 512 for path in ("m", "d")) < MIB


def test_slots_of_the_new_volume(capsys):
    sparse("v", 200 * MIB)
    mkfs_runs(capsys, "-A", "-Q", "14,10.0.0.1,1", "-Q", "3,10.0.0.2,2", "v")
    with Volume.open("v") as volume:
        assert volume.super.quorum_config.slots == {3: SlotAddress("10.0.0.2", 2), 14: SlotAddress("10.0.0.1", 1)}
        assert list(volume.read_quorum_blocks(range(15)).values()) == [
            QuorumBlock(int(FSID, 16), slot) for slot in range(15)
        ]


def test_errno_of_a_missing_device(capsys):
    _, err = mkfs_runs(capsys, *SLOT, "nonexist", status=1)
    assert err == (
        f"failed to open device 'nonexist': {os.strerror(errno.ENOENT)} (2)\n"
        "hint: 'truncate -s 10G nonexist' creates a sparse image file\n"
        "scoutfs: mkfs failed: No such file or directory (2)\n"
    )


def test_ipv6_slots_and_host_names(capsys, names):
    names["b"] = ["10.0.0.2", "fd00::2"]
    sparse("m", 8 << 30)
    sparse("d", 8 << 30)
    out, err = mkfs_runs(capsys, "-A", "--json", "-Q", "0,b,5", "-Q", "1,fd00::1,6", "m", "d")
    assert [slot["address"] for slot in json.loads(out)["slots"]] == ["fd00::2", "fd00::1"]
    assert err.startswith("b resolves to fd00::2\n")
    with open("m", "rb") as file:
        file.seek(65536 + 120)
        assert file.read(32) == bytes.fromhex("0200 0500 fd00") + bytes(13) + b"\2" + bytes(12)


@pytest.mark.parametrize(("gib", "members", "warned"), [(1, 5, False), (1, 15, True), (20, 15, False)])
def test_many_members_need_more_metadata(gib, members, warned, capsys):
    sparse("v", gib * GIB)
    _, err = mkfs_runs(capsys, *(f"-Q{nr},10.0.0.{nr + 1},6000" for nr in range(members)), "v")
    assert (f"too small for {members} nodes" in err) == warned
