"""Tests of change-quorum-config: output and blocks of the original, safety checks, and dead mounts."""

import errno
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs import cli
from scoutfs.advice import NEW_ADDRESSES_ADVICE
from scoutfs.fencing.registration import Registration
from scoutfs.format.backup import places
from scoutfs.format.block import SMALL_BLOCK_SIZE, seal
from scoutfs.format.confirmations import parse_confirmations
from scoutfs.format.quorum import Event, QuorumBlock, SlotAddress
from scoutfs.format.superblock import SuperBlock
from scoutfs.quorum.leaders import previous_leaders
from scoutfs.storage import Device, Sharing, Volume
from scoutfs.tools.offline import change_quorum_config
from scoutfs.tools.offline.super_blocks import first_running_member
from tests.faults import BadSectors, NthFails, Recorder
from tests.images import load, manifest, unpack_volume
from tests.memory import Image, MemoryIO
from tests.tools.recorded import FSID, assert_usage_error, run, sparse, transcripts

SUPER = 65536
NEW = ("-F", "-Q", "3,10.0.0.3,4003", "-Q", "1,10.0.0.1,4001")


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """Change to an empty directory for each test, without registered mounts."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    return tmp_path


def main(images, *arguments, **options):
    """Run the command on in-memory devices."""
    return change_quorum_config.main([*arguments], io=MemoryIO(images), **options)


def patch(image: Image, offset: int, value: bytes, *, reseal: bool = True) -> None:
    raw = bytearray(image.read(SUPER, SMALL_BLOCK_SIZE))
    raw[offset : offset + len(value)] = value
    image.write(SUPER, seal(raw, SMALL_BLOCK_SIZE) if reseal else bytes(raw))


def put_block(image: Image, slot: int, *records: tuple[Event, int, int]) -> QuorumBlock:
    """Write a quorum block with the given (event, rid, term), in this order."""
    block = QuorumBlock(int(FSID, 16), slot)
    for event, rid, term in records:
        block = block.updated(event, rid, term, 1754300001 * 10**9 + 5)
    image.write((17 + slot) * 4096, block.build())
    return block


def test_a_fenced_leader_is_not_fenced_again_after_the_slot_of_its_successor_is_removed():
    image = load("v2-3slot", "meta")
    put_block(image, 0, (Event.BEGIN, 1, 0), (Event.TERM, 1, 1), (Event.ELECT, 1, 1), (Event.FENCE, 1, 1))
    put_block(image, 1, (Event.BEGIN, 2, 0), *((event, 2, 2) for event in list(Event)[1:]))
    assert main({"m": image}, "-F", "-Q", "0,127.0.0.1,6000", "m") == 0
    block = QuorumBlock.parse(image.read(17 * 4096, 4096), fsid=int(FSID, 16), slot=0)
    assert previous_leaders({0: block}, rid=3, term=3) == []
    assert not block.may_be_running


def test_a_leader_in_the_block_of_an_added_slot_is_not_fenced():
    """The original leaves such a block when it removes a slot."""
    image = load("v2-3slot", "meta")
    put_block(image, 3, (Event.BEGIN, 1, 0), (Event.TERM, 1, 1), (Event.ELECT, 1, 1), (Event.FENCE, 1, 1))
    assert main({"m": image}, *NEW, "m") == 0
    block = QuorumBlock.parse(image.read(20 * 4096, 4096), fsid=int(FSID, 16), slot=3)
    assert previous_leaders({3: block}, rid=3, term=3) == []


# Comparison with the original


def test_the_blocks_match_the_upstream_tools(capsys):
    images = {"m": load("v2-1slot", "meta")}
    entry = manifest()["v2-changed-quorum"]
    assert main(images, *entry["then"][0][1:]) == 0
    assert capsys.readouterr() == (entry["out"][0]["stdout"], "")
    assert images["m"] == load("v2-changed-quorum", "meta")


def test_only_the_slots_and_the_write_counter_change():
    images = {"m": load("v1-15slot", "meta")}
    patch(images["m"], 16, (77).to_bytes(8, "little"))
    patch(images["m"], 72, (123456).to_bytes(8, "little"))
    patch(images["m"], 112, (41).to_bytes(8, "little"))
    before = images["m"].read(SUPER, 4096)
    assert main(images, *NEW, "m") == 0
    after = images["m"].read(SUPER, 4096)
    assert (after[16:24], after[112:120]) == ((1).to_bytes(8, "little"), (42).to_bytes(8, "little"))
    assert after[120 + 32 : 120 + 64] == bytes.fromhex("0100a10f0100000a") + bytes(24)
    assert (after[4:16], after[24:112], after[600:]) == (before[4:16], before[24:112], before[600:])


DIFFERENT = {
    40: "unreadable is no success",
    41: "the data device is not the one to change",
    68: "unreadable is no success",
    70: "unreadable is no success",
    71: "unreadable is no success",
}
"""Differences to the original with their reasons, by number of the transcript."""


def _setup_files(setup: str) -> None:
    if setup.startswith("z: "):
        sparse("z", 1 << 20)
        return
    version = "v1-1slot" if "-V 1" in setup else "v2-1slot"
    unpack_volume(version, Path())
    image = load(version, "meta")
    if "begin event write_nr 3" in setup:
        block = QuorumBlock(int(FSID, 16), 0, write_nr=2).updated(Event.BEGIN, 0x1122, 7, 1754300001 * 10**9 + 5)
        image.write(17 * 4096, block.build())
    elif "mounted_clients root" in setup:
        patch(image, 920, bytes.fromhex("d007000000000000 0100000000000000 01"))
    elif "byte 100 of the meta super" in setup:
        patch(image, 100, b"\xff", reseal=False)
    elif "magic of the meta super zeroed" in setup:
        patch(image, 4, bytes(4))
    elif "hdr.blkno of the meta super" in setup:
        patch(image, 24, b"\x05")
    with open("m", "r+b") as file:
        for page, data in image.pages.items():
            file.seek(page * 4096)
            file.write(data)


@pytest.mark.parametrize(("number", "entry"), transcripts("change-quorum-config"))
def test_transcripts(number, entry, capsys):
    _setup_files(entry["setup"])
    expected = dict(entry)
    if DIFFERENT.get(number, "").startswith("unreadable"):
        expected["rc"] = 1
        failed = "Input/output error (5)"
        expected["stderr"] = entry["stderr"].replace("Success (0)", failed)
        expected["stderr"] += f"scoutfs: change-quorum-config failed: {failed}\n"
    elif number in DIFFERENT:
        expected["rc"], expected["stdout"] = 1, ""
        expected["stderr"] = "d: this is the data device of the volume: give its metadata device\n"
        expected["stderr"] += "scoutfs: change-quorum-config failed: Invalid argument (22)\n"
    before = {path: Image.of_file(Path(path)) for path in os.listdir()}
    status, out, err = run(change_quorum_config.main, entry, capsys)
    if expected["rc"] == 64:
        assert_usage_error("change-quorum-config", (status, out, err))
    else:
        assert (status, out) == (expected["rc"], expected["stdout"])
        assert _without_crcs(err) == _without_crcs(expected["stderr"])
    if expected["rc"]:
        assert before == {path: Image.of_file(Path(path)) for path in os.listdir()}, "a refusal changes nothing"


def _without_crcs(text: str) -> str:
    """Mask the checksums of a damaged super block: the recorded ones cover garbage in the slots (spec 01 §6.4)."""
    return re.sub(r"stored (?!00000000)\w{8} != calculated \w{8}", "stored CRC != calculated CRC", text)


def test_all_transcripts_are_tested():
    assert len(transcripts("change-quorum-config")) == 12


# Mounts that may still be running


def test_every_configured_slot_is_checked(capsys):
    for slot in (0, 1, 2):
        images = {"m": load("v2-3slot", "meta")}
        put_block(images["m"], slot, (Event.BEGIN, 0x1122, 7))
        assert main(images, *NEW, "m") == 1
        assert capsys.readouterr().err == (
            f"mount in quorum slot {slot} could still be running.\n"
            "  begin event: write_nr 1 timestamp 1754300001.00000005\n"
            "    end event: write_nr 0 timestamp 0.00000000\n"
            "The filesystem must be fully recovered and cleanly unmounted to change the quorum config\n"
            "warning: if no host has it mounted, one has crashed: mount a majority of the current slots again, and "
            "unmount them\n"
            f"hint: {NEW_ADDRESSES_ADVICE}\n"
            "scoutfs: change-quorum-config failed: Device or resource busy (16)\n"
        )


def test_unconfigured_slots_are_ignored():
    images = {"m": load("v2-3slot", "meta")}
    put_block(images["m"], 3, (Event.BEGIN, 0x1122, 7))
    assert main(images, *NEW, "m") == 0


def test_a_node_that_ended_is_ignored():
    images = {"m": load("v2-3slot", "meta")}
    put_block(images["m"], 1, (Event.BEGIN, 0x1122, 7), (Event.TERM, 0x1122, 8), (Event.END, 0x1122, 8))
    assert main(images, *NEW, "m") == 0


LED = ((Event.BEGIN, 0xA, 3), (Event.TERM, 0xA, 4), (Event.ELECT, 0xA, 4), (Event.FENCE, 0xA, 4))


@pytest.mark.parametrize(
    ("what", "blocks", "running"),
    [
        ("a crashed leader that was not fenced", {0: LED}, 0),
        (
            "a crashed leader that a later leader fenced",
            {
                0: LED,
                1: (
                    (Event.BEGIN, 0xB, 4),
                    (Event.ELECT, 0xB, 6),
                    (Event.FENCE, 0xB, 6),
                    (Event.STOP, 0xB, 6),
                    (Event.END, 0xB, 6),
                ),
            },
            None,
        ),
        (
            "a later leader that was elected and had not fenced yet",
            {0: LED, 1: ((Event.BEGIN, 0xB, 4), (Event.ELECT, 0xB, 6), (Event.STOP, 0xB, 6), (Event.END, 0xB, 6))},
            0,
        ),
        (
            "a leader of the same term",
            {0: LED, 1: ((Event.BEGIN, 0xB, 4), (Event.ELECT, 0xB, 4), (Event.FENCE, 0xB, 4), (Event.END, 0xB, 4))},
            0,
        ),
        (
            "a deposed leader that stopped its server and follows since",
            {0: (*LED, (Event.STOP, 0xA, 4)), 1: ((Event.ELECT, 0xB, 6), (Event.FENCE, 0xB, 6), (Event.STOP, 0xB, 6))},
            0,
        ),
        (
            "another mount took the slot of a fenced leader",
            {0: (*LED, (Event.BEGIN, 0xC, 6)), 1: ((Event.ELECT, 0xB, 6), (Event.FENCE, 0xB, 6))},
            0,
        ),
        (
            "a follower, whatever was fenced",
            {0: ((Event.BEGIN, 0xA, 3), (Event.TERM, 0xA, 4)), 1: ((Event.ELECT, 0xB, 6), (Event.FENCE, 0xB, 6))},
            0,
        ),
        (
            "the later leader crashed itself",
            {0: LED, 1: ((Event.BEGIN, 0xB, 4), (Event.ELECT, 0xB, 6), (Event.FENCE, 0xB, 6))},
            1,
        ),
    ],
)
def test_fenced_leaders_are_ignored(what, blocks, running, capsys):
    images = {"m": load("v2-3slot", "meta")}
    for slot, records in blocks.items():
        put_block(images["m"], slot, *records)
    assert main(images, *NEW, "m") == (0 if running is None else 1)
    err = capsys.readouterr().err
    assert ("" if running is None else f"mount in quorum slot {running} could still be running.\n") in err


EVENTS = st.lists(
    st.tuples(st.integers(0, 3), st.sampled_from(Event), st.sampled_from([0xA, 0xB, 0xC]), st.integers(1, 5)),
    max_size=12,
)


@given(EVENTS, st.sets(st.sampled_from([0xA, 0xB, 0xC])))
def test_an_ignored_node_has_ended_or_is_fenced_or_dead(events, dead):
    """Compare with the rule of a new leader: a mount that it would fence is not ignored."""
    blocks = {slot: QuorumBlock(1, slot) for slot in range(4)}
    for slot, event, rid, term in events:
        blocks[slot] = blocks[slot].updated(event, rid, term, 0)
    if first_running_member(blocks, dead.__contains__) is not None:
        return
    would_fence = {leader.rid for leader in previous_leaders(blocks, rid=0xFFFF, term=2**63)}
    for block in blocks.values():
        begin, end = block.event(Event.BEGIN), block.event(Event.END)
        if begin.write_nr > end.write_nr and begin.rid not in dead:
            assert block.event(Event.ELECT).rid == begin.rid
            elect = block.event(Event.ELECT).term
            assert any(other.event(Event.FENCE).term > elect for other in blocks.values())
            assert elect not in {
                leader.term for leader in previous_leaders(blocks, rid=0xFFFF, term=2**63) if leader.rid in would_fence
            }


def test_dead_nodes_on_this_host_are_ignored(capsys):
    images = {"m": load("v2-3slot", "meta")}
    put_block(images["m"], 1, (Event.BEGIN, 0x1122, 7))
    registration = Registration.create(fsid=int(FSID, 16), rid=0x1122, slot=1)
    assert main(images, *NEW, "m") == 1, "its processes live: here it is this one"
    registration.release(clean=False)
    assert main(images, *NEW, "m") == 0
    images = {"m": load("v2-3slot", "meta")}
    put_block(images["m"], 1, (Event.BEGIN, 0x1133, 7))
    assert main(images, *NEW, "m") == 1, "of others this host knows nothing"


@pytest.fixture
def no_waits(monkeypatch):
    monkeypatch.setattr("scoutfs.storage.questions.ANSWER_TIMEOUT", 0.05)
    monkeypatch.setattr("scoutfs.tools.offline.crashed_nodes._LEASE_END", 0)


def test_confirmations_survive_in_the_block_of_a_removed_slot(no_waits):
    images = {"m": load("v1-15slot", "meta")}
    put_block(images["m"], 14, *LED)
    assert main(images, "--force", *NEW, "m") == 0
    assert parse_confirmations(images["m"].read((17 + 14) * 4096, 4096)) == (0xA,)


def test_force_does_not_take_a_silent_kernel_module_for_dead(no_waits, capsys):
    unpack_volume("v2-3slot", Path())
    assert cli.main(["change-kernel-hosts", "yes", "m"]) == 0
    with Volume.open("d", "m") as volume:
        volume.write_quorum_block(volume.read_quorum_block(0).updated(Event.BEGIN, 0xA, 1, 0))
    assert change_quorum_config.main(["--force", *NEW, "m"]) == 1
    advised = re.search("run: scoutfs (.*); then repeat", capsys.readouterr().err)[1]
    assert cli.main(advised.split()) == 0
    assert change_quorum_config.main(["--force", *NEW, "m"]) == 0


def test_force_refuses_if_the_nodes_cannot_be_listed(no_waits, capsys):
    images = {"m": load("v2-3slot", "meta")}
    patch(images["m"], 920, bytes.fromhex("d007000000000000 0100000000000000 01"))
    before = images["m"].copy()
    assert main(images, "--force", *NEW, "m") == 1
    assert "run 'fsck.scoutfs -y --offline DEVICES', and then this command" in capsys.readouterr().err
    assert images["m"] == before


def test_a_live_node_on_this_host_is_not_killed():
    code = (
        "import sys; from scoutfs.fencing.registration import Registration;"
        f"r = Registration.create(fsid=0x{FSID}, rid=0x1122, slot=1); print(flush=True); sys.stdin.read()"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert process.stdout.readline() == b"\n"
        images = {"m": load("v2-3slot", "meta")}
        put_block(images["m"], 1, (Event.BEGIN, 0x1122, 7))
        assert main(images, *NEW, "m") == 1
        assert process.poll() is None
        process.stdin.close()
        assert process.wait(60) == 0
    finally:
        process.kill()
        process.wait(60)
        process.stdout.close()


@pytest.mark.parametrize("writable", [True, False])
def test_a_live_node_on_this_host_holds_the_device(writable, capsys):
    unpack_volume("v2-1slot", Path())
    with Volume.open("d", "m", writable=writable):
        assert change_quorum_config.main([*NEW, "m"]) == (1 if writable else 0)
    if writable:
        assert capsys.readouterr().err.startswith(
            "failed to open meta device 'm': Device or resource busy (16): is in use by a live mount or another tool"
        )


# Damaged volumes


def test_a_damaged_quorum_block_is_replaced_if_no_node_is_recorded(capsys):
    slot = 1
    images = {"m": load("v2-3slot", "meta")}
    start = (17 + slot) * 4096
    unused = images["m"].read(start, 4096)
    images["m"].write(start, bytes(4096))
    assert main(images, *NEW, "m") == 0
    assert f"warning: m: quorum block {17 + slot}: crc is 0x0, expected 0x58cda791: " in capsys.readouterr().err
    assert QuorumBlock.parse(images["m"].read(start, 4096), fsid=int(FSID, 16), slot=slot).events == {}
    assert images["m"].read(start, 4096)[4:] == unused[4:]


def test_a_damaged_quorum_block_is_not_replaced_while_nodes_are_recorded(capsys):
    images = {"m": load("v2-3slot", "meta")}
    images["m"].write(18 * 4096, bytes(4096))
    raw = SuperBlock.parse(images["m"].read(SUPER, 4096)).raw
    raw.mounted_clients.ref.blkno = 77
    images["m"].write(SUPER, SuperBlock(raw).build())
    before = images["m"].read(0, 64 * 4096)
    assert main(images, *NEW, "m") == 1
    err = capsys.readouterr().err
    assert "mounted clients btree is not empty" in err
    assert "m: quorum block 18: crc is 0x0, expected 0x58cda791: no server can start until" in err
    assert "only if no host has the volume mounted, run 'fsck.scoutfs -y --offline DEVICES'" in err
    assert images["m"].read(0, 64 * 4096) == before


@pytest.mark.parametrize(
    ("bad", "text"),
    [
        (
            SUPER,
            "m: reading 4096 bytes at 65536: Input/output error\nfailed to read meta super block: Input/output err",
        ),
        (17 * 4096, "m: reading 4096 bytes at 69632: Input/output error\ncannot tell whether a node in quorum slot 0"),
    ],
)
def test_unreadable_sectors(bad, text, capsys):
    unpack_volume("v2-1slot", Path())
    assert change_quorum_config.main([*NEW, "m"], io=BadSectors(range(bad, bad + 1))) == 1
    assert capsys.readouterr().err.startswith(text)


def test_an_unknown_format_version(capsys):
    images = {"m": load("v2-1slot", "meta")}
    patch(images["m"], 40, b"\x03")
    assert main(images, *NEW, "m") == 1
    assert capsys.readouterr().err == (
        "meta super block has format version 3 outside of supported version range 1-2\n"
        "scoutfs: change-quorum-config failed: Invalid argument (22)\n"
    )


def test_a_device_that_is_too_small(capsys):
    assert main({"m": Image(SUPER)}, *NEW, "m") == 1
    assert capsys.readouterr().err.startswith(
        "m: reading 4096 bytes at 65536: beyond the end at 65536, the device is too"
    )


# Command line


def test_invalid_values_abort_the_command(capsys, names):
    assert main({}, "-F", "-Q", "0,1.2.3.4,5", "-Q", "1,x,5", "m") == 64
    out, err = capsys.readouterr()
    text = "cannot resolve the host name 'x': Name or service not known: correct it, or give the address"
    assert (out, err.splitlines()[0]) == ("", f"scoutfs change-quorum-config: {text}")


def test_a_change_of_the_address_family(capsys, names):
    names["b"] = ["10.0.0.2", "fd00::2"]
    assert main({"m": load("v2-1slot", "meta")}, "-F", "-Q", "0,fd00::1,5", "-Q", "1,b,5", "m") == 0
    out, err = capsys.readouterr()
    assert (out.split()[-4:], err) == (["0:", "[fd00::1]:5", "1:", "[fd00::2]:5"], "b resolves to fd00::2\n")
    assert main({}, "-F", "-Q", "0,fd00::1,5", "-Q", "1,10.0.0.2,5", "m") == 64
    assert "one family" in capsys.readouterr().err


def test_two_slots_with_the_same_address(capsys):
    assert main({}, "-F", "-Q", "0,1.2.3.4,5", "-Q", "1,1.2.3.4,5", "m") == 64
    assert capsys.readouterr().err.startswith(
        "scoutfs change-quorum-config: quorum slot nr 0 and 1 have the same address 1.2.3.4:5\nTry "
    )


def test_a_port_that_members_refuse(capsys):
    assert main({"m": load("v2-1slot", "meta")}, "-F", "-Q", "0,1.2.3.4,65535", "m") == 0
    assert "warning: quorum slot 0 at 1.2.3.4:65535: members refuse port 65535" in capsys.readouterr().err


def test_dry_run(capsys):
    images = {"m": load("v2-1slot", "meta")}
    assert main(images, "-n", *NEW, "m") == 0
    assert capsys.readouterr().out == (
        "Would change quorum config for scoutfs filesystem:\n"
        "  meta device path:       m\n"
        "  fsid:                   123456789abcdef\n"
        "  uuid:                   00112233-4455-6677-8899-aabbccddeeff\n"
        "  quorum config version:  2\n"
        "  quorum slots:           1: 10.0.0.1:4001\n"
        "                          3: 10.0.0.3:4003\n"
    )
    assert images["m"] == load("v2-1slot", "meta")
    put_block(images["m"], 0, (Event.BEGIN, 0x1122, 7))
    assert main(images, "-n", *NEW, "m") == 1


@pytest.mark.parametrize("option", ["--help", "-h", "--usage"])
def test_information(option, capsys):
    assert cli.main(["change-quorum-config", option]) == 0
    assert capsys.readouterr().out.startswith("usage: scoutfs change-quorum-config [-F|--offline] -Q NR,ADDRESS,PORT")


def test_a_member_of_the_new_slots_can_use_the_volume():
    unpack_volume("v2-1slot", Path())
    assert change_quorum_config.main([*NEW, "m"]) == 0
    with Volume.open("d", "m") as volume:
        assert volume.super.quorum_config.slots == {1: SlotAddress("10.0.0.1", 4001), 3: SlotAddress("10.0.0.3", 4003)}
        assert volume.read_quorum_block(3) == QuorumBlock(int(FSID, 16), 3)


# Failures


class FailingMemory(NthFails, MemoryIO):
    """In-memory devices on which one operation fails."""

    def __init__(self, images, n, kind):
        NthFails.__init__(self, n, kind)
        MemoryIO.__init__(self, images)


@pytest.mark.parametrize("kind", ["EIO", "ENOSPC", "short", "nothing"])
def test_each_call_fails_in_turn(kind, capsys):
    """After any failure the old super block is unchanged; exit status 0 means that the new one is written."""
    old, new = load("v2-1slot", "meta"), load("v2-changed-quorum", "meta")
    for n in range(1, 200):
        images = {"m": old.copy()}
        io = FailingMemory(images, n, kind)
        status = change_quorum_config.main([*NEW, "m"], io=io)
        err = capsys.readouterr().err
        if io.happened is None:
            break
        if status == 0:
            assert kind == "short"
            assert images["m"] == new
            continue
        assert images["m"] == old
        code = errno.ENOSPC if "No space left" in err else errno.EIO
        assert "m" in err
        assert err.endswith(f"scoutfs: change-quorum-config failed: {os.strerror(code)} ({code})\n")
    assert images["m"] == new
    searched = 1 + len(list(places(old.size >> 16)))  # for a backup: the size, and a read of each place
    assert n - searched == 17, "open, stat, lock, lock_bytes, 2 size, drop_cache, 8 pread, pwrite: 16 calls can fail"


def test_the_change_is_one_durable_write():
    unpack_volume("v2-1slot", Path())
    io = Recorder()
    assert change_quorum_config.main([*NEW, "m"], io=io) == 0
    assert [(entry[0], entry[2], len(entry[3]), entry[4]) for entry in io.log] == [("write", SUPER, 4096, True)]


def test_the_device_is_released():
    unpack_volume("v2-1slot", Path())
    assert change_quorum_config.main([*NEW, "m"]) == 0
    Device.open("m", writable=True, sharing=Sharing.EXCLUSIVE).close()
