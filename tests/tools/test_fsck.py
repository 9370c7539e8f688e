"""Tests of `scoutfs fsck`: devices, output, exit statuses."""

import json
import os

import pytest

from scoutfs import cli
from scoutfs.format.keys import InodeIndexType, Key, Zone
from scoutfs.fsck.kinds import Kind
from scoutfs.quorum.leaders import previous_leaders
from scoutfs.storage import Volume
from scoutfs.tools import fsck
from scoutfs.tools.fsck.devices import open_devices
from scoutfs.tools.offline.mkfs import main as mkfs
from scoutfs.tools.wrong_paths import mount_points
from tests import images, kernel_images
from tests.fsck.corruption import SUPER, Corruption
from tests.fsck.damage import DAMAGE
from tests.memory import MemoryIO
from tests.repair.trees import files


@pytest.fixture
def damaged():
    """Volume with one wrong link count."""
    return _io("file_nlink")


def _io(name: str) -> MemoryIO:
    volume = Corruption(DAMAGE[name].volume)
    DAMAGE[name].do(volume)
    return MemoryIO({"/m": volume.meta, "/d": volume.data})


@pytest.fixture
def clean():
    volume = Corruption("fresh-v2")
    return MemoryIO({"/m": volume.meta, "/d": volume.data})


@pytest.mark.parametrize("paths", [["/m", "/d"], ["/d", "/m"]])
def test_a_clean_volume(clean, capsys, paths):
    assert fsck.main(["-n", *paths], io=clean) == 0
    out, err = capsys.readouterr()
    assert out == "/m: no damage found (1 inodes, 8 metadata blocks checked)\n"
    assert err == ""


def test_damage_is_reported_with_its_consequence(damaged, capsys):
    assert fsck.main(["-n", "-f", "/m", "/d"], io=damaged) == 4
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "error: inode-nlink"
    assert "nlink is 2, expected 1" in lines[1]
    assert lines[2] == "    The inode may be deleted while names still refer to it, or may never be deleted."
    assert lines[-1].startswith("/m: 1 error, 1 note (")
    assert lines[-1].endswith("; nothing was changed")


def test_damage_to_a_volume_that_may_be_in_use(capsys):
    assert fsck.main(["/m", "/d"], io=_io("orphan_item")) == 4
    assert "/m: the volume may be in use: unmount it on all hosts and check again" in capsys.readouterr().out


def test_json(damaged, capsys):
    assert fsck.main(["--json", "/m", "/d"], io=damaged) == 4
    found = json.loads(capsys.readouterr().out)
    assert (found["clean"], found["errors"], found["counts"]["inode-nlink"]) == (False, 1, 1)
    finding = next(finding for finding in found["findings"] if finding["severity"] == "error")
    assert finding["kind"] == "inode-nlink"
    assert finding["details"] == {"stored": 2, "expected": 1}
    assert found["checked"]["inodes"] > 100


def test_verbose_shows_all_findings(capsys):
    io = MemoryIO({"/m": Corruption("crash1-D_merge").meta})
    assert fsck.main(["/m"], io=io) == 0
    assert "  and 16 more, -v shows them\n" in capsys.readouterr().out
    assert fsck.main(["-v", "/m"], io=io) == 0
    out = capsys.readouterr().out
    assert "-v shows" not in out
    assert out.count("unlinked and not yet deleted") == 21


def test_the_metadata_device_alone(clean, capsys):
    assert fsck.main(["/m"], io=clean) == 0
    assert capsys.readouterr().out.startswith("note: device-unchecked\n")


def test_the_data_device_alone_is_refused(clean, capsys):
    assert fsck.main(["/d"], io=clean) == 8
    assert "give its metadata device as well" in capsys.readouterr().err


def test_the_data_device_alone_passes_at_boot(clean, capsys):
    """fsck(8) knows only the device in fstab."""
    assert fsck.main(["-a", "/d"], io=clean) == 0
    assert "nothing was checked: /d: this is the data device" in capsys.readouterr().err


