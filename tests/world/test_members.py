"""Live changes of the members under writers, and a kill at each step of a change (spec 07 §4, §5)."""

import re

import pytest

from scoutfs.format.quorum import Event
from scoutfs.member.orders import Order, Verb
from scoutfs.quorum.blocks import update_block
from tests.budget import budget, only_soak
from tests.mounted import breakpoints
from tests.mounted.test_member_changes import STEPS, VICTIMS
from tests.world import steps
from tests.world.machine import Machine
from tests.world.world import World, simulated
from tests.world.writers import Writers, writing


def change_slots(world: World, host: Machine, wanted: dict[int, Machine]) -> None:
    steps.carry_out(world, host, steps.slots_order(world, wanted))
    assert steps.slots(world) == wanted


def without(slots: dict[int, Machine], host: Machine) -> dict[int, Machine]:
    return {slot: member for slot, member in slots.items() if member is not host}


def mount_from_cold(world: World, writers: Writers) -> None:
    """Unmount all hosts, check the volume, mount the members again, and compare the files."""
    members = list(steps.slots(world).values())
    steps.unmount(world, *(host for host in world.hosts if host.has_mount and host not in members))
    steps.unmount(world, *members)
    steps.assert_all_have_left(world)
    fenced = steps.fenced(world)
    steps.mount_all(*members)
    writers.check(members[0])
    assert steps.fenced(world) == fenced


@only_soak
@simulated
def test_cluster_grows_to_five_has_each_host_replaced_and_shrinks_to_one(world: World) -> None:
    hosts = steps.start(world, 1, 9)
    old = hosts[:5]
    new = hosts[5:]
    rids = {host: host.rid for host in hosts}
    lost = old[-2]
    with writing(world, old[0], lost, new[0], new[-1], doomed=[lost]) as writers:

        def change(asking: Machine, wanted: dict[int, Machine]) -> None:
            change_slots(world, asking, wanted)
            steps.await_members(world)
            writers.await_progress()

        for count in (2, 3, 5):
            change(old[count - 1], dict(enumerate(old[:count])))
        for slot, host in enumerate(old):
            if host is lost:
                host.power_off()
            elif slot % 2 == 0:
                steps.carry_out(world, new[-1], Order(Verb.LEAD, slot))
                assert steps.await_members(world) is host
            change(new[-1] if slot % 2 else host, steps.slots(world) | {slot: new[slot]})
        for _ in range(4):
            change(old[0], without(steps.slots(world), steps.await_members(world)))
    assert len(steps.slots(world)) == 1
    assert steps.fenced(world) == [lost]
    assert all(host.rid == rid for host, rid in rids.items() if host is not lost)
    mount_from_cold(world, writers)


@simulated
def test_nodes_write_through_consecutive_servers(world: World) -> None:
    first, second, _ = hosts = steps.start(world, 3)
    with writing(world, first, second) as writers:
        world.check()
        term = steps.term(first)
        steps.carry_out(world, first, Order(Verb.LEAD, second.nr))
        assert steps.await_agreement(world, *hosts) is second
        assert steps.term(second) > term
        writers.await_progress()
    steps.unmount(world, *hosts)
    steps.assert_all_have_left(world)
    assert not steps.quorum(world).mounts_recorded
    assert not steps.count_in_logs(" error: ", *hosts)


@simulated
def test_lost_majority_is_taken_over(world: World) -> None:
    leader, follower, survivor = steps.start(world, 3)
    assert "heartbeats are arriving" in steps.refusal_of(world, survivor, Order(Verb.TAKE_OVER))
    steps.write(leader, "file", b"synced")
    leader.power_off()
    follower.cut()  # it still writes its quorum block
    world.sleep(10.0)
    assert not survivor.is_usable
    steps.carry_out(world, survivor, Order(Verb.TAKE_OVER))
    change_slots(world, survivor, {survivor.nr: survivor})
    assert set(steps.fenced(world)) == {leader, follower}
    assert steps.read(survivor, "file") == b"synced"
    steps.write(survivor, "after")
    steps.unmount(world, survivor)
    world.check()


