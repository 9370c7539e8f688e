"""Notices of a new owner, which Linux does not ask about before it checks who may change an inode."""

import os
from types import SimpleNamespace

from tests.world import steps
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

NAMES = [f"d/{number}" for number in range(40)]


def create_files(calls: SystemCalls) -> None:
    calls.mkdir("d")
    for name in NAMES:
        calls.write_file(name, b"contents")


def cached(calls: SystemCalls, path: str) -> SimpleNamespace:
    """Return a reference to an inode, as O_PATH gives it."""
    with calls.mount.walk(os.fsencode(path).split(b"/")) as inode:
        inode.users += 1
        return SimpleNamespace(inode=inode, handle=0)


def chown_all(calls: SystemCalls, uid: int) -> None:
    for name in NAMES:
        calls.chown(cached(calls, name), uid)


@simulated
def test_every_kernel_has_the_new_owner_when_chown_returns(world: World) -> None:
    changer, *others = steps.start(world, 1, 2)
    changer.run(create_files)
    files = [(host, host.run(cached, path)) for host in others for path in ("d", "d/0")]
    files.append((others[0], others[0].run(SystemCalls.open, "d/1", os.O_RDWR)))
    for uid in (7, 8):
        for path in ("d", "d/0", "d/1"):
            changer.run(SystemCalls.chown, changer.run(cached, path), uid)
        assert all(host.run(SystemCalls.check_owner, file, uid) for host, file in files)


@simulated
def test_chown_of_files_that_another_node_has_cached_keeps_the_lock(world: World) -> None:
    changer, other = steps.start(world, 1, 1)
    changer.run(create_files)
    files = [other.run(cached, name) for name in NAMES]
    before = changer.metrics["locks"]["revocations"]
    changer.run(chown_all, 7)
    assert all(other.run(SystemCalls.check_owner, file, 7) for file in files)
    assert changer.metrics["locks"]["revocations"] - before <= 2


@simulated
def test_chown_of_new_files_does_not_wait_for_a_frozen_node(world: World) -> None:
    changer, other = steps.start(world, 1, 1)
    changer.run(create_files)
    other.freeze()
    changer.start(chown_all, 7).result(2.0)


@simulated
def test_chown_needs_no_answer_while_no_other_node_can_have_cached_the_file(world: World) -> None:
    leader, changer = steps.start(world, 1, 1)
    changer.run(create_files)
    before = int(changer.control("counters/net_send_messages"))
    changer.run(chown_all, 7)
    assert int(changer.control("counters/net_send_messages")) - before < len(NAMES) / 2
    file = leader.run(cached, NAMES[-1])
    changer.run(chown_all, 8)
    assert leader.run(SystemCalls.check_owner, file, 8)
