"""Tests that no command writes to a device of another volume, of another role, or of another filesystem."""

import itertools
import os
import subprocess
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format.generation import Generation
from scoutfs.storage import Volume, VolumeError
from tests.memory import Image
from tests.tools.recorded import sparse

MIB = 1 << 20
SUPER, QUORUM = 65536, 17 * 4096
SLOT = "-Q0,127.0.0.1,6000"
VOLUMES = (("A.meta", "A.data"), ("B.meta", "B.data"), ("A.one",), ("B.one",))
COPIES = {"A.meta-copy": "A.meta", "A.data-copy": "A.data"}
FOREIGN = ("ext4", "swap", "table")
OVERWRITTEN = {"A.data+swap": "A.data", "A.meta+table": "A.meta", "A.one+table": "A.one"}
"""Devices with an intact super block and a newer signature."""
DEVICES = (*itertools.chain(*VOLUMES), *COPIES, *FOREIGN, *OVERWRITTEN)

COMMANDS = {
    "fsck -p": ["fsck", "-p"],
    "fsck -y": ["fsck", "-y", "--offline", "--accept-data-device"],
    "trim": ["trim"],
    "undo": ["undo", "../undo"],
    "change-format-version": ["change-format-version", "--offline"],
    "change-quorum-config": ["change-quorum-config", "--offline", "-Q0,127.0.0.1,6001"],
    "change-kernel-hosts": ["change-kernel-hosts", "yes"],
    "change-intent-log": ["change-intent-log", "on"],
    "prepare-empty-data-device": ["prepare-empty-data-device"],
    "prepare-empty-data-device -f": ["prepare-empty-data-device", "-f"],
}


def _write(path: str, offset: int, data: bytes) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def _store(path: str, image: Image) -> None:
    Path(path).unlink(missing_ok=True)
    sparse(path, image.size)
    for page, data in image.pages.items():
        _write(path, page * 4096, data)


def _sign(path: str) -> None:
    """Write the signature that the name of a device ends with."""
    if path.endswith("table"):
        _write(path, 446, bytes.fromhex("00202100 83fe3f07 00080000 00f80100").ljust(64, b"\0") + b"\x55\xaa")
    else:
        command = ["mkswap"] if path.endswith("swap") else ["mkfs.ext4", "-q", "-O", "^has_journal"]
        environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
        subprocess.run([*command, path], check=True, capture_output=True, env=environment)


