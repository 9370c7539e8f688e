"""The order of the steps from a fence to the next life, in virtual time (docs/design.md#rejoining)."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from scoutfs.errors import ScoutfsError
from scoutfs.format.file_locks import EXCLUSIVE, Lock, Owner
from scoutfs.mount.file_locks import lost
from scoutfs.mount.options import parse_options
from scoutfs.mount.session import rejoining, resources
from scoutfs.mount.session.carried_state import CarriedState
from scoutfs.mount.session.preflight import MountRequest
from scoutfs.storage.volume import Volume
from tests.server.fakes import RecordedLog, memory_volume, record_mount
from tests.server.world import run_here

RID = 0xA1


class FencedNode:
    """The surroundings of `Rejoining`; at first none of them holds it up."""

    def __init__(self) -> None:
        self.meta_health, self.data_health = SimpleNamespace(pending=0), SimpleNamespace(pending=0)
        self.locks: list[Lock] = []
        self.has_writers = self.is_recorded = False
        self.retire = Mock(return_value=True)
        self.successor = Mock()

    def rejoining(self) -> rejoining.Rejoining:
        view = Mock(log=RecordedLog())
        view.volume.meta.health, view.volume.data.health = self.meta_health, self.data_health
        writing = Mock()
        writing.cache.invalidate_all = writing.cache.spare_closed_files = AsyncMock()
        writing.cache.left_behind().files = {}
        writing.file_locks.state.granted = lambda: self.locks
        operations, attached = Mock(open_files=list), Mock(fuse=None, device="0:0")
        return rejoining.Rejoining(view, operations, writing, CarriedState(), attached, self.successor)

    async def stop_writers(self) -> None:
        while self.has_writers:
            await trio.sleep(1)

    def block(self, obstacle: str, is_present: bool) -> None:
        match obstacle:
            case "member":
                self.has_writers = is_present
            case "metadata I/O":
                self.meta_health.pending = int(is_present)
            case "data I/O":
                self.data_health.pending = int(is_present)
            case "file lock":
                self.locks = [Lock(7, Owner(RID, 1), EXCLUSIVE)] if is_present else []
            case "open file":
                self.retire.return_value = not is_present
            case "record":
                self.is_recorded = is_present


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> FencedNode:
    node = FencedNode()
    monkeypatch.setattr(rejoining, "offload", run_here)
    monkeypatch.setattr(rejoining, "has_left", lambda *_: not node.is_recorded)
    monkeypatch.setattr(rejoining, "Retirement", lambda *_: Mock(retire=node.retire))
    monkeypatch.setattr(lost, "in_own_thread", run_here)
    monkeypatch.setattr(lost.processes, "other_pids", list)
    return node


@pytest.mark.parametrize("obstacle", ["member", "metadata I/O", "data I/O", "file lock", "open file", "record"])
async def test_rejoining_waits_for_each_obstacle(autojump_clock: MockClock, node: FencedNode, obstacle: str) -> None:
    node.block(obstacle, True)
    with trio.fail_after(1000):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(node.rejoining().next_life, node.stop_writers, is_member=False))
            await trio.sleep(300)
            assert not node.successor.called
            if obstacle == "file lock":
                assert not node.retire.called, "Linux would not report the close that releases the lock"
            node.block(obstacle, False)
    assert node.successor.call_count == 1


async def test_rejoining_waits_for_a_late_file_lock(autojump_clock: MockClock, node: FencedNode) -> None:
    """Linux grants the local locks of `ro` and `local_lock` mounts at any time."""
    node.retire.side_effect = lambda _: node.block("file lock", True) or True
    with trio.move_on_after(300):
        await node.rejoining().next_life(node.stop_writers, is_member=False)
    assert node.retire.called
    assert not node.successor.called


@pytest.mark.parametrize(
    ("found", "refusal"),
    [("another volume", "now holds a different volume"), ("no other node", "all other hosts have unmounted")],
)
def test_rejoining_is_refused_for_another_volume_or_if_all_other_hosts_have_unmounted(
    found: str, refusal: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def prepared(volume: Volume) -> SimpleNamespace:
        return SimpleNamespace(volume=volume, directory="/mnt", request=request, needs_key=False)

    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path))
    monkeypatch.setattr(resources.NodeResources, "register", Mock())
    request, volume = MountRequest("/dev/data", "/mnt", parse_options("")), memory_volume()
    if found == "another volume":
        record_mount(volume, 0xB2)
        volume.uuid = bytes(16)
    monkeypatch.setattr(resources, "prepare_volume", lambda *_: prepared(volume))
    with pytest.raises(ScoutfsError, match=refusal):
        resources.NodeResources(prepared(memory_volume()), RID).successor(request, print)
    assert not resources.NodeResources.register.called
