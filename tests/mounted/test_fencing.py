"""Fencing of lost mounts by the fence daemon's command or by their host, while others continue (spec 02 §6, §13.4).

The scenarios mostly wait, so they run concurrently, with shorter timeouts than those of the protocol.
"""

from collections.abc import Callable
from functools import partial

import pytest

from tests.budget import budget, soak
from tests.mounted.cluster import Cluster, Mount, Scenarios, Volume, answers, wait_until, waits_for_answer
from tests.mounted.fence_daemon import FenceDaemon
from tests.mounted.hosts import Hosts

AGENT = "quorum_heartbeat_timeout_ms=2000,fence=agent"
LOCAL = "quorum_heartbeat_timeout_ms=2000"
FENCED_WITHIN = 90.0
"""Seconds in which the original's test expects all lost mounts to be fenced."""
TIMEOUTS = {
    "scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 8.0,
    "scoutfs.server.fencing.client_recovery.RECOVERY_TIME": 12.0,
    "scoutfs.server.clients.RECOVERY_TIME": 12.0,
}
"""Seconds instead of 20 and 30: enough for mounts of a busy machine to reconnect."""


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
    lines = [f"successfully reclaimed resources for fenced rid {rid}" for rid in rids]
    wait_until(lambda: all(line in server.log() for line in lines), "the reclaim")


@soak
@pytest.mark.slow
def test_lost_nodes_are_fenced(
    make_hosts: Callable[..., Hosts], clusters: Callable[[str], Cluster], scenarios: Scenarios
):
    shapes = {one_client: (1, 2), the_server: (3, 1), nobody_can_fence: (3, 0)}
    shapes |= budget({}, {all_but_the_server: (3, 1)})
    jobs = {case.__name__: partial(case, clusters(case.__name__)) for case in (everything, a_client_of_this_host)}
    for case, counts in shapes.items():
        hosts = make_hosts(case.__name__, *counts, options=[LOCAL], fence_daemons=False)
        hosts.set_constants(TIMEOUTS)
        if case is nobody_can_fence:
            hosts.set_constants({"scoutfs.server.fencing.earlier_leaders.LEADERS_TIMEOUT": 6.0})
        jobs[case.__name__] = partial(case, hosts)
    scenarios(jobs)


def reboot(hosts: Hosts, nr: int) -> Mount:
    """Reboot a host, which must be fenced, and mount it again."""
    assert hosts[nr].storage.is_fenced
    hosts[nr].reboot()
    return hosts.mount(nr)


def one_client(hosts: Hosts) -> None:
    leader, lost, kept = hosts.start()
    member, rid = hosts.mounts[leader], hosts.mounts[lost].rid
    hosts.mounts[lost].umount("-f")
    wait_until(lambda: member.fences == [rid], "the fence request", FENCED_WITHIN)
    assert (member.control("fence") / rid / "reason").read_text() == "client_reconnect"
    daemon = FenceDaemon.on(hosts, leader)
    daemon.start()  # not before: it might answer the request before the test has seen it
    await_fenced(daemon, [rid])
    await_reclaimed(member, [rid])
    assert all(answers(mount) for mount in [reboot(hosts, lost), member, hosts.mounts[kept]])


def all_but_the_server(hosts: Hosts) -> None:
    nr, *lost = hosts.start()
    daemon = FenceDaemon.on(hosts, nr)
    daemon.start()
    leader = hosts.mounts[nr]
    term, rids = leader.term, [hosts.mounts[each].rid for each in lost]
    for each in lost:
        hosts.mounts[each].umount("-f")
    await_fenced(daemon, rids)
    await_reclaimed(leader, rids)
    again = [reboot(hosts, each) for each in lost]
    assert all(answers(mount) for mount in [*again, leader])
    assert (leader.is_leader, leader.term) == (True, term)


