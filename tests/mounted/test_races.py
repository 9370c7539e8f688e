"""Concurrent mounts and unmounts, some of them killed halfway (spec 02 §13.4)."""

import contextlib
import os
import random
import signal
import subprocess
import threading
import time
from functools import partial

import pytest

from tests.budget import budget, soak
from tests.mounted.cluster import Cluster, Mount, Volume, answers, at_once, wait_until

SECONDS = budget(2.5, 30.0)
"""Duration of the test in seconds."""


def leader_of(members: list[Mount]) -> Mount | None:
    """Return the leader if all others follow it, perhaps in a greater term.

    A member that requested votes while another one was elected keeps its term: rule `defer_to_heard_leader`.
    """
    leaders = [mount for mount in members if mount.role == "leader"]
    if len(leaders) != 1 or any(mount.role != "follower" for mount in members if mount is not leaders[0]):
        return None
    return leaders[0] if min(mount.term for mount in members) == leaders[0].term else None


@soak
@pytest.mark.slow
def test_concurrent_mounts_and_unmounts(cluster: Cluster):
    volume = cluster.volume(5, loop=False)
    mounts = {f"m{slot}": cluster.mount(volume, slot) for slot in range(5)}
    mounts |= {f"c{nr}": cluster.mount(volume, None, name=f"c{nr}") for nr in range(2)}
    cluster.await_usable(list(mounts.values()))
    until = time.monotonic() + SECONDS
    # one of the five members always stays
    may_be_away = threading.Semaphore(4)
    seed = random.getrandbits(32)
    print(f"seed {seed}")
    times: list[float] = []

    def come_and_go(name: str) -> None:
        chance = random.Random(f"{seed} {name}")
        slot = int(name[1:]) if name.startswith("m") else None
        while time.monotonic() < until or len(times) <= len(mounts):
            time.sleep(chance.uniform(0.0, 0.4))
            with may_be_away:
                start = time.monotonic()
                done = mounts[name].umount()
                assert (done.stdout, mounts[name].is_mounted(), mounts[name].processes_gone()) == ("", False, True)
                time.sleep(chance.uniform(0.0, 0.2))
                mounts[name] = cluster.mount(volume, slot, name=name)
                times.append(time.monotonic() - start)
            if chance.random() < 0.3:
                assert answers(mounts[name])

    at_once(*(partial(come_and_go, name) for name in mounts))
    members = [mount for name, mount in mounts.items() if name.startswith("m")]
    wait_until(lambda: leader_of(members), "agreement on a leader")
    leader = leader_of(members)
    assert leader is not None
    cluster.await_usable(list(mounts.values()))
    assert all(answers(mount) for mount in mounts.values())
    assert len(times) > len(mounts)
    # all mounts have left cleanly, so there was no fencing
    for mount in members:
        assert "fencing previous leader" not in mount.log()
    assert leader.fences == []
    cluster.umount_all([*mounts.values()])
    assert cluster.records() == []
    cluster.assert_all_have_left(volume)


def waiting_mount(cluster: Cluster, volume: Volume) -> tuple[Mount, subprocess.Popen[str]]:
    """Start a mount that waits for a server forever."""
    directory = cluster.directory / "m0"
    # a dead mount may be attached there
    with contextlib.suppress(FileExistsError):
        os.mkdir(directory)
    process = cluster.start("mount.scoutfs", "-o", volume.options(0, "wait"), volume.device, str(directory))
    wait_until(lambda: (directory / ".scoutfs/waiting").read_text(), "the wait for a server")
    mount = Mount(directory, cluster, process)
    mount.note_pids()
    return mount, process


@pytest.mark.slow
def test_a_mount_killed_while_it_waits_does_not_block_later_ones(cluster: Cluster):
    volume = cluster.volume(loop=False)
    for number, roles, status in (
        (signal.SIGTERM, (), 8),
        (signal.SIGKILL, ("mount", "member"), 4),
        (signal.SIGKILL, ("mount",), 4),
    ):
        mount, process = waiting_mount(cluster, volume)
        if roles:
            mount.kill(number, *roles)
        else:
            process.send_signal(number)
        _, errors = process.communicate(timeout=30)
        assert process.returncode == status, errors
        assert errors.count("\n") == 1 + errors.count("whose mount process is dead")
        wait_until(mount.processes_gone, "the end of the processes")
    members = cluster.members(volume)
    cluster.await_leader(members)
    cluster.await_usable(members)
    assert all(answers(mount) for mount in members)
    cluster.umount_all(members)
    cluster.assert_all_have_left(volume)
