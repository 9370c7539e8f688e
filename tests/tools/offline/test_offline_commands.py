"""Tests of change-format-version and prepare-empty-data-device: output and blocks of the original, interruptions."""

import errno
import os
import re
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, seal
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage import Volume, VolumeError
from scoutfs.storage.volume import SUPER_OFFSET
from scoutfs.tools.offline import change_format_version, mkfs, prepare_empty_data_device
from tests.faults import NthFails
from tests.images import load, manifest, unpack_volume
from tests.memory import Image, MemoryIO
from tests.tools.recorded import FSID, assert_usage_error, run, sparse, transcripts

SUPER = 65536
MIB = 1 << 20


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """Change to an empty directory for each test, without registered mounts."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    return tmp_path


def patch(path: str, offset: int, value: bytes, *, reseal: bool = True) -> None:
    """Change bytes of the super block in a file."""
    with open(path, "r+b") as file:
        file.seek(SUPER)
        raw = bytearray(file.read(SMALL_BLOCK_SIZE))
        raw[offset : offset + len(value)] = value
        file.seek(SUPER)
        file.write(seal(raw, SMALL_BLOCK_SIZE) if reseal else raw)


def _setup_files(setup: str) -> None:
    """Create the files that the description of a recorded run names."""
    unpack_volume("v1-1slot" if "-V 1" in setup else "v2-1slot", Path())
    if size := re.search(r"n: (\d+) MiB of zeros", setup):
        sparse("n", int(size[1]) * MIB)
    if "begin event write_nr 3" in setup:
        block = QuorumBlock(int(FSID, 16), 0, write_nr=2).updated(Event.BEGIN, 0x1122, 7, 1754300001 * 10**9 + 5)
        with open("m", "r+b") as file:
            file.seek(17 * 4096)
            file.write(block.build())
    elif "mounted_clients root" in setup:
        patch("m", 920, bytes.fromhex("d007000000000000 0100000000000000 01"))
    elif "byte 100 of the meta super" in setup:
        patch("m", 100, b"\xff", reseal=False)
    elif "fmt_vers of the meta super set to 3" in setup:
        patch("m", 40, b"\x03")
    elif "fsid of the data super" in setup:
        patch("d", 8, (0x99).to_bytes(8, "little"))
    elif "data_alloc.total_len" in setup:
        raw = SuperBlock.parse(Image.of_file(Path("m")).read(SUPER, 4096)).raw
        raw.data_alloc.total_len -= 10
        patch("m", 0, SuperBlock(raw).build())


UNREADABLE = (66, 67, 73)
"""Transcripts that end with exit status 0 although a super block could not be read (spec 01 §8.1)."""
WITHOUT_LINE_END = 72
ADVICE = re.compile("^warning: .*\n", re.MULTILINE)
CRCS = re.compile(r"stored \w{8} != calculated \w{8}")
FOUND = "Errors were found that must be addressed before a new empty data device could be prepared and used.\n"


def expected(number: int, entry) -> tuple[int, str, str]:
    """Return the recorded result, or for a fault of the original the right one."""
    status, out, err = entry["rc"], entry["stdout"], entry["stderr"]
    if number in UNREADABLE:
        failed = "Input/output error (5)"
        err = f"{err.replace('Success (0)', failed)}scoutfs: {entry['args'][0]} failed: {failed}\n"
        status, out = 1, FOUND if out else ""
    if number == WITHOUT_LINE_END:
        err = err.replace("scoutfs:", "\nscoutfs:")
    return status, out, CRCS.sub("", err)


def replay(module, number: int, entry, capsys) -> None:
    """Run a recorded command, and compare its result."""
    before = {path: Image.of_file(Path(path)) for path in os.listdir()}
    status, out, err = run(module.main, entry, capsys)
    if entry["rc"] == 64:
        assert_usage_error(entry["args"][0], (status, out, err))
    else:
        assert (status, out, CRCS.sub("", ADVICE.sub("", err))) == expected(number, entry)
    if status:
        assert before == {path: Image.of_file(Path(path)) for path in os.listdir()}, "a refusal changes nothing"


VERSION_RUNS = transcripts("change-format-version")


@pytest.mark.parametrize(("number", "entry"), VERSION_RUNS)
def test_recorded_version_changes(number, entry, capsys):
    _setup_files(entry["setup"])
    if number in (49, 50):
        assert change_format_version.main(["-F", "m", "d"]) == 0
    replay(change_format_version, number, entry, capsys)


@pytest.mark.parametrize(("number", "entry"), transcripts("prepare-empty-data-device"))
def test_recorded_preparations(number, entry, capsys):
    _setup_files(entry["setup"])
    replay(prepare_empty_data_device, number, entry, capsys)


def test_all_recorded_runs_are_repeated():
    assert (len(VERSION_RUNS), len(transcripts("prepare-empty-data-device"))) == (14, 12)


# Blocks


def test_the_upgraded_volume_matches_the_upstream_tools():
    images = {"m": load("v1-1slot", "meta"), "d": load("v1-1slot", "data")}
    assert change_format_version.main(["--offline", "m", "d"], io=MemoryIO(images)) == 0
    assert images == {"m": load("v1-changed-to-v2", "meta"), "d": load("v1-changed-to-v2", "data")}


def test_the_prepared_device_matches_the_upstream_tools():
    entry = manifest()["v2-prepared-data"]
    images = {"m": load("v2-1slot", "meta"), "n": Image(entry["data"]["device_bytes"])}
    assert prepare_empty_data_device.main(["-f", "m", "n"], io=MemoryIO(images)) == 0
    # The upstream tools leave the generation alone, and so write nothing to the metadata device.
    for name, expected in {"m": load("v2-1slot", "meta"), "n": load("v2-prepared-data", "data")}.items():
        ours, theirs = (SuperBlock.parse(it.read(SUPER_OFFSET, 4096)) for it in (images[name], expected))
        assert ours.generation.lead(theirs.generation) == 2
        ours.raw.id = theirs.raw.id
        ours.raw.hdr.seq -= 2 if name == "m" else 0
        images[name].write(SUPER_OFFSET, ours.build())
        assert images[name] == expected


def test_a_prepared_device_belongs_to_the_volume():
    unpack_volume("v2-1slot", Path())
    sparse("n", 70 * MIB)
    assert prepare_empty_data_device.main(["m", "n"]) == 0
    Volume.open("n", "m").close()
    with pytest.raises(ScoutfsError, match="earlier copy"):
        Volume.open("d", "m")


# Interruptions


class Faults(NthFails):
    """Faults that do not depend on the loop devices of this host, which other tests add and remove."""

    def loop_devices_of(self, fd):
        return []


@pytest.mark.long
@pytest.mark.parametrize("kind", ["EIO", "short"])
def test_a_version_change_is_finished_by_repeating_it(kind, capsys):
    whole = load("v1-changed-to-v2", "meta"), load("v1-changed-to-v2", "data")
    halves = 0
    for n in range(1, 100):
        unpack_volume("v1-1slot", Path())
        io = Faults(n, kind)
        status = change_format_version.main(["-F", "m", "d"], io=io)
        if io.happened is None:
            # The second superblock is read twice and written once.  A short transfer is continued.
            assert (status, halves) == (0, 0 if kind == "short" else 3)
            return
        err = capsys.readouterr().err
        if Image.of_file(Path("m")) == whole[0] and Image.of_file(Path("d")) != whole[1]:
            halves += 1
            assert "run this command again" in err
            with pytest.raises(VolumeError, match="run 'scoutfs change-format-version --offline DEVICES' again"):
                Volume.open("d", "m")
        assert change_format_version.main(["-F", "m", "d"]) == 0
        assert (Image.of_file(Path("m")), Image.of_file(Path("d"))) == whole
    pytest.fail("the command never succeeded")


# What the original does not do


def test_a_volume_on_one_device(capsys):
    sparse("v", 192 * MIB)
    assert mkfs.main(["-A", "-q", "-V", "1", "-Q", "0,127.0.0.1,12345", "v"]) == 0
    assert change_format_version.main(["-F", "v"]) == 0
    assert "  format version:       2\n" in capsys.readouterr().out
    with Volume.open("v") as volume:
        assert volume.fmt_vers == 2
    sparse("n", 192 * MIB)
    assert prepare_empty_data_device.main(["--check", "v"]) == 0
    assert prepare_empty_data_device.main(["v", "n"]) == 1
    assert "v: the volume is on one device" in capsys.readouterr().err


def test_a_new_data_device_with_contents_is_not_overwritten(capsys):
    unpack_volume("v2-1slot", Path())
    before = Image.of_file(Path("d"))
    assert prepare_empty_data_device.main(["m", "d"]) == 1
    assert "appears to contain an existing ScoutFS superblock" in capsys.readouterr().err
    assert Image.of_file(Path("d")) == before
    assert prepare_empty_data_device.main(["-f", "m", "d"]) == 0


def test_missing_devices(capsys):
    for module, words in ((change_format_version, ["-F", "m", "d"]), (prepare_empty_data_device, ["m", "d"])):
        assert module.main(words) == 1
        err = capsys.readouterr().err
        assert err.startswith(f"failed to open meta device 'm': No such file or directory ({errno.ENOENT})\n")
