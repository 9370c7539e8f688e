"""A punch or a zero-range that fails for lack of space leaves the data alone (spec 06 §5.9)."""

import errno
from unittest import mock

import pytest

from scoutfs.files.data.truncate import EXTENTS_MAX
from tests.files.world import BLOCK
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import refused

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x03, 0x10
BLOCKS = 3 * EXTENTS_MAX
DATA = b"x" * BLOCKS * BLOCK


async def fragmented_file() -> tuple[Mounted, int]:
    """Return a mount, and a file with an extent for each block, which takes several transactions to zero."""
    mounted = Mounted()
    mounted.world.space.available = [(64 + 2 * number, 1) for number in range(BLOCKS + 2)]
    ino, fh = await mounted.new()
    await mounted.operations.write(fh, 0, DATA)
    return mounted, ino


@pytest.mark.parametrize("mode", [ZERO_RANGE, ZERO_RANGE | KEEP_SIZE])
async def test_a_zero_range_that_gets_no_blocks_zeroes_nothing(mode: int):
    mounted, ino = await fragmented_file()
    await refused(errno.ENOSPC, mounted.operations.fallocate(ino, mode, 1, 2 * len(DATA), CALLER))
    assert mounted.world.contents(ino)[: len(DATA)] == DATA


async def test_a_punch_whose_last_block_needs_metadata_zeroes_nothing():
    mounted, ino = await fragmented_file()
    mounted.world.low = True
    await refused(errno.ENOSPC, mounted.operations.fallocate(ino, PUNCH_HOLE, 0, len(DATA) - 1, CALLER))
    assert mounted.world.contents(ino) == DATA


@pytest.mark.parametrize("mode", [PUNCH_HOLE, ZERO_RANGE])
async def test_zeroing_in_progress_completes_even_if_metadata_runs_low(mode: int):
    mounted, ino = await fragmented_file()

    def after_step(ino: int) -> None:
        mounted.world.low = mounted.world.contents(ino) != DATA

    with mock.patch.object(mounted.cache, "written", after_step):
        await mounted.operations.fallocate(ino, mode, 0, len(DATA) - 1, CALLER)
    assert mounted.world.contents(ino) == bytes(len(DATA) - 1) + b"x"
