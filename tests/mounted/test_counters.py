"""Counters of real mounts follow what the mounts do (scoutfs(5), COUNTERS)."""

import os

from scoutfs.tools.quorum.control import read_counters
from tests.mounted.cluster import Cluster, Mount, wait_until


def count(mount: Mount, name: str) -> int:
    return int(mount.read(f"counters/{name}"))


def test_counters_follow_requests_locks_commits_and_the_server(cluster: Cluster):
    volume = cluster.volume(1, loop=False, has_intent_log=False)
    leader, client = (
        cluster.mount(volume, 0, "wait=30,orphan_scan_delay_ms=100"),
        cluster.mount(volume, None, "wait=30"),
    )
    before = count(client, "statfs")
    os.statvfs(client.directory)
    assert count(client, "statfs") > before
    for name in "ab":
        with (client.directory / name).open("w") as file:
            os.fsync(file.fileno())
    (client.directory / "a").unlink()
    cluster.run("scoutfs", "sync", str(client.directory))
    (leader.directory / "b").write_text("takes the lock")

    found = read_counters(client.directory / ".scoutfs")
    assert (found["trans_commit_fsync"], found["inode_deleted"], found["trans_commit_written"] >= 3) == (2, 1, True)
    for name in ("grant_request", "grant_response", "wait", "invalidate_request", "invalidate_response"):
        assert found[f"lock_{name}"], name
    assert found["server_commit_worker"] == found["lock_recover_request"] == found["lock_shrink_attempted"] == 0

    client.umount()
    with (leader.directory / "c").open("w") as file:
        os.fsync(file.fileno())
    for name in ("log_merge_start", "server_commit_worker", "server_commit_queue", "orphan_scan", "orphan_scan_empty"):
        wait_until(lambda name=name: count(leader, name), name)
    assert count(leader, "reclaimed_open_logs") == 1