def test_one_device_given_twice_is_refused(clean, capsys):
    assert fsck.main(["/m", "/m"], io=clean) == 8
    assert "the same device" in capsys.readouterr().err


def test_a_volume_on_one_device(tmp_path, capsys):
    path = tmp_path / "image"
    with path.open("wb") as file:
        file.truncate(16 << 30)
    assert mkfs(["-q", "-A", "-Q", "0,127.0.0.1,6000", str(path)]) == 0
    capsys.readouterr()
    assert fsck.main([str(path)]) == 0
    assert "no damage found (1 inodes" in capsys.readouterr().out
    assert fsck.main(["--json", str(path)]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["data_device"] == str(path)
    assert found["findings"] == []


def test_real_devices_written_by_the_kernel_module(tmp_path, capsys):
    paths = [str(kernel_images.unpack("fresh-v2", role, tmp_path / role)) for role in ("meta", "data")]
    assert fsck.main(paths) == 0
    assert capsys.readouterr().out.endswith("no damage found (1 inodes, 8 metadata blocks checked)\n")


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "name"), [("-a", "file_nlink"), ("-p", "free_total"), ("-y", "listing_of_an_entry")]
)
def test_a_repair(option, name, capsys):
    io = _io(name)
    assert fsck.main([option, "--offline", "/m", "/d"], io=io) == 1
    out = capsys.readouterr().out
    assert out.startswith("error: ")
    assert out.endswith("/m: 1 error repaired, no damage is left\n")
    assert fsck.main([option, "/m", "/d"], io=io) == 0


@pytest.mark.long
def test_a_repair_that_needs_a_decision(capsys):
    io = _io("listing_of_an_entry")
    before = io.images["/m"].copy()
    assert fsck.main(["-p", "--offline", "/m", "/d"], io=io) == 4
    assert "repair with -y" in capsys.readouterr().out
    assert io.images["/m"] == before


def test_a_part_of_the_damage_is_repaired(capsys):
    io = _io("port_zero")
    DAMAGE["quorum_checksum"].do(_Given(io))
    assert fsck.main(["-y", "/m", "/d"], io=io) == 5
    assert capsys.readouterr().out.endswith("/m: 1 of 2 errors repaired, 1 left\n")


class _Given(Corruption):
    """Devices of `io`."""

    def __init__(self, io: MemoryIO) -> None:
        self.meta, self.data = io.images["/m"], io.images["/d"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["orphan_item", "slot_in_use"])
def test_a_volume_that_may_be_mounted_is_not_repaired(name, capsys):
    io = _io(name)
    if name == "slot_in_use":
        DAMAGE["inode_count"].do(_Given(io))
    before = io.images["/m"].copy()
    assert fsck.main(["-y", "/m", "/d"], io=io) == 4
    assert "is recorded as mounted: unmount the volume on all hosts" in capsys.readouterr().out
    assert io.images["/m"] == before
    assert fsck.main(["-y", "--offline", "/m", "/d"], io=io) == 1


@pytest.mark.long
@pytest.mark.parametrize(("damage", "status"), [(None, 0), ("inode_count", 1)])
def test_offline_repair_leaves_no_node_to_be_fenced(damage, status, capsys):
    volume = Corruption("multi3-M2_killed")
    before = files(volume.meta, volume.data)
    if damage:
        DAMAGE[damage].do(volume)
    io = MemoryIO({"/m": volume.meta, "/d": volume.data})

    def to_fence() -> tuple[bool, bool, bool]:
        with Volume.open("/d", "/m", writable=False, io=io) as opened:
            blocks = {slot: opened.read_quorum_block(slot) for slot in opened.super.quorum_config.slots}
        running = any(block.may_be_running for block in blocks.values())
        return bool(previous_leaders(blocks, rid=0, term=2**62)), running, bool(volume.super.mounted_clients.height)

    assert fsck.main(["-y", "/m", "/d"], io=io) == 4 * status
    assert to_fence() == (True, True, True)
    assert fsck.main(["-y", "--offline", "/m", "/d"], io=io) == status
    assert to_fence() == (False, False, False)
    assert files(volume.meta, volume.data) == before


