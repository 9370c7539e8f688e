"""The guests and the S3 server that scenarios.py and upgrade.py share."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.cluster import Cluster, empty_directory
from tests.hosts.guests import OWN_ADDRESS, make_networks
from tests.mounted.archive.servers import SeaweedFS


@pytest.fixture(scope="session")
def _cluster() -> Cluster:
    """Create the guests once, because their network interfaces last as long as this process."""
    work = Path(os.environ["SCOUTFS_HOSTS_DIR"])
    make_networks()
    return Cluster(work / "disk.img", empty_directory(work / "guests"))


@pytest.fixture(scope="module")
def guests(_cluster: Cluster) -> Iterator[Cluster]:
    try:
        yield _cluster
    finally:
        _cluster.power_off()
        _cluster.layout = None


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[SeaweedFS]:
    with contextlib.closing(SeaweedFS(tmp_path / "s3", OWN_ADDRESS)) as server:
        yield server
