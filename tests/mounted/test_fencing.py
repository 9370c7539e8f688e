"""Fencing of lost mounts by the fence daemon's command or by their host, while others continue (spec 02 §6, §13.4).

The scenarios mostly wait, so they run concurrently, with shorter timeouts than those of the protocol.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from tests.mounted.cluster import Cluster, Mount, Volume, answers, at_once, wait_until, waits_for_answer
from tests.mounted.fence_daemon import FenceDaemon

AGENT = "quorum_heartbeat_timeout_ms=2000,fence=agent"
LOCAL = "quorum_heartbeat_timeout_ms=2000"
FENCED_WITHIN = 90.0
"""Seconds in which the original's test expects all lost mounts to be fenced."""
TIMEOUTS = {
    "scoutfs.server.takeover.LEADERS_TIMEOUT": 6.0,
    "scoutfs.server.service.RECONNECT_TIMEOUT": 8.0,
    "scoutfs.server.service.RECOVERY_TIME": 12.0,
    "scoutfs.server.clients.RECOVERY_TIME": 12.0,
}
"""Seconds instead of 15, 20 and 30: enough for mounts of a busy machine to reconnect."""


def started(cluster: Cluster, slots: int, clients: int, options: str) -> tuple[Volume, list[Mount], Mount]:
    """Mount all members of a new volume, then clients; return them, usable, and the leader."""
    cluster.constants |= TIMEOUTS
    volume = cluster.volume(slots, loop=False)
    mounts = cluster.members(volume, options)
    leader = cluster.await_leader(mounts)
    mounts += [cluster.mount(volume, None, options, "wait=20", name=f"c{nr}") for nr in range(clients)]
    cluster.await_usable(mounts)
    return volume, mounts, leader


def mount_again(cluster: Cluster, volume: Volume, mount: Mount, options: str) -> Mount:
    name = mount.directory.name
    slot = int(name[1:]) if name.startswith("m") else None
    return cluster.mount(volume, slot, options, name=name)


def await_fenced(daemon: FenceDaemon, rids: list[str]) -> None:
    """Wait until the command ran for each of these mounts, and check that it ran for no other, nor twice."""
    wait_until(lambda: sorted(daemon.rids()) == sorted(rids), "fencing by the daemon", FENCED_WITHIN)


def await_reclaimed(server: Mount, rids: list[str]) -> None:
    wait_until(lambda: server.fences == [], "the end of the requests")
    log = server.log()
    for rid in rids:
        assert f"successfully reclaimed resources for fenced rid {rid}" in log


@pytest.mark.slow
def test_lost_mounts_are_fenced(clusters: Callable[[str], Cluster]):
    cases = (one_client, all_but_the_server, the_server, everything, a_client_of_this_host, nobody_can_fence)
    at_once(*(partial(case, clusters(case.__name__)) for case in cases))


def one_client(cluster: Cluster) -> None:
    volume, [member, lost, kept], _ = started(cluster, 1, 2, AGENT)
    daemon = FenceDaemon(cluster)
    rid, rest = lost.rid, [member, kept]
    lost.umount("-f")
    wait_until(lambda: member.fences == [rid], "the fence request", FENCED_WITHIN)
    assert (member.control("fence") / rid / "reason").read_text() == "client_reconnect"
    daemon.start()  # not before: it might answer the request before the test has seen it
    await_fenced(daemon, [rid])
    await_reclaimed(member, [rid])
    assert all(answers(mount) for mount in [mount_again(cluster, volume, lost, AGENT), *rest])


def all_but_the_server(cluster: Cluster) -> None:
    volume, mounts, leader = started(cluster, 3, 1, AGENT)
    daemon = FenceDaemon(cluster)
    daemon.start()
    term = leader.term
    lost = [mount for mount in mounts if mount is not leader]
    rids = [mount.rid for mount in lost]
    for mount in lost:
        mount.umount("-f")
    await_fenced(daemon, rids)
    await_reclaimed(leader, rids)
    again = [mount_again(cluster, volume, mount, AGENT) for mount in lost]
    assert all(answers(mount) for mount in [*again, leader])
    assert (leader.is_leader, leader.term) == (True, term)