def test_leftovers_of_the_kernel_module_are_notes(capsys):
    volume = Corruption("leftovers")
    before, io = files(volume.meta, volume.data), MemoryIO({"/m": volume.meta, "/d": volume.data})
    assert fsck.main(["-y", "--json", "/m", "/d"], io=io) == 0
    assert json.loads(capsys.readouterr().out)["counts"] == {
        "inode-unfinished": 10,
        "srch-empty": 1,
        "merge-running": 1,
    }
    volume.change_super(lambda parsed: parsed.data_alloc.update({"total_len": 1}))
    assert fsck.main(["-y", "/m", "/d"], io=io) == 1
    assert files(volume.meta, volume.data) == before


def test_an_empty_file_that_has_lost_its_name_is_not_a_leftover():
    volume = Corruption("leftovers")
    index = Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, 63, 1225)
    volume.put(index)
    counts = volume.check().report.counts
    assert (counts[Kind.INODE_UNNAMED], counts[Kind.INODE_UNFINISHED]) == (1, 9)


def test_a_repair_needs_both_devices(damaged, capsys):
    assert fsck.main(["-y", "/m"], io=damaged) == 4
    assert "give the data device as well" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize(("answer", "status"), [("y", 1), ("", 4), ("no", 4)])
def test_a_question_at_a_terminal(damaged, capsys, monkeypatch, answer, status):
    monkeypatch.setattr("builtins.input", lambda _prompt: answer)
    assert fsck.main(["/m", "/d"], io=damaged) == 4
    monkeypatch.setattr("sys.stdin", _Terminal())
    monkeypatch.setattr("sys.stdout.isatty", lambda: True, raising=False)
    assert fsck.main(["/m", "/d"], io=damaged) == status


class _Terminal:
    def isatty(self) -> bool:
        return True


@pytest.mark.long
def test_the_result_of_a_repair_as_json(capsys):
    assert fsck.main(["-y", "--json", "/m", "/d"], io=_io("file_without_a_name")) == 1
    found = json.loads(capsys.readouterr().out)
    assert [finding["repaired"] for finding in found["findings"] if finding["severity"] == "error"] == [True]
    assert found["repair"]["errors_left"] == 0
    assert len(found["repair"]["lost_found"]) == 1


@pytest.mark.long
def test_a_repair_is_undone(tmp_path, capsys, monkeypatch):
    io = _io("file_nlink")
    before = _Given(io).with_next_write_counter()
    undo = tmp_path / "undo"
    assert fsck.main(["-y", "--undo", str(undo), "/m", "/d"], io=io) == 1
    monkeypatch.setattr(
        "scoutfs.tools.offline.undo.open_devices", lambda paths, _, **options: open_devices(paths, io, **options)
    )
    repaired = io.images["/m"].copy()
    assert cli.main(["undo", str(undo), "/m", "/d"]) == 0
    assert io.images["/m"].read(SUPER, 4096) == before
    assert fsck.main(["-n", "/m", "/d"], io=io) == 4
    io.images["/m"] = repaired
    _Given(io).change_super(lambda parsed: parsed.hdr.update({"seq": parsed.hdr.seq + 1}))
    assert cli.main(["undo", str(undo), "/m", "/d"]) == 1
    assert "has changed since the repair" in capsys.readouterr().err
    assert fsck.main(["-y", "--undo", str(undo), "/m", "/d"], io=_io("file_nlink")) == 8
    assert "File exists: nothing was changed" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [[], ["-n"], ["a", "b", "c"], ["-n", "-y", "a"], ["-z", "a"], ["-Cx", "a"]])
def test_invalid_usage(arguments, capsys):
    assert fsck.main(arguments) == 16
    assert "Try `scoutfs fsck --help'" in capsys.readouterr().err


def test_a_missing_device_is_refused(capsys, tmp_path):
    assert fsck.main([str(tmp_path / "none")]) == 8
    assert "none" in capsys.readouterr().err


def test_a_device_without_a_volume(capsys):
    io = MemoryIO({"/m": images.load("v2-1slot", "meta")})
    io.images["/m"].pages.clear()
    assert fsck.main(["/m"], io=io) == 8
    assert "there is no ScoutFS superblock" in capsys.readouterr().err


