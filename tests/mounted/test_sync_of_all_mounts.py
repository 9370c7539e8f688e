"""sync(2), which reaches all mounts of the machine: it waits for those of other tests that have no server."""

import pytest

from tests.mounted.cluster import Cluster
from tests.mounted.test_syncing import assert_nothing_is_lost_after, needs_fuseblk


@needs_fuseblk
@pytest.mark.last
def test_a_node_killed_after_a_sync_of_all_nodes_has_lost_nothing(cluster: Cluster):
    assert_nothing_is_lost_after("sync", cluster)