def the_server(hosts: Hosts) -> None:
    leader, *rest = hosts.start()
    daemons = {nr: FenceDaemon.on(hosts, nr) for nr in rest[:2]}
    for daemon in daemons.values():
        daemon.start()
    rid = hosts.mounts[leader].rid
    hosts[leader].power_off()
    successor = hosts.await_leader(*daemons)
    assert all(answers(hosts.mounts[nr]) for nr in rest)
    assert [call for daemon in daemons.values() for call in daemon.calls()] == [(rid, hosts[leader].address)]
    await_reclaimed(hosts.mounts[successor], [rid])
    assert answers(reboot(hosts, leader))


def everything(cluster: Cluster) -> None:
    """With `fence=agent`, even the mounts of the leader's own host are left to the daemon."""
    volume, mounts, leader = started(cluster, 3, 1, AGENT)
    daemon = FenceDaemon(cluster)
    daemon.start()
    follower, *rest = [mount for mount in mounts if mount is not leader]
    rid, others = leader.rid, [mount.rid for mount in (follower, *rest)]
    # In this order the majority ends with the leader, so no successor is elected however slow the unmounts are.
    for mount in (follower, leader, *rest):
        mount.umount("-f")
    mounts = [mount_again(cluster, volume, mount, AGENT) for mount in mounts]
    assert all(answers(mount) for mount in mounts)
    fenced = daemon.rids()
    # On a busy machine, the recovery of the others may already have timed out.
    logs = "".join(mount.log() for mount in mounts)
    timed_out = [other for other in others if f"recovery timed out, fencing rid {other}" in logs]
    assert [each for each in fenced if each not in timed_out] == [rid]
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
    proofs = ("no process holds its lock", f"node {member.rid} on the same host has proved it dead")
    wait_until(
        lambda: any(f"fenced rid {rid}: {proof}" in member.log() for proof in proofs),
        "fencing by the host",
        FENCED_WITHIN,
    )
    await_reclaimed(member, [rid])
    # a fenced mount no longer keeps others from leaving
    assert answers(mount_again(cluster, volume, client, LOCAL))


def nobody_can_fence(hosts: Hosts) -> None:
    """The command fails, then no daemon runs for longer than a server waits; each time the next leader retries."""
    lost, *others = hosts.start()
    leader, rest = hosts.mounts[lost], [hosts.mounts[nr] for nr in others]
    rid = leader.rid

    def asks(mount: Mount) -> bool:
        return mount.fences == [rid] and (mount.control("fence") / rid / "error").read_text() == "0"

    def host_that_asks() -> int:
        """Wait until a server waits for the fence, and return its host."""
        found: list[int] = []
        wait_until(lambda: found.extend(nr for nr in others if asks(hosts.mounts[nr])) or found, "the fence request")
        return found[0]

    def failures(error: str) -> int:
        text = f"server failed to fence previous leaders: node {rid} {error}"
        return sum(mount.log().count(text) for mount in rest)

    leader.umount("-f")
    waiting = rest[0].cluster.start("mkdir", str(rest[0].directory / "waits"))
    wait_until(lambda: waits_for_answer(waiting.pid), "the wait for a server")

    def command_fails() -> bool:
        """Return True once that has ended a server: one may give up before the daemon has answered."""
        nr = host_that_asks()
        if failures("could not be fenced, error -5"):
            return True
        done = FenceDaemon(hosts.clusters[nr], "exit 3\n").once()
        assert (f"failed to fence rid {rid}: " in done.stderr) == (done.returncode == 1)
        return False

    wait_until(command_fails, "the failure of the fence command", 90)
    timeouts = failures("was not fenced within 6 s, error -110")
    assert sum(mount.log().count(f"error indicated by fence action for rid {rid}") for mount in rest) >= 1
    wait_until(lambda: failures("was not fenced within 6 s, error -110") > timeouts, "the end of the next server", 40)
    host_that_asks()
    assert waiting.poll() is None
    # no progress while the state of the mount is unknown
    for nr in others:  # another server may ask by the time a daemon has started
        FenceDaemon.on(hosts, nr).start()
    assert waiting.wait(timeout=30) == 0
    assert all(answers(mount) for mount in rest)
