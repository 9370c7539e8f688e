"""Tests of the errors of temporary databases."""

import errno
import resource

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive.catalog.scratch import scratch_database


def fill(pragma: str) -> None:
    with scratch_database() as database:
        database.execute(f"PRAGMA {pragma}")
        database.execute("CREATE TABLE large AS SELECT zeroblob(1000000)")


def test_a_full_database_is_reported_as_a_lack_of_space() -> None:
    with pytest.raises(ScoutfsError, match="more space") as caught:
        fill("max_page_count = 5")
    assert caught.value.errno == errno.ENOSPC


def test_a_lack_of_descriptors_is_not_reported_as_a_lack_of_space() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with pytest.raises(ScoutfsError, match="ulimit -n"):  # noqa: PT012
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            fill("cache_size = 5")
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
