"""The reader of a `norecovery` mount on a volume whose files only a scan of the device can find."""

import os
from pathlib import Path
from unittest import mock

import pytest
import trio

from scoutfs.format.superblock import ROOT_INO, SuperBlock
from scoutfs.metadata.forest import super_roots
from scoutfs.mount.volume_reader import VolumeReader
from scoutfs.storage.damaged import open_readable
from scoutfs.storage.volume import SUPER_OFFSET
from tests.kernel_images import unpack_volume


@pytest.mark.parametrize("data_version", [1, 2])
def test_a_query_that_begins_in_the_event_loop_still_scans_the_device(tmp_path: Path, data_version: int) -> None:
    """The scan accepts items of any format version, because that of the data device may be outdated."""
    meta, data = unpack_volume("fresh-v2", tmp_path)
    with data.open("r+b") as device:
        super_block = SuperBlock.parse(os.pread(device.fileno(), 4096, SUPER_OFFSET))
        super_block.raw.fmt_vers = data_version
        os.pwrite(device.fileno(), super_block.build(), SUPER_OFFSET)
    with meta.open("r+b") as device:
        device.seek(SUPER_OFFSET)
        device.write(bytes(4096))
    logged: list[str] = []

    async def main() -> None:
        with open_readable(data, meta, report=lambda text, lost: None) as volume:
            source = mock.Mock(unchanging=True, roots=mock.AsyncMock(return_value=super_roots(volume)))
            reader = VolumeReader(volume, source, lambda level, text: logged.append(text), tolerant=True)
            assert (await reader.ask(reader.files.inode, ROOT_INO)).is_directory

    trio.run(main)
    assert "scanning the whole device" in logged[0]
