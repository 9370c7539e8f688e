"""A kernel that cannot expire cached names, imitated by asking for a flag that no kernel offers."""

import pytest

from tests.mounted.cluster import Cluster, wait_until


@pytest.mark.parametrize("options", ["quorum_slot_nr=0", "quorum_slot_nr=0,wait=60", "ro,norecovery"])
def test_a_kernel_that_cannot_expire_names_is_refused(cluster: Cluster, options: str):
    volume = cluster.volume(1)
    cluster.constants["scoutfs.mount.session.dispatch.HAS_EXPIRE_ONLY"] = 1 << 63
    done = cluster.try_mount(volume.device, options)
    assert (done.returncode, "boot Linux 6.1.110" in done.stderr) == (32, True), done.stderr
    wait_until(lambda: not cluster.live_pids(), "the end of the mount's processes")
    assert cluster.mounted() == []
