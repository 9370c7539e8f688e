"""Server discovery and unmount detection from the blocks of a volume."""

import errno
from pathlib import Path

import pytest

from scoutfs.client.connection.discovery import (
    Quorum,
    farewell_delay_text,
    find,
    has_left,
    is_deserted,
    read_quorum,
    refused_text,
)
from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, QuorumConfig, SlotAddress
from scoutfs.format.superblock import SuperFlag
from scoutfs.storage.volume import SUPER_OFFSET
from tests import images
from tests.memory import Image
from tests.metadata.test_free_space import SYNTHETIC, MetadataOnly
from tests.server.fakes import FakeVolume

US, B, C = 0xA1, 0xB2, 0xC3


def volume_of(slots: int) -> FakeVolume:
    return FakeVolume(QuorumConfig(1, {slot: SlotAddress(f"10.0.0.{slot + 1}", 12345) for slot in range(slots)}))


def quorum_of(volume: FakeVolume) -> Quorum:
    return read_quorum(volume)


def test_the_latest_leader_is_the_server() -> None:
    volume = volume_of(3)
    assert find(quorum_of(volume)) is None
    volume.elected(0, US, 3)
    volume.elected(2, C, 5)
    server = find(quorum_of(volume))
    assert server is not None
    assert (server.leader.slot, server.leader.term, str(server.address)) == (2, 5, "10.0.0.3:12345")
    volume.record(2, Event.STOP, C, 5)
    assert find(quorum_of(volume)) is None, "the older one was fenced"


def test_w11_unreadable_blocks_are_ignored() -> None:
    volume = volume_of(3)
    volume.elected(0, US, 3)
    volume.break_block(1)
    quorum = quorum_of(volume)
    assert find(quorum) is not None
    assert quorum.unreadable == [1]


def test_an_unreadable_superblock_is_an_error() -> None:
    volume = volume_of(3)
    volume.super_error = ScoutfsError("/dev/meta: gone", errno.EIO)
    with pytest.raises(ScoutfsError):
        read_quorum(volume)


def test_a_node_counts_as_present_if_its_record_cannot_be_read() -> None:
    volume = volume_of(3)
    volume.super_error = ScoutfsError("gone", errno.EIO)
    assert not has_left(volume, US)


def test_a_node_without_a_record_has_left(tmp_path: Path) -> None:
    """Servers write the record of a mount before accepting its greeting (spec 03 §11 I6)."""
    volume = MetadataOnly(Image.of_file(images.unpack(SYNTHETIC, "meta", tmp_path / "m")))
    assert not has_left(volume, 0x0011223344556677)
    assert has_left(volume, 0x1234)
    volume.write(1120 * 65536 + 3000, b"x")
    assert not has_left(volume, 0x1234), "a stale block says nothing"


def test_reasons_for_a_pending_farewell() -> None:
    volume = volume_of(3)
    for slot, rid in enumerate((US, B, C)):
        volume.record(slot, Event.BEGIN, rid, 1)
    volume.record(2, Event.END, C, 1)
    quorum = quorum_of(volume)
    assert farewell_delay_text(quorum, US, True, "") == (
        "the last 2 quorum members leave together, after every node without a quorum slot: "
        "unmount slot 1 at 10.0.0.2 too, if it is still running"
    )
    assert "the server has not answered yet" in farewell_delay_text(quorum, 0x99, False, "")
    assert "no quorum slot has a leader" in farewell_delay_text(quorum, US, True, "no quorum slot has a leader")
    volume.record(1, Event.END, B, 1)
    assert "the last quorum member gives every node" in farewell_delay_text(quorum_of(volume), US, True, "")


def test_a_client_keeps_waiting_for_a_server_if_the_volume_has_kernel_hosts() -> None:
    volume = volume_of(3)
    assert is_deserted(quorum_of(volume), 0.0)
    volume.super.raw.flags |= SuperFlag.KERNEL_HOSTS.value
    volume.meta.write(SUPER_OFFSET, volume.super.build())
    assert not is_deserted(quorum_of(volume), 1000.0)


def test_fenced_nodes_are_not_listed_for_unmounting() -> None:
    """The block of a fenced mount looks in use until the slot is used again (spec 02 §5.3)."""
    volume = volume_of(3)
    for slot, rid in enumerate((US, B, C)):
        volume.record(slot, Event.BEGIN, rid, 1)
    volume.elected(1, B, 2)
    volume.elected(2, C, 3)
    volume.record(2, Event.FENCE, C, 3)
    text = farewell_delay_text(quorum_of(volume), US, True, "")
    assert text.endswith("unmount slot 2 at 10.0.0.3 too, if it is still running")


def test_confirm_dead_is_not_suggested_until_a_fence_has_failed() -> None:
    """A leader whose storage hangs is alive, and cannot record its STOP.  Its pending writes may still arrive."""
    volume = volume_of(3)
    volume.elected(2, C, 3)
    volume.record(2, Event.STOP, C, 3)
    volume.elected(1, B, 4)
    for event in (Event.BEGIN, Event.TERM, Event.ELECT):
        volume.record(0, event, US, 6)
    quorum = quorum_of(volume)
    server = find(quorum)
    assert server is not None
    text = refused_text(quorum, server)
    assert "node 00000000000000b2 of slot 1 at 10.0.0.2" in text
    assert "confirm-dead" not in text
