"""sync(2), which reaches all mounts of the machine: it waits for those of other tests that have no server."""

import pytest

from tests.mounted.cluster import Cluster
from tests.mounted.test_syncing import assert_nothing_is_lost_after


@pytest.mark.last
def test_a_node_killed_after_a_sync_of_all_nodes_has_lost_nothing(cluster: Cluster, each_sync: str):
    cluster.mount_command = each_sync
    assert_nothing_is_lost_after("sync", cluster)