@pytest.fixture(scope="module")
def images(tmp_path_factory) -> dict[str, Image]:
    """Devices of the same sizes.  Each command has work on each volume: format version 1, a damaged quorum block."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("devices"))
        for paths in VOLUMES:
            for path in paths:
                sparse(path, 160 * MIB // len(paths))
            assert cli.main(["mkfs", "-q", "-A", "-V1", "--no-intent-log", SLOT, *paths]) == 0
            _write(paths[0], QUORUM + 4096, b"damage")
        for path, source in (COPIES | OVERWRITTEN).items():
            _store(path, Image.of_file(Path(source)))
        for path in FOREIGN:
            sparse(path, 80 * MIB)
        for path in (*FOREIGN, *OVERWRITTEN):
            _sign(path)
        return {path: Image.of_file(Path(path)) for path in DEVICES}


@pytest.fixture
def devices(images, tmp_path, monkeypatch) -> dict[str, Image]:
    """Change to a directory with all devices; its parent has an undo file of volume A."""
    (tmp_path / "devices").mkdir()
    monkeypatch.chdir(tmp_path / "devices")
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    for path, image in images.items():
        _store(path, image)
    return images


def _may_write(command: str, paths: tuple[str, ...]) -> set[str]:
    """Return the devices that the command has to change."""
    names = tuple(COPIES.get(path, path) for path in paths)
    is_pair = names in VOLUMES and len(names) == 2
    metas = {path for path, name in zip(paths, names) if name.endswith((".meta", ".one"))}
    match command.split()[0]:
        case "fsck":
            return metas if names in VOLUMES or names[::-1] in VOLUMES else set()
        case "trim":
            # New volumes have nothing but zeros to discard.
            return set()
        case "undo":
            return metas if sorted(names) == ["A.data", "A.meta"] else set()
        case "change-format-version":
            return set(paths) if names in VOLUMES else set()
        case "change-kernel-hosts":
            return metas if len(paths) == 1 and names[0].endswith(".meta") else set()
        case "change-quorum-config" | "change-intent-log":
            return metas if len(paths) == 1 else set()
        case _:
            return set(paths) if is_pair and command.endswith("-f") else set()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.slow
def test_every_writing_command_on_every_pairing(devices, command, capsys):
    before = dict(devices)
    if command == "undo":
        assert cli.main(["fsck", "-p", "--undo", "../undo", "A.meta", "A.data"]) == 1
        for path in ("A.meta-copy", "A.meta+table"):
            _store(path, Image.of_file(Path("A.meta")))
        _sign("A.meta+table")
        before = {path: Image.of_file(Path(path)) for path in DEVICES}
    # The first device stands for its kind: volume B and the copies are only second ones.
    firsts = [path for path in DEVICES if not path.startswith("B") and path not in COPIES]
    takes_one = command in ("change-quorum-config", "change-kernel-hosts", "change-intent-log")
    pairs = [] if takes_one else itertools.product(firsts, DEVICES)
    for paths in (*((path,) for path in DEVICES), *pairs):
        status = cli.main([*COMMANDS[command], *paths])
        said = capsys.readouterr()
        changed = {path for path in paths if Image.of_file(Path(path)) != before[path]}
        assert changed == _may_write(command, paths), (paths, said)
        # At boot, -p gets the data device alone, and must not prevent the mount.
        is_trimmed = command == "trim" and _may_write("fsck", paths)
        assert changed or status or is_trimmed or "nothing was checked" in said.err, (paths, said)
        for path in changed:
            _store(path, before[path])


@pytest.mark.long
def test_trim_on_every_pairing(devices):
    """The volumes are made intact first: damaged ones are refused anyway."""
    for paths in VOLUMES:
        assert cli.main(["fsck", "-p", *paths]) == 1
    names = [path for path in DEVICES if path not in COPIES]
    before = {path: Image.of_file(Path(path)) for path in names}
    for paths in (*itertools.combinations(names, 1), *itertools.combinations(names, 2)):
        assert cli.main(["trim", *paths]) == (0 if paths in VOLUMES else 1), paths
        changed = {path for path in paths if Image.of_file(Path(path)) != before[path]}
        assert bool(changed) == (paths in VOLUMES), paths
        for path in changed:
            _store(path, before[path])


def test_a_mount_opens_only_the_devices_of_one_volume(devices):
    names = list(itertools.chain(*VOLUMES))
    for meta, data in itertools.product(names, names):
        if (meta, data) not in VOLUMES:
            with pytest.raises(VolumeError):
                Volume.open(data, meta)


@pytest.mark.long
@pytest.mark.parametrize("other", ["B.meta", "B.data", "B.one", "A.meta-copy"])
@pytest.mark.parametrize("damage", [bytes(4096), b"x"], ids=["zeros", "one byte"])
@pytest.mark.parametrize("first", ["A.meta", "A.data"])
def test_a_device_with_a_damaged_superblock_is_not_assumed_to_be_ours(devices, first, other, damage):
    _write(other, SUPER, damage)
    before = {path: Image.of_file(Path(path)) for path in (first, other)}
    # Only its size says anything about a data device without a super block: -y relies on that, -p does not.
    options = ["-p"] if (other, len(damage)) == ("B.data", 4096) else ["-y", "--offline"]
    if (first, other) != ("A.data", "A.meta-copy"):
        assert cli.main(["fsck", *options, first, other]) in (4, 8)
        assert before == {path: Image.of_file(Path(path)) for path in before}


def test_the_advice_for_a_signature_works(devices, capsys):
    assert cli.main(["fsck", "-y", "A.meta", "A.data+swap"]) == 8
    advice = capsys.readouterr().err.split("'")[1]
    assert advice == "wipefs -af A.data+swap"
    subprocess.run(advice.split(), check=True, capture_output=True, env={"PATH": "/usr/sbin:/sbin:/usr/bin"})
    assert cli.main(["fsck", "-y", "A.meta", "A.data+swap"]) == 1


def test_outdated_metadata_cannot_prepare_the_current_data_device(tmp_path, capsys) -> None:
    meta, data = str(tmp_path / "m"), str(tmp_path / "d")
    sparse(meta, 1024 * MIB)
    sparse(data, 256 * MIB)
    assert cli.main(["mkfs", "-A", SLOT, meta, data]) == 0
    with Volume.open(data, meta) as volume:
        assert all(volume.raise_generation(Generation(number)) for number in (1, 2))
    assert cli.main(["prepare-empty-data-device", "-f", meta, data]) != 0
    assert "earlier copy of the metadata device" in capsys.readouterr().err
