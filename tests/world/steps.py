"""Steps and checks that scenarios share."""

import re
from collections.abc import Mapping
from pathlib import Path

from scoutfs.format.quorum import QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.member.orders import Order, Verb
from scoutfs.quorum.overview import Overview
from scoutfs.tools.quorum.volume import read_overview
from tests.world.machine import PATIENCE, Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import PORT, World

FAST = "quorum_heartbeat_timeout_ms=2000,tcp_keepalive_timeout_ms=4000"
"""Mount options with the shortest timeouts."""
SLOW = "quorum_heartbeat_timeout_ms=60000"
"""Mount option with a timeout that no step of a scenario may wait for."""
DEADLINE = 20.0
"""Virtual seconds for a step that needs neither a fence nor the timeout of `SLOW`."""
AUTO = "quorum_slot_nr=auto"

# -- mounts ------------------------------------------------------------------------------------------------------------


def start(
    world: World, members: int, clients: int = 0, options: str = FAST, *, can_fence: bool = True
) -> list[Machine]:
    """Do the same as `World.start`, and wait until the leader has recorded that all earlier leaders are fenced."""
    world.options = options
    hosts = world.start(members, clients, can_fence=can_fence)
    await_fence_record(world, hosts[0])
    return hosts


def mount_all(*hosts: Machine) -> None:
    """Mount the volume on several hosts concurrently, and wait until it is usable."""
    for command in [host.start_mount(f"wait=120,{AUTO}") for host in hosts]:
        assert command.wait(), command.refusal


def unmount(world: World, *hosts: Machine, timeout: float = DEADLINE) -> None:
    """Unmount several hosts concurrently.  Their mount processes must succeed in time."""
    for host in hosts:
        host.start_unmount()
    world.wait_until(lambda: not any(host.has_mount for host in hosts), f"the unmount on {hosts}", timeout)
    assert [host.command.process.exit_code for host in hosts] == [0] * len(hosts)


def reboot(host: Machine) -> None:
    host.power_off()
    host.heal()


def write(host: Machine, path: str, data: bytes = b"data", timeout: float = DEADLINE) -> None:
    """Write and sync a file, which needs a server."""
    host.start(SystemCalls.write_file, path, data, syncs=True).result(timeout)


def read(host: Machine, path: str, timeout: float = DEADLINE) -> bytes:
    return host.start(SystemCalls.read_file, path).result(timeout)


def set_option(host: Machine, name: str, value: int) -> None:
    host.run(SystemCalls.write_file, f".scoutfs/mount_options/{name}", b"%d" % value)


def count_in_logs(text: str, *hosts: Machine) -> int:
    """Return the number of lines with a text that hosts have logged."""
    return sum(text in line for host in hosts for line in host.log)


# -- the quorum --------------------------------------------------------------------------------------------------------


def status(member: Machine) -> dict[str, str]:
    """Return the lines of `quorum/status`, by their first word."""
    lines = member.control("quorum/status").splitlines()
    return dict(line.split(" ", 1) for line in lines if not line.startswith(" "))


def term(member: Machine) -> int:
    return int(status(member)["term"])


def await_fence_record(world: World, leader: Machine) -> None:
    world.wait_until(lambda: status(leader)["server_event"] == "3", "the record of the leader's fencing", DEADLINE)


def await_agreement(world: World, *members: Machine, timeout: float = 2 * DEADLINE) -> Machine:
    """Wait until these members are usable and follow one of them, and return that one."""

    def leader() -> Machine | None:
        if not all(member.is_usable and slot_of(member) is not None for member in members):
            return None
        roles = [status(member)["role"].split()[1] for member in members]
        if sorted(roles) != ["(follower)"] * (len(members) - 1) + ["(leader)"]:
            return None
        return members[roles.index("(leader)")]

    return world.wait_until(leader, "agreement on a leader", timeout)


def quorum(world: World) -> Overview:
    """Return the quorum as the metadata device records it."""
    return read_overview(world.volume().meta)


def quorum_block(world: World, slot: int) -> QuorumBlock:
    return world.volume().read_quorum_block(slot)


def fenced(world: World) -> list[Machine]:
    """Return the host of each node that a leader has fenced through the devices, in the order of the hosts."""
    logs = "\n".join(line for host in world.hosts for line in host.log)
    rids = set(re.findall(r"fenced rid (\w+): its key is no longer registered", logs))

    def has_run(host: Machine, rid: str) -> bool:
        # Each line of a log begins with the first digits of the fsid and of the node's rid.
        return any(re.match(rf"f\.\w+\.r\.{rid[:6]}", line) for line in host.log)

    hosts = [host for host in world.hosts for rid in rids if has_run(host, rid)]
    assert len(hosts) == len(rids)
    return hosts


def assert_all_have_left(world: World) -> None:
    """Assert that the volume records no running member and none to fence, and that fsck finds no error."""
    recorded = quorum(world)
    assert (recorded.server, recorded.members, recorded.to_fence) == (None, (), ()), recorded
    world.check()


def finish(world: World) -> None:
    """Unmount all nodes.  Assert that no host has logged an error, and that fsck finds none."""
    unmount(world, *(host for host in world.hosts if host.has_mount))
    errors = [line for host in world.hosts for line in host.errors]
    assert not errors, errors
    world.check()


def assert_nothing_is_left(world: World) -> None:
    """Assert that all nodes have left the volume, and have removed their mounts and their files on the hosts."""
    assert_all_have_left(world)
    for host in world.hosts:
        assert not host.linux.is_attached
        run = Path(host.environment["SCOUTFS_RUN_DIR"])
        state = Path(host.environment["SCOUTFS_STATE_DIR"])
        left = [*run.glob("*"), *run.glob("sysfs/*"), *state.glob("mounts/*")]
        assert [path for path in left if path.name != "sysfs"] == []


# -- changes of the members --------------------------------------------------------------------------------------------


def slots(world: World) -> dict[int, Machine]:
    """Return the host of each slot, as the superblock has it."""
    hosts = {host.address: host for host in world.hosts}
    return {slot: hosts[address.address] for slot, address in world.volume().quorum_config.slots.items()}


def slot_of(host: Machine) -> int | None:
    """Return the slot of a host's node, or None for a client."""
    slot = int(host.control("mount_options/quorum_slot_nr"))
    return None if slot < 0 else slot


def slots_order(world: World, wanted: Mapping[int, Machine]) -> Order:
    """Return the order that replaces the present slots."""
    addresses = {slot: SlotAddress(host.address, PORT) for slot, host in wanted.items()}
    return Order(Verb.SLOTS, config=QuorumConfig(world.volume().quorum_config.version, addresses))


def carry_out(world: World, host: Machine, order: Order) -> None:
    """Send an order that must succeed."""
    refusal = world.order(host, order)
    assert not refusal, refusal


def refusal_of(world: World, host: Machine, order: Order) -> str:
    """Send an order that must fail and leave the slots unchanged, and return the reason."""
    before = slots(world)
    refusal = world.order(host, order)
    assert refusal
    assert slots(world) == before
    return refusal


def await_members(world: World) -> Machine:
    """Wait until the host of each slot runs its member, and all other nodes are clients; return the leader."""
    wanted = {host: slot for slot, host in slots(world).items()}
    for host in world.hosts:
        if host.can_answer:
            world.wait_until(lambda host=host: slot_of(host) == wanted.get(host), f"the role of {host}", DEADLINE)
    return await_agreement(world, *wanted, timeout=PATIENCE)
