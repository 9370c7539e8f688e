"""Deletion of orphans while other inodes are damaged."""

import pytest

from scoutfs.client.background.deletion import Deletions
from scoutfs.counters import Counters
from scoutfs.files.errors import DamagedItem
from scoutfs.metadata.btree import NO_ROOT
from scoutfs.metadata.snapshot import Roots
from tests.server.fakes import memory_volume


class Files:
    """Stub of a `VolumeClient`: the volume lists three orphans that no mount has open."""

    def __init__(self) -> None:
        self.volume, self.client, self.counters = memory_volume(), self, Counters()
        self.open_inodes: set[int] = set()


@pytest.mark.long
async def test_a_damaged_orphan_does_not_block_the_deletion_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    deletions = Deletions(Files())  # type: ignore[arg-type]
    gone = []

    async def no_other_mount(group: int) -> int:
        return 0

    async def delete(*inos: int) -> int:
        if 2000 in inos:
            raise DamagedItem("item 16.2000.8.1.0.0: bad name_len")
        gone.extend(inos)
        return len(inos)

    monkeypatch.setattr(deletions, "_next_orphans", lambda roots: [2000, 3000, 4000])
    monkeypatch.setattr(deletions, "_ask", no_other_mount)
    monkeypatch.setattr(deletions, "delete", delete)
    with pytest.raises(DamagedItem, match=r"16\.2000"):
        await deletions.delete_orphans(Roots(NO_ROOT))
    assert gone == [3000, 4000]