def the_server(cluster: Cluster) -> None:
    volume, mounts, leader = started(cluster, 3, 1, AGENT)
    daemon = FenceDaemon(cluster)
    daemon.start()
    rid, address = leader.rid, volume.slots[mounts.index(leader)].split(",")[0]
    leader.umount("-f")
    rest = [mount for mount in mounts if mount is not leader]
    wait_until(lambda: any(mount.is_leader for mount in rest[:2]), "another leader")
    assert all(answers(mount) for mount in rest)
    assert daemon.calls() == [(rid, address)]
    [successor] = [mount for mount in rest[:2] if mount.is_leader]
    await_reclaimed(successor, [rid])
    assert answers(mount_again(cluster, volume, leader, AGENT))


def everything(cluster: Cluster) -> None:
    volume, mounts, leader = started(cluster, 3, 1, AGENT)
    daemon = FenceDaemon(cluster)
    daemon.start()
    rid, others = leader.rid, [mount.rid for mount in mounts if mount is not leader]
    for mount in mounts:
        mount.umount("-f")
    mounts = [mount_again(cluster, volume, mount, AGENT) for mount in mounts]
    assert all(answers(mount) for mount in mounts)
    assert daemon.rids() == [rid]
    # the volume records mounted clients: one that does not return in time is fenced
    await_fenced(daemon, [rid, *others])
    [successor] = [mount for mount in mounts[:3] if mount.is_leader]
    await_reclaimed(successor, others)
    cluster.umount_all(mounts)
    cluster.assert_all_have_left(volume)


def a_client_of_this_host(cluster: Cluster) -> None:
    volume, [member, client], _ = started(cluster, 1, 1, LOCAL)
    rid = client.rid
    client.kill()
    # the server and its own mount both look at the record
    proofs = ("no process holds its lock", f"mount {member.rid} of its host has proof of its death")
    wait_until(
        lambda: any(f"fenced rid {rid}: {proof}" in member.log() for proof in proofs),
        "fencing by the host",
        FENCED_WITHIN,
    )
    await_reclaimed(member, [rid])
    # a fenced mount no longer keeps others from leaving
    assert answers(mount_again(cluster, volume, client, LOCAL))


def nobody_can_fence(cluster: Cluster) -> None:
    """The command fails, then no daemon runs for longer than a server waits; each time the next leader retries."""
    _, mounts, leader = started(cluster, 3, 0, AGENT)
    rid = leader.rid
    rest = [mount for mount in mounts if mount is not leader]

    def asked() -> Mount | None:
        """Return the mount whose server waits for the fence."""
        return next(
            (m for m in rest if m.fences == [rid] and (m.control("fence") / rid / "error").read_text() == "0"), None
        )

    def failures(error: str) -> int:
        text = f"server failed to fence previous leaders: mount {rid} {error}"
        return sum(mount.log().count(text) for mount in rest)

    leader.umount("-f")
    waiting = cluster.start("mkdir", str(rest[0].directory / "waits"))
    wait_until(lambda: waits_for_answer(waiting.pid), "the wait for a server")
    wait_until(asked, "the fence request")
    done = FenceDaemon(cluster, "exit 3\n").once()
    assert done.returncode == 1
    assert f"failed to fence rid {rid}: " in done.stderr
    wait_until(lambda: failures("could not be fenced, error -5") == 1, "the end of that server")
    assert sum(mount.log().count(f"error indicated by fence action for rid {rid}") for mount in rest) == 1
    wait_until(lambda: failures("was not fenced within 6 s, error -110") == 1, "the end of the next server", 40)
    wait_until(asked, "the fence request of the third server")
    assert waiting.poll() is None
    # no progress while the state of the mount is unknown; its host finds out with the next check
    assert FenceDaemon(cluster).once().returncode == 0
    assert waiting.wait(timeout=30) == 0
    assert all(answers(mount) for mount in rest)
