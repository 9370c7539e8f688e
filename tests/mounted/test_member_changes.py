"""`scoutfs member` with a kill at each step of the change (spec 07 §4)."""

import contextlib
import re
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from scoutfs.fencing.registration import Process
from scoutfs.member.supervisor import MEMBER_NAME
from tests.budget import budget, soak
from tests.mounted import breakpoints
from tests.mounted.cluster import at_once, wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.members import Writers, address, await_members, in_background, member, writing
from tests.mounted.nemesis.run import CONSTANTS, OPTIONS

pytestmark = [pytest.mark.slow, soak]

REMOVAL = ("before preparation of removal", "before answer with 2 slots")
ADDITION = ("before preparation of addition", "after preparation of addition")
HAND_OVER = ("before hand-over", "before STOP", "after STOP", "before ELECT", "before start of server", "before FENCE")
REPLACEMENT = (
    *REMOVAL,
    "before END",
    "after END",
    *ADDITION,
    "before answer with 3 slots",
    "before BEGIN",
    "after BEGIN",
)

STEPS = {
    "add": (*ADDITION, "before answer with 4 slots", "after BEGIN"),
    "remove": (*REMOVAL, "before END"),
    "replace": REPLACEMENT,
    "lead": HAND_OVER,
    "remove the leader": (*HAND_OVER[1::2], *REMOVAL),
}
"""Breakpoints of each change of three slots."""

VICTIMS = {
    "add": ("leader member", "leader host", "asking mount", "joining host"),
    "remove": ("leader member", "leader host", "asking mount", "leaving member", "leaving host"),
    "replace": (
        *("leader member", "leader host", "asking mount"),
        *("leaving member", "leaving host", "joining member", "joining host"),
    ),
    "lead": ("leader member", "leader host", "asking mount", "successor member", "successor host"),
    "remove the leader": ("leader member", "leader host", "successor member", "successor host"),
}
"""Role of a host, and what is killed: its member process, all processes of its mount, or the host."""


def mount_from_cold(hosts: Hosts, written: list[Writers]) -> None:
    """Unmount all, check the volume, mount the members again, and compare the files."""
    hosts.clusters[0].umount_all([mount for nr, mount in hosts.mounts.items() if hosts[nr].is_on])
    hosts.clusters[0].assert_all_have_left(hosts.volume)
    hosts.clusters[0].run("fsck.scoutfs", "-n", *map(str, hosts.images))
    fenced, members = hosts.fenced(), list(hosts.slots())
    at_once(*(partial(hosts.mount, nr, "wait=30") for nr in members))
    for writers in written:
        writers.check(members[0])
    assert hosts.fenced() == fenced


@pytest.mark.parametrize(
    ("change", "victim"),
    budget([("replace", "leaving member")], [(change, victim) for change in VICTIMS for victim in VICTIMS[change]]),
)
def test_a_change_survives_a_kill_at_each_step(make_hosts: Callable[..., Hosts], change: str, victim: str):
    hosts = make_hosts("hosts", 3, 2, options=OPTIONS)
    hosts.set_constants(CONSTANTS)
    for cluster in hosts.clusters:
        cluster.mount_command = "breakpoints"
        cluster.environment[breakpoints.VARIABLE] = str(hosts.directory)
    hosts.start()
    written = []
    for step in budget(["after END"], STEPS[change]):
        print(f"{change}: kill of the {victim} {step}")
        written.append(kill_at(hosts, change, step, *victim.split()))
    mount_from_cold(hosts, written)


def kill_at(hosts: Hosts, change: str, step: str, role: str, part: str) -> Writers:
    """Make a change of three slots with a kill at a step; return with three slots and all hosts mounted."""
    slots, fences = hosts.slots(), len(hosts.fenced())
    leader = hosts.await_leader(*slots)
    follower = min(slots.keys() - {leader}, key=slots.__getitem__)
    joining, asking = hosts.mounts.keys() - slots.keys()
    nr = {"leader": leader, "asking": asking, "joining": joining}.get(role, follower)
    words, members = {
        "add": (("add", address(hosts, joining)), {*slots, joining}),
        "remove": (("remove", slots[follower]), slots.keys() - {follower}),
        "replace": (("replace", slots[follower], address(hosts, joining)), {*slots, joining} - {follower}),
        "lead": (("lead", slots[follower]), {*slots}),
        "remove the leader": (("remove", slots[leader]), slots.keys() - {leader}),
    }[change]
    doomed, reached = [] if part == "member" else [nr], hosts.directory / breakpoints.REACHED
    with writing(hosts, *{leader, asking, nr}, doomed=doomed) as writers:
        hosts.mounts[nr].note_pids()
        (hosts.directory / step).touch()
        command = in_background(hosts.scoutfs, asking, "member", *map(str, words))
        # The command can succeed before the affected hosts have noticed the change, and have reached their steps.
        wait_until(lambda: reached.exists() or (command.done() and command.result().returncode != 0), step)
        assert reached.exists(), command.result().stderr
        if (role, step) == ("leaving", "after END"):
            wait_until(lambda: joining in hosts.slots(), "the next use of the slot")
        if part == "host":
            hosts[nr].power_off()
        elif part == "mount":
            hosts.mounts[nr].kill()
        else:
            for process in member_processes(hosts, nr):
                process.send_signal(signal.SIGKILL)
        reached.unlink()
        done = command.result()
        lacks_host = doomed and re.search("running members, and . would run|no member is running in slot", done.stderr)
        assert done.returncode == 0 or role == "asking" or lacks_host, done.stderr
    assert set(hosts.fenced()[fences:]) <= set(doomed)
    for nr in doomed:
        hosts[nr].reboot()
        hosts.mount(nr, "wait=30")
    if hosts.slots().keys() != members:
        assert done.returncode
        await_members(hosts)
        member(hosts, asking, *words)
    assert hosts.slots().keys() == members
    await_members(hosts)
    if change == "lead":
        assert member(hosts, asking, *words)["leader"] == slots[follower]
    elif change == "add":
        member(hosts, asking, "remove", hosts.slots()[joining])
    elif change != "replace":
        member(hosts, asking, "add", address(hosts, joining))
    await_members(hosts)
    assert set(hosts.fenced()[fences:]) <= set(doomed)
    return writers


def member_processes(hosts: Hosts, nr: int) -> list[Process]:
    """Return the member process of a host, also one that its mount does not know yet."""
    found = []
    for process in hosts[nr].processes():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{process.pid}/comm").read_text().strip() == MEMBER_NAME:
                found.append(process)
    return found
