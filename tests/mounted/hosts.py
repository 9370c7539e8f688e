"""The separate hosts of `scoutfs cluster`, with the commands and mounts of tests."""

import contextlib
import os
import secrets
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from scoutfs.tools.cluster.hosts import SeparateHost, SeparateHosts
from scoutfs.tools.cluster.local import make_volume, read_slots, separate_slots
from scoutfs.tools.cluster.network import IsolatedNetwork
from tests.mounted.cluster import Cluster, Mount, Volume, at_once, wait_until
from tests.mounted.warm import warm_server

FAST = ("quorum_heartbeat_timeout_ms=2000", "tcp_keepalive_timeout_ms=4000")
"""Mount options with the shortest timeouts."""
AUTO = "quorum_slot_nr=auto"


class Hosts:
    """Hosts that share a new volume; at first host N has quorum slot N, and the last `clients` have none.

    `hosts[nr]` is a `SeparateHost`, which has the faults.

    clusters: commands of each host
    volumes: the volume with the devices of each host
    mounts: the latest mount of each host
    options: mount options of all mounts
    images: the metadata image and the data image, or the only image if `devices` is 1
    """

    def __init__(
        self,
        directory: Path,
        members: int,
        clients: int,
        options: Sequence[str],
        *,
        ipv6: bool = False,
        devices: int = 2,
    ) -> None:
        self.directory = directory
        self.options = options
        self.images = [directory / "meta.img", directory / "data.img"] if devices == 2 else [directory / "volume.img"]
        network = IsolatedNetwork(f"scoutfs-{secrets.token_hex(4)}", members + clients, ipv6=ipv6)
        self.separate = SeparateHosts(directory / "hosts", network)
        self.clusters = [_commands_of(host) for host in self.separate.hosts]
        for host in self.separate.hosts:
            host.start_fence_daemon = partial(self._fork_fence_daemon, host)
        self.volumes: list[Volume] = []
        self.mounts: dict[int, Mount] = {}
        self._slots = separate_slots(network, members)

    def create(self, *, fence_daemons: bool, has_intent_log: bool = True) -> None:
        """Make the volume, and boot the hosts."""
        self.directory.mkdir(exist_ok=True)
        slots = {nr: f"{slot.address},{slot.port}" for nr, slot in self._slots.items()}
        if len(self.images) == 2:
            make_volume(*self.images, self._slots, has_intent_log=has_intent_log)
        else:
            _make_volume_on_one_image(self.images[0], slots, has_intent_log=has_intent_log)
        self.separate.create(self.images, fence_daemons=fence_daemons)
        self.volumes = [_volume_on(host.storage.devices, slots) for host in self]

    def __getitem__(self, nr: int) -> SeparateHost:
        return self.separate.hosts[nr]

    def __iter__(self) -> Iterator[SeparateHost]:
        return iter(self.separate.hosts)

    @property
    def volume(self) -> Volume:
        """The volume in its images, which no fault reaches."""
        slots = {nr: f"{slot.address},{slot.port}" for nr, slot in read_slots(self.images[0]).items()}
        return _volume_on(list(map(str, self.images)), slots)

    def slots(self) -> dict[int, int]:
        """Return the present slot of each host that has one, from the device."""
        numbers = {host.address: host.nr for host in self}
        return {numbers[address.address]: slot for slot, address in read_slots(self.images[0]).items()}

    def set_constants(self, constants: Mapping[str, float]) -> None:
        """Change module constants, by their full names, in all later mounts."""
        for cluster in self.clusters:
            cluster.constants |= constants

    def log_file(self, nr: int) -> Path:
        """Return the log of all mounts of a host, which outlasts them."""
        return self.directory / f"{nr}.log"

    def mount(self, nr: int, *more: str) -> Mount:
        """Mount the volume on a host, always at the same directory, without waiting for a server."""
        options = (*self.options, f"log={self.log_file(nr)}", *more)
        slot = nr if nr in self._slots and AUTO not in options else None
        self.mounts[nr] = self.clusters[nr].mount(self.volumes[nr], slot, *options, name="m")
        return self.mounts[nr]

    def start(self, *more: str) -> list[int]:
        """Mount all hosts; when all are usable, return their numbers: the leader, the followers, the clients."""
        at_once(*(partial(self.mount, host.nr, *more) for host in self))
        self.await_leader(*self._slots)
        self.clusters[0].await_usable(list(self.mounts.values()))
        # With two slots, each member can elect itself, so the first leader may have been deposed before it served.
        leader = self.await_leader(*self._slots)
        wait_until(lambda: self.mounts[leader].status["server_event"] == "3", "the record of the leader's fencing")
        return [leader, *(host.nr for host in self if host.nr != leader)]

    def await_leader(self, *members: int, timeout: float = 40.0) -> int:
        """Wait until these members follow one of them, and return its number.

        A follower may have a higher term than its leader, from an election that it has lost.  Term 0 means starting.
        """
        roles: list[str] = []

        def agree() -> bool:
            roles[:] = [self.mounts[nr].role if self.mounts[nr].term else "starting" for nr in members]
            return sorted(roles) == ["follower"] * (len(members) - 1) + ["leader"]

        wait_until(agree, "agreement on a leader", timeout)
        return members[roles.index("leader")]

    def scoutfs(self, nr: int, *words: str) -> subprocess.CompletedProcess[str]:
        """Run `scoutfs` on a host, and return its result; `status` and `metrics` see only the mounts of that host."""
        return self.clusters[nr].run("host_view", str(self[nr].directory), *words, check=False)

    def fenced(self) -> list[int]:
        """Return the host of each mount that was fenced so far; the command may run twice for one."""
        return list({fence.rid: fence.host for fence in self.separate.fences()}.values())

    def replays(self) -> int:
        """Return the number of intent logs with records that the servers have replayed so far."""
        files = (self.log_file(host.nr) for host in self)
        return sum(file.read_bytes().count(b"replayed the intent log") for file in files if file.exists())

    def runs_fence_command(self) -> bool:
        """Return True while a fence daemon runs its command."""
        command = os.fsencode(self.separate.fence_command)
        for process in (process for host in self for process in host.processes()):
            with contextlib.suppress(OSError):
                if command in Path(f"/proc/{process.pid}/cmdline").read_bytes():
                    return True
        return False

    def close(self) -> None:
        """End all processes and mounts, and remove the hosts.  The images and logs stay."""
        for host in self:
            host.power_off()
        for cluster in self.clusters:
            cluster.clean_up()
        self.separate.remove()

    def _fork_fence_daemon(self, host: SeparateHost) -> None:
        """Do the same as `SeparateHost.start_fence_daemon`, without the time for imports."""
        own = {"SCOUTFS_FENCED_CONFIG_FILE": str(self.separate.fence_config), "SCOUTFS_CLUSTER_HOST": str(host.nr)}
        command = ["detached_fenced", str(host.directory / "fenced.log")]
        warm_server().run(command, {**os.environ, **host.environment, **own}, {}, str(host.namespace), timeout=60)