@simulated
def test_member_that_runs_the_kernel_module_prevents_changes_until_it_has_left(world: World) -> None:
    ours, other = world.create(2, can_fence=False)
    steps.mount_all(ours)
    update_block(world.volume(), 1, Event.BEGIN, 0xABC, 0)
    refusal = steps.refusal_of(world, ours, steps.slots_order(world, {0: ours}))
    assert re.search(rf"slot 1 at {other.address}:\d+ runs the kernel module", refusal)
    assert "runs the kernel module" in steps.refusal_of(world, ours, Order(Verb.BE, None))
    update_block(world.volume(), 1, Event.END, 0xABC, 0)
    change_slots(world, ours, {0: ours})


@simulated
def test_member_that_cannot_write_is_offered_the_leadership_only_twice(world: World) -> None:
    leader, sick, _ = hosts = steps.start(world, 3)
    sick.fail_writes()
    assert "did not take over as leader" in steps.refusal_of(world, leader, Order(Verb.LEAD, sick.nr, timeout=40.0))
    assert steps.count_in_logs("handing over leadership", *hosts) == 2


class Breakpoint:
    """Step of `tests.mounted.breakpoints`, at which the first thread to arrive waits until `is_released`."""

    def __init__(self, world: World) -> None:
        self.step = ""
        self.is_reached = False
        self.is_released = False
        self._world = world
        breakpoints.install(self._wait_at)

    def _wait_at(self, step: str) -> None:
        if step == self.step and not self.is_reached:
            self.is_reached = True
            self._world.note(f"breakpoint {step}")
            self._world.wait_until(lambda: self.is_released, "the release of the breakpoint")


ALL_KILLS = [(change, victim, step) for change in STEPS for victim in VICTIMS[change] for step in STEPS[change]]
ONE_KILL = [("add", "leader host", "after preparation of addition")]


@pytest.mark.parametrize(("change", "victim", "step"), budget(ONE_KILL, ALL_KILLS))
@simulated
def test_change_survives_a_kill(world: World, change: str, victim: str, step: str) -> None:
    stop = Breakpoint(world)
    leader, follower, _, joining, asking = steps.start(world, 3, 2)
    role, part = victim.split()
    killed = {"leader": leader, "asking": asking, "joining": joining}.get(role, follower)
    doomed = [] if part == "member" else [killed]
    slots = steps.slots(world)
    wanted = {
        "add": slots | {3: joining},
        "remove": without(slots, follower),
        "replace": slots | {follower.nr: joining},
        "lead": slots,
        "remove the leader": without(slots, leader),
    }[change]

    def order() -> Order:
        return Order(Verb.LEAD, follower.nr) if change == "lead" else steps.slots_order(world, wanted)

    with writing(world, leader, asking, killed, doomed=doomed) as writers:
        stop.step = step
        command = asking.start(world.give_order, asking, order())
        world.wait_until(lambda: stop.is_reached, step, steps.DEADLINE)
        if (role, step) == ("leaving", "after END"):
            world.wait_until(lambda: joining in steps.slots(world).values(), "the next use of the slot")
        if part == "host":
            killed.power_off()
        else:
            killed.kill("mount.scoutfs" if part == "mount" else "scoutfs-member")
        stop.is_released = True
        refusal = command.result()
        lacks_host = doomed and re.search("running members, and . would run|no member is running in slot", refusal)
        assert not refusal or role == "asking" or lacks_host, refusal
    assert set(steps.fenced(world)) <= set(doomed)
    for host in doomed:
        steps.reboot(host)
        steps.mount_all(host)
    steps.await_members(world)
    if steps.slots(world) != wanted or change == "lead":
        assert refusal or change == "lead"
        steps.carry_out(world, asking, order())
    assert steps.slots(world) == wanted
    final_leader = steps.await_members(world)
    assert change != "lead" or final_leader is follower
    assert set(steps.fenced(world)) <= set(doomed)
    mount_from_cold(world, writers)
