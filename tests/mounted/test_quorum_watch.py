"""`scoutfs quorum` and `scoutfs quorum watch` on mounted volumes."""

import json
import signal
from typing import Any

import pytest

from tests.mounted.cluster import Cluster, wait_until


def look(cluster: Cluster, target: object, status: int = 0) -> dict[str, Any]:
    done = cluster.run("scoutfs", "quorum", "watch", "--once", "--json", str(target), check=False)
    assert done.returncode == status, done.stderr
    return json.loads(done.stdout)  # type: ignore[no-any-return]


@pytest.mark.slow
def test_the_status_of_a_cluster_from_its_device_and_its_mounts(cluster: Cluster) -> None:
    volume = cluster.volume()
    members = cluster.members(volume)
    leader = cluster.await_leader(members)
    slot = members.index(leader)
    rids = [member.read("rid").strip() for member in members]

    recorded = json.loads(cluster.run("scoutfs", "quorum", "--json", volume.device).stdout)
    assert [entry["rid"] for entry in recorded["slots"]] == rids
    assert (recorded["server"]["slot"], recorded["server"]["term"]) == (slot, leader.term)
    assert recorded["members"] == [0, 1, 2]
    assert recorded["problems"] == []

    seen = look(cluster, volume.device)
    assert [view["rid"] for view in seen["mounts"]] == rids
    assert [view["directory"] for view in seen["mounts"]] == [str(member.directory) for member in members]
    assert [view["is_leader"] for view in seen["mounts"]] == [member is leader for member in members]
    assert {view["status"]["term"] for view in seen["mounts"]} == {leader.term}
    assert seen["volume"]["server"] == recorded["server"]

    [follower] = [view["slot"] for view in seen["mounts"] if view["slot"] not in (slot, (slot + 1) % 3)]
    seen = look(cluster, members[follower].directory)
    assert [view["rid"] for view in seen["mounts"]] == rids
    assert seen["volume"]["server"] == recorded["server"]

    def heard_from_leader() -> list[dict[str, Any]]:
        view = look(cluster, members[follower].directory)["mounts"][follower]
        return [it for it in view["status"]["last_recv"] if (it["slot"], it["message"]) == (slot, "heartbeat")]

    wait_until(heard_from_leader, "a heartbeat of the leader in the status")
    [heard] = heard_from_leader()
    assert 0 <= heard["age_secs"] < 5

    # a stopped mount process must not block the watching command
    members[follower].kill(signal.SIGSTOP)
    try:
        seen = look(cluster, volume.device, status=1)
    finally:
        members[follower].kill(signal.SIGCONT)
    assert [view["slot"] for view in seen["mounts"]] == [nr for nr in range(3) if nr != follower]
    [problem] = seen["problems"]
    assert problem.startswith(f"{members[follower].directory}: no response for ")

    wait_until(lambda: cluster.agreed(members), "agreement on a leader")
    cluster.umount_all(members)
    recorded = json.loads(cluster.run("scoutfs", "quorum", "--json", volume.device).stdout)
    assert (recorded["server"], recorded["members"], recorded["to_fence"]) == (None, [], [])
    assert look(cluster, volume.device)["mounts"] == []
