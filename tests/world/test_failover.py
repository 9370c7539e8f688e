"""Members that die: another one leads, and their slots can be mounted again.  No host can fence another one."""

import errno

import pytest

from scoutfs.metadata.shared_trees.group_commit import OpenTransactions
from scoutfs.quorum.leaders import with_nodes_ended
from scoutfs.server import lifecycle
from tests.mount.requests import Failed
from tests.world import steps
from tests.world.storage import META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


@pytest.mark.parametrize("role", ["leader", "follower"])
@simulated
def test_node_whose_supervisor_is_killed_continues_as_a_client(world: World, role: str) -> None:
    members = steps.start(world, 3, options=steps.SLOW, can_fence=False)
    client = members.pop(0 if role == "leader" else 1)
    client.run(SystemCalls.write_file, "file", b"not synced")
    client.kill("scoutfs-restart")
    world.wait_until(lambda: steps.count_in_logs("the member's exit is recorded", client), "the record", steps.DEADLINE)
    while members:
        leader = steps.await_agreement(world, *members)
        assert steps.read(leader, "file") == b"not synced"
        assert not steps.count_in_logs("fencing", leader)
        steps.unmount(world, leader)
        members.remove(leader)


@simulated
def test_member_process_that_dies_restarts(world: World) -> None:
    leader, follower, _ = hosts = steps.start(world, 3, options=steps.SLOW, can_fence=False)
    for host in (follower, leader):
        host.run(SystemCalls.write_file, host.rid, b"not synced")
        host.kill("scoutfs-member")
        world.wait_until(lambda host=host: steps.count_in_logs("has restarted", host), "the restart", steps.DEADLINE)
    steps.await_agreement(world, *hosts)
    for host in hosts:
        assert [steps.read(host, writer.rid) for writer in (follower, leader)] == [b"not synced"] * 2
    assert not steps.count_in_logs("fencing", *hosts)
    for host in hosts:
        steps.unmount(world, host)
    steps.assert_nothing_is_left(world)


@simulated
def test_killed_follower_is_mounted_again_without_an_election(world: World) -> None:
    leader, killed, _ = hosts = steps.start(world, 3, options=steps.SLOW, can_fence=False)
    term = steps.term(leader)
    killed.kill()
    world.wait_until(lambda: not killed.has_mount, "the end of the processes")
    with pytest.raises(Failed) as failure:
        killed.run(SystemCalls.statfs)
    assert failure.value.errno == errno.ENOTCONN
    assert steps.quorum_block(world, killed.nr).may_be_running
    killed.mount(f"wait=20,quorum_slot_nr={killed.nr}")
    assert steps.await_agreement(world, *hosts) is leader
    assert steps.term(leader) == term
    for host in hosts:
        steps.write(host, "file")
    world.wait_until(lambda: not leader.run(SystemCalls.listdir, ".scoutfs/fence"), "the end of the fence request")


@pytest.mark.smoke
@simulated
def test_all_nodes_are_killed(world: World) -> None:
    old_leader, *_ = hosts = steps.start(world, 3, 1, can_fence=False)
    rid = old_leader.rid
    term = steps.term(old_leader)
    for host in hosts:
        host.kill()
    world.wait_until(lambda: not any(host.has_mount for host in hosts), "the end of the processes")
    steps.mount_all(*hosts)
    leader = steps.await_agreement(world, *hosts[:3])
    assert steps.term(leader) > term
    world.await_log(leader, f"fenced rid {rid}: ")
    for host in hosts:
        steps.write(host, "file")


@simulated
def test_leaders_reboot_one_after_the_other(world: World) -> None:
    leader, *_ = hosts = steps.start(world, 3, can_fence=False)
    for _ in range(2):
        term = steps.term(leader)
        steps.reboot(leader)
        steps.mount_all(leader)
        leader = steps.await_agreement(world, *hosts)
        assert steps.term(leader) > term
    steps.unmount(world, *hosts)
    steps.assert_all_have_left(world)


@simulated
def test_followers_use_a_changed_heartbeat_timeout(world: World) -> None:
    leader, *followers = steps.start(world, 3, options=steps.SLOW, can_fence=False)
    for follower in followers:
        steps.set_option(follower, "quorum_heartbeat_timeout_ms", 2000)
        assert follower.control("mount_options/quorum_heartbeat_timeout_ms") == "2000"
    world.sleep(0.5)  # it takes effect with the next heartbeat
    leader.unmount(force=True)
    unmounted_at = world.now
    world.wait_until(lambda: any(follower.is_leader for follower in followers), "another leader", steps.DEADLINE)
    assert world.now - unmounted_at > 1.0, "a new leader before the heartbeat timeout of two seconds"


@simulated
def test_a_starting_server_does_not_stop_while_its_first_commit_is_in_flight(world: World) -> None:
    """A leader that has recorded its stop is not fenced, so its late writes would land among those of the next one."""
    leader, _ = world.start(1, 1)
    step_now = lifecycle.step_now

    def slow_step(transactions: OpenTransactions) -> None:
        leader.adapter.delay_next("write", META, 5.0, "scoutfs-member")
        step_now(transactions)

    lifecycle.step_now = slow_step  # the scenario runs in a process of its own
    leader.power_off()
    leader.heal()
    first_server = leader.server
    leader.start_mount("quorum_slot_nr=auto")
    world.wait_until(lambda: leader.server is not first_server, "the next server", interval=0.001)
    world.sleep(1.0)
    since = len(leader.log)
    leader.server.run.stop()
    world.sleep(3.0)
    assert not any("server stopped" in line for line in leader.log[since:])
    world.await_log(leader, "server stopped", since)


@simulated
def test_a_leader_whose_stop_a_tool_has_recorded_shuts_its_server_down(world: World) -> None:
    """`fsck.scoutfs --offline` does that, if it is wrongly assured that no node is running."""
    [leader] = steps.start(world, 1, can_fence=False)
    world.volume().write_quorum_block(with_nodes_ended(steps.quorum_block(world, 0)))
    world.wait_until(lambda: steps.count_in_logs("has recorded this leader's stop", leader), "the shutdown", 10.0)
