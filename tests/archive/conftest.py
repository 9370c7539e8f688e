"""Fixture for tests of the archiver in memory."""

from collections.abc import Iterator

import pytest

from tests.archive.memory_host import MemoryHost
from tests.archive.model import ArchiveModel


@pytest.fixture
def model() -> Iterator[ArchiveModel]:
    """Yield an empty volume with an archive.  It does not scrub, so damage stays until the test looks for it."""
    host = MemoryHost()
    with host.installed():
        yield ArchiveModel(host, "scrub=0%")
