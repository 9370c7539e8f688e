"""Tests of `scoutfs quorum DEV`: text, JSON and errors."""

import json
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format.quorum import Event, SlotAddress
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.device import Device
from scoutfs.storage.volume import Volume
from tests import images, kernel_images
from tests.loops import loop_device, needs_loop_devices
from tests.tools.control_directories import LEADER, recreate

M2_KILLED = """\
ScoutFS volume 8a9e71ae9a3e07db, uuid 87c05cfe-4980-47cd-9f8f-df74ef760ec0, on {path}
3 quorum slots, configuration version 1; 2 votes elect a leader

slot  address          node              recorded
   0  127.0.0.1:19700  1e97e322913247ef  leads term 1
   1  127.0.0.1:19701  aa2e479194a91480  member
   2  127.0.0.1:19702  9885e826dd425832  member

Terms of the events in each slot's block [write number]:
slot  begin   term  elect  fence  stop  end
   0  0 [1]  1 [2]  1 [3]  1 [4]     -    -
   1  0 [1]  1 [2]      -      -     -    -
   2  0 [1]  1 [2]      -      -     -    -

Server:   node 1e97e322913247ef of slot 0 at 127.0.0.1:19700, elected in term 1
Members:  slots 0, 1, 2
Terms:    the highest is 1

This is what the members have recorded.  `scoutfs status` shows the live state.
"""


def small_part(name: str, directory: Path) -> Path:
    """Return a file with only the first 1 MiB of a metadata device; the command reads no more."""
    image = kernel_images.unpack(name, "meta", directory / "m")
    with image.open("r+b") as file:
        file.truncate(1 << 20)
    return image


def test_a_volume_after_the_crash_of_a_member(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image = small_part("multi3-M2_killed", tmp_path)
    assert cli.main(["quorum", str(image)]) == 0
    assert capsys.readouterr() == (M2_KILLED.format(path=image), "")


def test_an_unmounted_volume(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image = small_part("multi3-final", tmp_path)
    assert cli.main(["quorum", str(image)]) == 0
    out = capsys.readouterr().out
    assert "   0  127.0.0.1:19700  1e97e322913247ef  has left\n" in out
    assert "   0  0 [1]  1 [2]  1 [3]  1 [4]  1 [5]  1 [6]\n" in out
    assert "Server:   none recorded\n" in out
    # Slot 1 was force-unmounted, which writes nothing.
    assert "Members:  slot 1: fewer than the 2 needed to elect a leader\n" in out


def test_json_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image = small_part("multi3-M2_killed", tmp_path)
    assert cli.main(["quorum", "--json", str(image)]) == 0
    view = json.loads(capsys.readouterr().out)
    assert view["meta_device"] == str(image)
    assert view["fsid"] == "8a9e71ae9a3e07db"
    assert view["server"] == {"slot": 0, "term": 1, "rid": "1e97e322913247ef", "address": "127.0.0.1", "port": 19700}
    assert view["members"] == [0, 1, 2]
    assert [slot["state"] for slot in view["slots"]] == ["server", "member", "member"]
    assert view["slots"][0]["events"]["begin"]["monotonic_time"] == "4.434969522"


@pytest.fixture
def metadata(tmp_path: Path) -> Path:
    return images.unpack("v2-3slot", "meta", tmp_path / "m")


def test_a_damaged_block(metadata: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with metadata.open("r+b") as file:
        file.seek(65536 + 4096 * 2 + 100)
        file.write(b"x")
    assert cli.main(["quorum", str(metadata)]) == 1
    out = capsys.readouterr().out
    assert f"   1  127.0.0.1:12346  -     unreadable: {metadata}: quorum block 18: crc is " in out
    assert "   1      ?     ?      ?      ?     ?    ?\n" in out
    assert "Server:   none recorded in the slots that can be read\n" in out
    assert "Members:  none recorded; unknown for slot 1: fewer than the 2 needed to elect a leader\n" in out
    assert f"Problems:\n  slot 1: its block cannot be used ({metadata}: quorum block 18: crc is " in out


def test_a_data_device(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = images.unpack("v2-3slot", "data", tmp_path / "d")
    assert cli.main(["quorum", str(data)]) == 1
    text = "this is the data device of a volume: give its metadata device"
    assert capsys.readouterr() == ("", f"scoutfs: quorum: {data}: {text}\n")


def test_no_volume(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    empty = tmp_path / "empty"
    empty.write_bytes(bytes(1 << 20))
    assert cli.main(["quorum", str(empty)]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith(f"scoutfs: quorum: {empty}: block 16: magic is 0x0")
    assert cli.main(["quorum", str(tmp_path / "absent")]) == 1
    assert capsys.readouterr().err.count("\n") == 1


def test_a_volume_on_one_device(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "one"
    with path.open("wb") as file:
        file.truncate(3072 * 65536)
    new = NewVolume(7, bytes(16), 0, 2, 2048, 16384, {3: SlotAddress("10.0.0.1", 4000)})
    with Device.open(path, writable=True) as device:
        write_volume(device.part(0, 2048 * 65536), device.part(2048 * 65536, 1024 * 65536), new)
    assert cli.main(["quorum", str(path)]) == 0
    assert "   3  10.0.0.1:4000  -     never used\n" in capsys.readouterr().out


@needs_loop_devices
def test_a_live_volume(metadata: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = images.unpack("v2-3slot", "data", tmp_path / "d")
    with loop_device(metadata) as device, Volume.open(data, device) as volume:
        volume.write_quorum_block(volume.read_quorum_block(2).updated(Event.BEGIN, 0xABC, 7, 0))
        assert cli.main(["quorum", device]) == 0
        assert "   2  127.0.0.1:12347  0000000000000abc  member\n" in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [["quorum", "--help"], ["quorum", "watch", "--help"]])
def test_help(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(arguments)
    assert caught.value.code == 0
    assert "examples:" in capsys.readouterr().out


def test_a_directory_without_a_mount_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["quorum", str(tmp_path)]) == 1
    assert capsys.readouterr() == ("", f"scoutfs: quorum: {tmp_path}: no ScoutFS volume is mounted here\n")


def test_a_mount_stands_for_its_metadata_device(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image = small_part("multi3-M2_killed", tmp_path)
    control = recreate(LEADER, tmp_path / "mnt" / ".scoutfs")
    (control / "mount_options" / "metadev_path").write_text(f"{image}\n")
    assert cli.main(["quorum", str(tmp_path / "mnt")]) == 0
    assert capsys.readouterr() == (M2_KILLED.format(path=image), "")


def test_an_image_that_is_stored_on_a_mount_is_read_itself(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    image = small_part("multi3-M2_killed", tmp_path)
    (tmp_path / "mountinfo").write_text(f"40 28 0:50 / {tmp_path} rw - fuseblk.scoutfs /dev/other rw\n")
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", tmp_path / "mountinfo")
    assert cli.main(["quorum", str(image)]) == 0
    assert capsys.readouterr() == (M2_KILLED.format(path=image), "")
