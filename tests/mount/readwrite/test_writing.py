"""Mount options of a writable mount that change while it runs."""

from __future__ import annotations

from pathlib import Path

from scoutfs.client.connection.client import Client
from scoutfs.counters import Counters
from scoutfs.mount.control.tree import RunningOptions
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.options import COMPACT_DELAY, NUMBERS, parse_options
from scoutfs.mount.session.writable import ReadWriteAccess
from scoutfs.storage import Device
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import Volume
from tests.server.fakes import RecordedLog, quorum_config


async def test_background_work_uses_the_current_options(tmp_path: Path) -> None:
    meta, data = tmp_path / "meta", tmp_path / "data"
    for path, size in ((meta, 4096 << 16), (data, 1 << 30)):
        with path.open("wb") as file:
            file.truncate(size)
    with Device.open(meta, writable=True) as first, Device.open(data, writable=True) as second:
        write_volume(first, second, NewVolume(7, bytes(16), 0, 2, 4096, 1 << 18, quorum_config(1).slots))
    log = RecordedLog()
    with Volume.open(data, meta) as volume:
        client = Client(volume, 5, member=False, keepalive_ms=24000, log=log, counters=Counters())
        options = RunningOptions(parse_options(""), log, lambda name, value: writing.option_changed(name))
        writing = ReadWriteAccess(volume, client, Notifications(None), options, log)
        background = writing._background
        assert (background.compact_delay_ms, background.orphan_scan_delay_ms) == (10_000, 10_000)
        options.write(COMPACT_DELAY, b"1000")
        options.write(NUMBERS["orphan_scan_delay_ms"], b"200")
        assert (background.compact_delay_ms, background.orphan_scan_delay_ms) == (1000, 200)
