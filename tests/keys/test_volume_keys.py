"""The key on the volume without a cluster: its blocks, and what the offline commands do to it (spec 07 §7.7)."""

import base64
import struct
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format.key_record import KeyRecord
from scoutfs.keys.volume_keys import VolumeKeys, new_record
from scoutfs.storage.device import Device
from scoutfs.storage.key_copies import read_key_copies, write_key_copies
from scoutfs.storage.volume import Volume
from tests.keys.rings import without_key
from tests.tools.offline.test_change_kernel_hosts import SLOTS, devices, overwrite

__all__ = ["devices"]

BLOCK = 4096


def run(command: str) -> int:
    return cli.main(command.split())


def mkfs(options: str = "") -> None:
    assert run(f"mkfs -q -A {SLOTS[0]} {options} m d") == 0


def held() -> KeyRecord | None:
    """Return the record with which a node would mount."""
    with Volume.open("d", "m") as volume:
        return VolumeKeys(volume).record


def start_of(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(1 << 20)


def test_the_blocks_match_the_specification() -> None:
    mkfs()
    record = held()
    [(private, certificate)] = record.keys
    keys = b"".join(struct.pack("<H", len(part)) + part for part in (private, certificate))
    fsid = start_of("m")[16 * BLOCK + 8 :][:8]
    for blkno in (9, 10):
        header = struct.pack("<I8sQQ", 0x7A4B19E3, fsid, 1, blkno)
        expected = header + record.lineage + b"\0\1" + keys
        assert start_of("m")[blkno * BLOCK + 4 : (blkno + 1) * BLOCK] == expected.ljust(BLOCK - 4, b"\0")
    assert (start_of("m").count(private), start_of("d").count(private)) == (2, 0)


@pytest.mark.parametrize("command", ["-ff m d", "-ff d m", "-ff --kernel-hosts m d"])
def test_mkfs_leaves_no_earlier_key(command: str) -> None:
    mkfs()
    [(private, _)] = held().keys
    assert run(f"mkfs -q -A {SLOTS[0]} {command}") == 0
    assert private not in start_of("m") + start_of("d")


def test_only_a_volume_with_kernel_hosts_is_open() -> None:
    mkfs("--no-intent-log")
    first = held()
    assert first.is_settled
    assert (run("change-kernel-hosts no m"), held()) == (0, first)
    assert (run("change-kernel-hosts yes m"), held()) == (0, None)
    assert first.keys[0][0] not in start_of("m")
    assert run("change-kernel-hosts never m") == 0
    assert (held().generation, held().is_settled, held() == first) == (1, True, False)


@pytest.mark.long
def test_offline_commands_keep_the_key_and_do_not_show_it(capsys: pytest.CaptureFixture[str]) -> None:
    mkfs("-V1")
    record = held()
    overwrite("m", 2000, b"damage")
    assert run("fsck -y --offline --undo undo m d") == 1
    for command in (
        "change-intent-log off m",
        "change-fencing daemon m d",
        "change-quorum-config --offline -Q0,127.0.0.3,6000 m",
        "change-format-version --offline -V 2 m d",
        "prepare-empty-data-device -f m d",
        "change-kernel-hosts never m",
        "print m",
        "fsck -n --json m d",
    ):
        assert (run(command), held()) == (0, record), command
    run("status --json m")
    shown = "".join(capsys.readouterr()).encode() + repr(record).encode() + Path("undo").read_bytes()
    secret = record.keys[0][0]
    assert not any(form in shown for form in (secret[-32:], secret[-32:].hex().encode(), base64.b64encode(secret)))


def test_a_volume_that_has_lost_both_copies_gets_a_new_key() -> None:
    mkfs()
    old = held()
    with Volume.open("d", "m") as volume:
        volume.meta.write(0, bytes(16 * BLOCK))
        before = start_of("m")
        keys = VolumeKeys(volume)
        assert (keys.admits(0), start_of("m")) == (False, before), "a mount that is refused writes nothing"
        keys.refresh()
    assert held() == keys.record != old


def test_a_node_never_returns_to_an_earlier_key_and_writes_to_no_other_volume() -> None:
    mkfs()
    with Volume.open("d", "m") as volume:
        earlier, keys = volume.meta.read(9 * BLOCK, 2 * BLOCK), VolumeKeys(volume)
        keys.store(volume.meta, later := new_record(2))
        volume.meta.write(9 * BLOCK, earlier)
        keys.refresh()
        assert keys.record == held() == later
        volume.super.raw.fmt_vers = 2 | 1 << 62
        volume.meta.write(16 * BLOCK, volume.super.build())
        assert held() == later, "a repair that loses the bit does not open the volume"
        volume.meta.write(9 * BLOCK, bytes(2 * BLOCK))
        keys.refresh()
    assert (keys.record, held()) == (later, None)


def test_the_record_of_an_adoption_counts_only_after_its_commit() -> None:
    with without_key():
        mkfs()
    with Volume.open("d", "m") as volume:
        write_key_copies(volume.meta, volume.fsid, new_record(1, admits_plaintext=True))
    assert held() is None


@pytest.mark.parametrize("bad", [None, 9, 10])
def test_a_torn_write_never_destroys_the_only_good_copy(bad: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    mkfs()
    old, write = held(), Device.write
    seen = []

    def tear(device: Device, offset: int, data: bytes, *, durable: bool) -> None:
        write(device, offset, data[:512] + b"\xff" * (BLOCK - 512))
        seen.append(max(filter(None, read_key_copies(device, volume.fsid).values())))
        write(device, offset, data, durable=durable)

    with Volume.open("d", "m") as volume:
        if bad:
            volume.meta.write(bad * BLOCK, bytes(BLOCK))
        monkeypatch.setattr(Device, "write", tear)
        write_key_copies(volume.meta, volume.fsid, new := new_record(2, beside=old))
    assert seen == [old, new]


def test_only_a_holder_of_the_lineage_can_call_a_device_outdated() -> None:
    mkfs()
    with Volume.open("d", "m") as volume:
        node, server = VolumeKeys(volume), VolumeKeys(volume)
        assert not node.is_outdated_by(server.notice())
        server.record = new_record(9)
        assert not node.is_outdated_by(server.notice())
        server.record = new_record(9, beside=node.record)
        assert node.is_outdated_by(server.notice())
