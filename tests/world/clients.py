"""Steps for scenarios in which the nodes under test are clients of a leader that changes no files."""

from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from tests.world.machine import Machine
from tests.world.steps import DEADLINE
from tests.world.storage import DATA, META
from tests.world.world import World


def start_clients(world: World, count: int, **volume: int) -> list[Machine]:
    """Make a volume with one member, mount it, and return the leader and `count` clients.

    The leader is read-only, so only the clients change files.
    """
    leader, *clients = world.create(1, count, **volume)
    leader.mount("ro,quorum_slot_nr=auto")
    for client in clients:
        client.mount()
    return [leader, *clients]


def add_client(world: World) -> Machine:
    """Mount the volume on a new host, and return that host."""
    host = world.add_host()
    host.mount()
    return host


def crash_server(world: World, leader: Machine, *awaited: Machine) -> None:
    """Kill the member process of the only member, and wait until the `awaited` nodes have reached its next server."""
    crashed = leader.server
    _, term = leader.inside.client.server

    def has_reconnected(host: Machine) -> bool:
        server = host.inside.client.server
        return server is not None and server[1] > term

    leader.kill("scoutfs-member")
    world.wait_until(lambda: leader.server is not crashed and leader.server.service, "the next server", DEADLINE)
    world.wait_until(lambda: all(map(has_reconnected, awaited)), f"the reconnection of {awaited}", DEADLINE)


def resize(host: Machine, meta_blocks: int, data_blocks: int) -> None:
    """Grow the volume to these numbers of blocks, for which the devices must have room."""
    sizes = {"new_total_meta_blocks": meta_blocks, "new_total_data_blocks": data_blocks}
    host.inside.call(host.inside.client.ask, Command.RESIZE_DEVICES, NetResizeDevices.build(sizes))


def grow(world: World, host: Machine, *, meta_factor: int = 1, data_factor: int = 1) -> None:
    """Enlarge the devices, and then the volume."""
    images = world.storage.images
    images[META].size *= meta_factor
    images[DATA].size *= data_factor
    resize(host, images[META].size >> 16, images[DATA].size >> 12)


def logged_errors(world: World) -> list[str]:
    """Return the errors that all hosts have logged, except for the reports of `crash_server`."""
    errors = (line for host in world.hosts for line in host.errors)
    return [line for line in errors if "exited unexpectedly (killed by signal 9)" not in line]