@pytest.mark.parametrize(("error", "text"), [(MemoryError, "out of memory"), (AssertionError, "internal error")])
@pytest.mark.parametrize("function", ["check_replayed", "repair_volume"])
def test_an_internal_error_is_an_operational_error(damaged, capsys, monkeypatch, function, error, text):
    def fail(*_arguments, **_options):
        raise error

    monkeypatch.setattr(fsck, function, fail)
    assert fsck.main(["-y", "--offline", "/m", "/d"], io=damaged) == 8
    assert text in capsys.readouterr().err


def test_an_interrupt(clean, capsys, monkeypatch):
    def interrupt(*_arguments, **_options):
        raise KeyboardInterrupt

    monkeypatch.setattr(fsck, "check_replayed", interrupt)
    assert fsck.main(["/m", "/d"], io=clean) == 32
    assert "interrupted" in capsys.readouterr().err


@pytest.mark.parametrize("options", [["-h"], ["--help"], ["-V"]])
def test_information(options, capsys):
    assert fsck.main(options) == 0
    assert capsys.readouterr().out


def test_progress_lines_on_a_file_descriptor(clean):
    read, write = os.pipe()
    monotonic = iter(range(10_000))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("scoutfs.tools.fsck.output.time.monotonic", lambda: next(monotonic))
        assert fsck.main([f"-C{write}", "/m", "/d"], io=clean) == 0
    os.close(write)
    with os.fdopen(read) as lines:
        first = lines.readline()
    walk, blocks, expected, path = first.split()
    assert (walk, path) == ("1", "/m")
    assert 0 < int(blocks) <= int(expected)


def test_progress_on_a_terminal(capsys, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    assert fsck.main(["-C", "/m", "/d"], io=_io("file_nlink")) == 4
    err = capsys.readouterr().err
    assert "/m " in err
    assert "%" in err
    assert "pass 2" not in err
    assert err.endswith("\x1b[2K"), "the bar is erased"


def test_a_mounted_volume_is_checked_with_a_warning(clean, capsys, monkeypatch, tmp_path):
    mounts = tmp_path / "mounts"
    mounts.write_text(
        "21 1 0:1 / / rw - ext4 /dev/sda1 rw\n"
        "36 21 0:42 / /mnt/scoutfs rw - fuse.scoutfs /d rw\n"
        "37 21 0:43 / /y rw - scoutfs /x rw,metadev_path=/m\n"
    )
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", mounts)
    assert fsck.main(["/m", "/d"], io=clean) == 0
    err = capsys.readouterr().err
    assert "warning: the volume is mounted on /mnt/scoutfs" in err
    assert "warning: the volume is mounted on /y" in err
    assert fsck.main(["-f", "/m", "/d"], io=clean) == 0
    assert capsys.readouterr().err == ""


def test_a_metadata_device_alone_is_recognized_as_mounted(monkeypatch, tmp_path):
    """The kernel's mount table lacks the options of a FUSE mount; utab has them."""
    mounts, recorded = tmp_path / "mounts", tmp_path / "utab"
    mounts.write_text("36 21 0:42 / /mnt/my\\040files rw - fuse.scoutfs /d rw\n")
    recorded.write_text(
        "SRC=/x TARGET=/y ROOT=/ OPTS=metadev_path=/m\n"
        "SRC=/d TARGET=/mnt/my\\040files ROOT=/ OPTS=metadev_path=/my\\040disk,acl\n"
    )
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", mounts)
    monkeypatch.setattr("scoutfs.host.mount_table.RECORDED", recorded)
    assert mount_points(["/my disk"]) == ["/mnt/my files"]
    assert mount_points(["/m"]) == []
    recorded.unlink()
    assert mount_points(["/my disk"]) == []


def test_fsck_is_a_command_of_scoutfs(capsys):
    assert cli.main(["fsck", "-y", "-n", "x"]) == 16
    assert "not allowed with argument -y" in capsys.readouterr().err
