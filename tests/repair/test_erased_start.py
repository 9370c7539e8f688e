"""Rescue and repair of devices whose start was overwritten, and rescue from copies that were cut short."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.walk import walk
from scoutfs.format.generation import Generation
from scoutfs.storage import Volume
from tests import kernel_images
from tests.budget import budget, only_soak, soak
from tests.sparse import data_segments

pytestmark = pytest.mark.long

VOLUME = "multi3-final"
SUPER, MIB = 65536, 1 << 20
ERASED = {"super block": (SUPER, 4096), "1 MiB": (0, MIB), "64 MiB": (0, 64 * MIB)}


@pytest.fixture(autouse=True)
def original(tmp_path, monkeypatch) -> dict[str, tuple[bytes, int]]:
    """Change to a directory with the devices m and d; return contents and lowest data block of all files."""
    monkeypatch.chdir(tmp_path)
    kernel_images.unpack_volume(VOLUME, Path())
    with Filesystem.open("d", "m") as files:
        return {
            os.fsdecode(found.path): (
                files.read(found.inode.ino, 0, found.inode.size),
                min((extent.blkno for extent in files.extents(found.inode.ino) if not extent.unwritten), default=2**63),
            )
            for found in walk(files, files.inode(1), b"/")
            if found.inode.is_regular
        }


def _erase(path: str, offset: int, length: int) -> None:
    subprocess.run(["fallocate", "--punch-hole", "-o", str(offset), "-l", str(length), path], check=True)


def _joined() -> int:
    """Make m a volume on one device; return the offset of its data."""
    with Filesystem.open("d", "m") as files:
        split = files.volume.super.total_meta_blocks << 16
    with open("m", "r+b") as target, open("d", "rb") as source:
        target.truncate(split + os.path.getsize("d"))
        for offset, length in data_segments(source.fileno()):
            os.pwrite(target.fileno(), os.pread(source.fileno(), length, offset), split + offset)
    return split


def _rescued(devices: list[str], target: str = "out") -> tuple[dict[str, bytes], set[str]]:
    """Return the files that cp copies, and the paths whose contents it reports as missing."""
    cli.main(["cp", "-r", "--errors", f"{target}.json", *(["-m"] if len(devices) == 2 else []), *devices, "/", target])
    errors = Path(f"{target}.json").read_text().splitlines() if os.path.exists(f"{target}.json") else []
    copied = {f"/{path.relative_to(target)}": path.read_bytes() for path in Path(target).rglob("*") if path.is_file()}
    return copied, {entry["path"] for entry in map(json.loads, errors) if entry["what"] in ("read", "contents")}


def _with_data(original: dict[str, tuple[bytes, int]]) -> set[str]:
    return {path for path, (_, blkno) in original.items() if blkno < 2**63}


def _listed(what: str) -> set[str]:
    """Return the paths that `_rescued` has listed for a reason."""
    entries = map(json.loads, Path("out.json").read_text().splitlines())
    return {entry["path"] for entry in entries if entry["what"] == what}


def _repaired(capsys, *arguments: str) -> dict[str, list[str]]:
    """Repair; return the reasons for each file of the report."""
    capsys.readouterr()
    assert cli.main(["fsck", "-y", "--offline", "--json", *arguments]) == 1
    return {file["path"]: file["reasons"] for file in json.loads(capsys.readouterr().out)["repair"]["files"]}


@soak
@pytest.mark.parametrize(
    ("layout", "erased"),
    budget(
        [("one", "64 MiB")],
        [(layout, erased) for layout in ("one", "two") for erased in ERASED],
    ),
)
@pytest.mark.slow
def test_erased_start_of_the_metadata(original, layout, erased, capsys):
    devices = ["m", "d"] if layout == "two" else ["m"]
    if layout == "one":
        _joined()
    _erase("m", *ERASED[erased])
    expected = {path: contents for path, (contents, _) in original.items()}
    assert expected.items() <= _rescued(devices)[0].items()
    assert cli.main(["fsck", "-p", "--offline", *devices]) == 4
    assert "repair with -y" in capsys.readouterr().out
    assert cli.main(["fsck", "-y", *devices]) == 4
    assert "use --offline" in capsys.readouterr().out
    named = _repaired(capsys, "--merge-all-leaves", *devices)
    assert cli.main(["fsck", "-n", *devices]) == 0
    found = _rescued(devices, "after")[0]
    assert expected.items() <= found.items()
    assert found.keys() - expected.keys() <= named.keys()


@pytest.mark.parametrize("erased", ERASED)
def test_erased_start_of_the_data(original, erased, capsys):
    end = sum(ERASED[erased])
    _erase("d", *ERASED[erased])
    lost = {path for path, (_, blkno) in original.items() if blkno * 4096 < end}
    assert bool(lost) == (erased != "super block")
    copied, reported = _rescued(["m", "d"])
    assert copied == {path: contents for path, (contents, _) in original.items() if path not in lost}
    assert reported == lost
    assert cli.main(["fsck", "-p", "--offline", "m", "d"]) == 4
    assert "repair with -y\n" in capsys.readouterr().out
    assert _listed("unproven") == _with_data(original) - lost
    named = _repaired(capsys, "--undo", "undo", "d", "m")
    assert named == {path: ["overwritten"] * (path in lost) + ["unproven"] for path in _with_data(original)}
    assert cli.main(["undo", "undo", "m", "d"]) == 0
    assert _repaired(capsys, "--accept-data-device", "d", "m") == named
    assert cli.main(["fsck", "-n", "m", "d"]) == 0


def test_erased_data_superblock_on_a_single_device(capsys):
    _erase("m", _joined() + SUPER, 4096)
    assert _repaired(capsys, "m") == {}
    Filesystem.open("m").close()


def test_a_data_device_with_other_contents_needs_a_confirmation(original, capsys):
    with open("d", "r+b") as file:
        file.write(b"other" * 20_000)
    reported = _rescued(["m", "d"])[1]
    assert _listed("overwritten") | reported == _with_data(original)
    assert cli.main(["fsck", "-y", "--offline", "m", "d"]) == 4
    assert "repair with -y --accept-data-device\n" in capsys.readouterr().out
    named = _repaired(capsys, "--accept-data-device", "m", "d")
    assert named.keys() == {path for path, (_, blkno) in original.items() if blkno < 2**63}


@pytest.mark.parametrize(("layout", "offset"), [("one", MIB), ("two", MIB // 2)])
def test_a_foreign_signature_after_the_erased_area(original, layout, offset, capsys):
    devices, start = (["m", "d"], 0) if layout == "two" else (["m"], _joined())
    _erase(devices[-1], start, offset)
    with open(devices[-1], "r+b") as file:
        file.seek(start + offset)
        file.write(bytes(1024) + b"\1\0\0\0\xff".ljust(3062, b"\0") + b"SWAPSPACE2")
    reported = _rescued(devices)[1]
    assert _listed("overwritten") == _with_data(original) - reported != set()
    assert _repaired(capsys, "--accept-data-device", *devices).keys() == _with_data(original)


def test_earlier_metadata_needs_a_confirmation(original, capsys):
    with Volume.open("d", "m") as volume:
        assert all(volume.raise_generation(Generation(number)) for number in (1, 2))
    _rescued(["m", "d"])
    assert _listed("overwritten") == _with_data(original)
    capsys.readouterr()
    assert cli.main(["trim", "m", "d"]) != 0
    assert "earlier copy of the metadata device" in capsys.readouterr().err
    assert _repaired(capsys, "--accept-data-device", "--undo", "undo", "m", "d").keys() == _with_data(original)
    Volume.open("d", "m").close()
    assert cli.main(["undo", "undo", "m", "d"]) == 0
    assert cli.main(["fsck", "-n", "m", "d"]) == 4


def test_a_new_superblock_has_the_generation_of_the_data(capsys):
    with Volume.open("d", "m") as volume:
        assert all(volume.raise_generation(Generation(number)) for number in range(1, 8))
    _erase("m", SUPER, 4096)
    _repaired(capsys, "--merge-all-leaves", "m", "d")
    with Volume.open("d", "m") as volume:
        assert volume.super.generation == Generation(7)


@only_soak
def test_erased_starts_of_both_devices(original, capsys):
    for path in ("m", "d"):
        _erase(path, 0, 256 << 10)
    expected = {path: contents for path, (contents, _) in original.items()}
    assert expected.items() <= _rescued(["d", "m"])[0].items()
    assert cli.main(["fsck", "-y", "--offline", "--accept-data-device", "--merge-all-leaves", "d", "m"]) == 5
    assert "scoutfs change-quorum-config" in capsys.readouterr().out
    assert cli.main(["change-quorum-config", "--offline", "-Q0,127.0.0.1,6000", "m"]) == 0
    assert cli.main(["fsck", "-n", "m", "d"]) == 0


@pytest.mark.parametrize("layout", ["one", "two"])
def test_a_copy_that_ends_within_the_data(original, layout, capsys):
    blknos = sorted(blkno for _, blkno in original.values() if blkno < 2**63)
    end = blknos[len(blknos) // 2] * 4096 + 100
    devices, start = (["m", "d"], 0) if layout == "two" else (["m"], _joined())
    os.truncate(devices[-1], start + end)
    copied, reported = _rescued(devices)
    assert copied.items() <= {path: contents for path, (contents, _) in original.items()}.items()
    assert len(copied) >= len(blknos) // 2 - 1
    assert reported == original.keys() - copied.keys() != set()
    assert cli.main(["fsck", "-y", "--offline", *devices]) == 4
    assert "use the whole device, or a complete copy" in capsys.readouterr().out


def test_a_copy_that_ends_after_the_last_used_metadata_block(original):
    with open("m", "rb") as file:
        *_, (offset, length) = data_segments(file.fileno())
    os.truncate("m", offset + length + MIB + 100)
    assert {path: contents for path, (contents, _) in original.items()}.items() <= _rescued(["m", "d"])[0].items()