@contextlib.contextmanager
def hosts_in(
    directory: Path,
    members: int = 3,
    clients: int = 0,
    *,
    options: Sequence[str] = FAST,
    fence_daemons: bool = True,
    ipv6: bool = False,
    devices: int = 2,
    has_intent_log: bool = True,
) -> Iterator[Hosts]:
    """Yield booted hosts without mounts."""
    with contextlib.closing(Hosts(directory, members, clients, options, ipv6=ipv6, devices=devices)) as hosts:
        hosts.create(fence_daemons=fence_daemons, has_intent_log=has_intent_log)
        yield hosts


def _make_volume_on_one_image(image: Path, slots: Mapping[int, str], *, has_intent_log: bool) -> None:
    commands = Cluster(image.parent)
    commands.image(image.name, 160 << 30)
    options = [word for nr, address in slots.items() for word in ("-Q", f"{nr},{address}")]
    if not has_intent_log:
        options.append("--no-intent-log")
    commands.run("mkfs.scoutfs", *options, str(image))


def _volume_on(devices: Sequence[str], slots: dict[int, str]) -> Volume:
    """Return the volume on a metadata device and a data device, or on one device."""
    return Volume(devices[-1], slots, devices[0] if len(devices) == 2 else None)


def _commands_of(host: SeparateHost) -> Cluster:
    cluster = Cluster(host.directory)
    cluster.environment |= host.environment
    cluster.prefix, cluster.network = host.prefix, str(host.namespace)
    return cluster
