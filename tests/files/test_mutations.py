"""Randomly damaged blocks with valid checksums: readers terminate, and raise only typed errors."""

import random
from collections.abc import Callable

import pytest

from scoutfs.files.filesystem import Filesystem
from tests.budget import SEED, budget, soak
from tests.files.damage import DamagedVolume, look_around

MUTATIONS = budget(250, 50_000)
"""Number of damaged blocks for each volume."""


@pytest.mark.long
@soak
@pytest.mark.parametrize("name", ["rich-v2-merged", "crash1-D_merge", "multi3-M3_reclaimed", "rich-v1"])
def test_changed_blocks(opened: Callable[[str], Filesystem], name: str) -> None:
    volume = DamagedVolume(opened(name).volume)
    errors = 0
    for number in range(MUTATIONS):
        source = random.Random(f"{SEED} {name} {number}")
        blkno = volume.damage(source)
        try:
            errors += look_around(volume, blkno, source)
        except Exception as error:
            error.add_note(f"seed {SEED}, volume {name}, mutation {number}, block {blkno}")
            raise
        volume.repair()
    assert errors > MUTATIONS / 20, "most changes are found"
    assert volume.files.blocks.cache.used_bytes < 64 << 20
    assert look_around(volume, volume.used[0], random.Random(1)) == 0
