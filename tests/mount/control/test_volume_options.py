"""Volume options of a mount: read from the super block, changed by requests to the server."""

import errno

import pytest
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command
from scoutfs.mount.control.volume_options import CHANGE_TIMEOUT, READ_TIMEOUT, LiveVolumeOptions
from scoutfs.storage import Volume
from tests import images
from tests.memory import MemoryIO

SET = bytes.fromhex("01 00000000000000 0000200000000000") + bytes(504)
"""Payload of vector V15 in spec 03: data_alloc_zone_blocks is 2097152."""


@pytest.fixture
def volume() -> Volume:
    return Volume.open("data", "meta", io=MemoryIO({role: images.load("v2-1slot", role) for role in ("meta", "data")}))


async def test_requests(volume: Volume):
    asked = []

    async def ask(command: Command, payload: bytes) -> bytes:
        asked.append((command, payload))
        return b""

    options = LiveVolumeOptions(volume, ask)
    await options.set_zone_blocks(2097152)
    await options.set_zone_blocks(None)
    assert asked == [(Command.SET_VOLOPT, SET), (Command.CLEAR_VOLOPT, SET[:8] + bytes(512))]


async def test_no_server_responds(volume: Volume, autojump_clock: trio.testing.MockClock):
    async def ask(command: Command, payload: bytes) -> bytes:
        await trio.sleep_forever()
        return b""

    start = trio.current_time()
    with pytest.raises(ScoutfsError, match="no server responded") as caught:
        await LiveVolumeOptions(volume, ask).set_zone_blocks(2097152)
    assert caught.value.errno == errno.ETIMEDOUT
    assert trio.current_time() - start == CHANGE_TIMEOUT


async def test_a_device_that_does_not_respond(volume: Volume, autojump_clock: trio.testing.MockClock, monkeypatch):
    monkeypatch.setattr(f"{LiveVolumeOptions.__module__}.offload", lambda function: trio.sleep_forever())
    start = trio.current_time()
    options = LiveVolumeOptions(volume, None)
    await options.refresh()
    assert options.zone_blocks is None
    assert trio.current_time() - start == READ_TIMEOUT


async def test_a_mount_without_a_cluster(volume: Volume):
    options = LiveVolumeOptions(volume, None)
    await options.refresh()
    with pytest.raises(ScoutfsError) as caught:
        await options.set_zone_blocks(None)
    assert caught.value.errno == errno.EROFS
