"""The mount command of a volume with one slot: it returns when its node leads, or with the reason why it cannot."""

import errno
import shutil

import pytest

from scoutfs.mount.host.daemonize import ExitCode
from scoutfs.server import lifecycle
from tests.world import steps
from tests.world.machine import Machine
from tests.world.world import World, simulated


def mount(host: Machine, options: str = "quorum_slot_nr=0") -> float:
    """Mount without `wait`, and return the simulated seconds that the command takes after the node has started."""
    command = host.start_mount(options)
    host.world.wait_until(lambda: host.node is not None, "the start of the node")
    began = host.world.now
    assert command.wait(), command.refusal
    return host.world.now - began


def assert_leads(host: Machine) -> None:
    assert steps.status(host)["role"] == "2 (leader)"
    assert host.control("connection").startswith(f"server {host.address}")
    assert not any("will block" in line for line in host.command.said)


def crash_without_proof(host: Machine) -> None:
    """Reboot a host, and remove its records of earlier nodes."""
    steps.reboot(host)
    shutil.rmtree(host.environment["SCOUTFS_STATE_DIR"])


@pytest.mark.parametrize("can_fence", [True, False])
@simulated
def test_node_leads_when_the_command_returns(world: World, can_fence: bool) -> None:
    [host] = world.create(1, can_fence=can_fence)
    assert mount(host) < 1
    assert_leads(host)
    steps.unmount(world, host)
    assert mount(host, steps.AUTO) < 1
    assert_leads(host)
    steps.write(host, "file")
    (crash_without_proof if can_fence else steps.reboot)(host)
    mount(host)
    assert_leads(host)
    assert steps.read(host, "file") == b"data"


@simulated
def test_command_names_an_earlier_leader_that_must_be_fenced(world: World) -> None:
    [host] = world.start(1, can_fence=False)
    earlier = host.rid
    crash_without_proof(host)
    assert mount(host) < 1
    assert f"scoutfs confirm-dead {earlier}" in host.command.said[-1]


@simulated
def test_command_reports_a_server_that_cannot_start(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def listen(address: object) -> None:
        raise OSError(errno.EADDRINUSE, "in use")

    monkeypatch.setattr(lifecycle, "listen", listen)
    [host] = world.create(1)
    assert mount(host) < 1
    assert "another program is using this TCP port" in host.command.said[-1]


@simulated
def test_command_returns_if_the_storage_hangs(world: World) -> None:
    [host] = world.create(1)
    command = host.start_mount("quorum_slot_nr=0")
    world.await_log(host, "mounted")
    host.hang_storage()
    assert command.wait()
    assert "still waiting for" in command.said[-1]
    host.heal()
    steps.write(host, "file")


@simulated
def test_interrupted_command_unmounts(world: World) -> None:
    [host] = world.create(1)
    command = host.start_mount("quorum_slot_nr=0")
    world.await_log(host, "mounted")
    host.start_unmount()
    assert not command.wait()
    assert command.exit_status == ExitCode.INTERRUPTED
    steps.assert_nothing_is_left(world)
