"""A throwaway cluster on this machine: a volume in image files, and nodes on simulated hosts or on the real one.

Everything, including the nodes' registrations, lives in one directory, so the rest of the machine is left untouched.
The file `cluster.json` is created first and removed last, so that `down` can clean up after a command that was killed.
"""

import contextlib
import errno
import json
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Process
from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.quorum import SlotAddress
from scoutfs.format.superblock import FORMAT_VERSION_MAX
from scoutfs.host.addresses import family_of, socket_for
from scoutfs.host.mount_table import mount_table
from scoutfs.keys.volume_keys import new_record
from scoutfs.storage.claims import Sharing
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.device import Device
from scoutfs.storage.volume import read_super_block
from scoutfs.tools.cluster.hosts import POLL, SeparateHost, SeparateHosts, mount_processes, wait_for
from scoutfs.tools.cluster.network import IsolatedNetwork

IMAGE_SIZE = 64 << 30
"""Size in bytes of each of the two sparse images, which is the smallest that the kernel module's mkfs accepts."""
START_TIMEOUT = 60
"""Seconds allowed for all nodes of a new cluster to become usable.  This can take several seconds on a busy machine."""
CLIENTS_MAX = 200

_DESCRIPTION = "cluster.json"
_PORT = 23450
_PORTS = range(20000, 32000)
"""Ports for quorum slots on loopback addresses.  They lie below Linux's range of ephemeral ports."""
_INTERRUPTED_TIMEOUT = 5.0
"""Seconds that interrupted mount commands get to exit cleanly before the nodes are killed."""


class LocalCluster:
    """A throwaway cluster in `directory`.  Node N is mounted at `directory`/N.

    slots: the volume's initial quorum slots; slot N has the address of node N
    clients: number of additional nodes without a slot
    options: mount options for all nodes
    network: name of the simulated hosts' network, or None if all nodes run on the real host
    """

    def __init__(
        self, directory: Path, slots: Mapping[int, SlotAddress], clients: int, options: str, network: str | None
    ) -> None:
        self.directory = directory
        self._first_slots = slots
        self.numbers = range(len(slots) + clients)
        ipv6 = any(family_of(slot.address) == socket.AF_INET6 for slot in slots.values())
        isolated = IsolatedNetwork(network, len(self.numbers), ipv6=ipv6) if network else None
        self.separate = SeparateHosts(directory / "hosts", isolated) if isolated else None
        self.meta_image = directory / "meta.img"
        self.data_image = directory / "data.img"
        self._run_directory = directory / "run"
        self._state_directory = directory / "state"
        self._options = options

    @classmethod
    def new(
        cls,
        directory: Path,
        members: int,
        *,
        clients: int = 0,
        options: str = "",
        separate: bool = True,
        ipv6: bool = False,
    ) -> LocalCluster:
        """Reserve a missing or empty directory for a cluster, which `create` then sets up.  Raises ScoutfsError."""
        directory = Path(os.path.realpath(directory))
        network = f"scoutfs-{secrets.token_hex(4)}" if separate else None
        if network:
            slots = separate_slots(IsolatedNetwork(network, members, ipv6=ipv6), members)
        else:
            slots = _free_slots(members, ipv6=ipv6)
        fields = {
            "slots": {nr: [address.address, address.port] for nr, address in slots.items()},
            "clients": clients,
            "options": options,
            "network": network,
        }
        description = directory / _DESCRIPTION
        with reported(directory):
            directory.mkdir(parents=True, exist_ok=True)
            if description.exists():
                text = f"a cluster already exists: `scoutfs cluster down {directory}` removes it"
                raise ScoutfsError(f"{directory}: {text}", errno.EEXIST)
            if os.listdir(directory):
                raise ScoutfsError(f"{directory}: is not empty: name a new or an empty directory", errno.ENOTEMPTY)
            with description.open("x") as file:
                json.dump(fields, file)
        return cls(directory, slots, clients, options, network)

    @classmethod
    def at(cls, directory: Path) -> LocalCluster:
        """Load the existing cluster in `directory`.  Raises ScoutfsError if there is none."""
        directory = Path(os.path.realpath(directory))
        try:
            fields = json.loads((directory / _DESCRIPTION).read_text())
            slots = {int(nr): SlotAddress(str(address), int(port)) for nr, (address, port) in fields["slots"].items()}
            network = str(fields["network"]) if fields["network"] else None
            return cls(directory, slots, int(fields["clients"]), str(fields["options"]), network)
        except FileNotFoundError as error:
            text = f"there is no cluster here: `scoutfs cluster up 3 {directory}` creates one"
            raise ScoutfsError(f"{directory}: {text}", errno.ENOENT) from error
        except OSError as error:
            raise _failed(directory, error) from error
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            text = "is damaged: only if you can give up this cluster, run 'umount.scoutfs -f DIR' for each mount"
            text += " in this directory, then delete it"
            raise ScoutfsError(f"{directory / _DESCRIPTION}: {text}", errno.EINVAL) from error

    def mount_point(self, nr: int) -> Path:
        """Return the mount point of node `nr`."""
        return self.directory / str(nr)

    def host(self, nr: int) -> SeparateHost:
        """Return the simulated host of node `nr`.  Raises ScoutfsError if the cluster has no simulated hosts."""
        if self.separate is None:
            text = "this needs separate hosts, but all nodes of the cluster are on one: see `scoutfs cluster --help`"
            raise ScoutfsError(f"{self.directory}: {text}", errno.EOPNOTSUPP)
        return self.separate.hosts[nr]

    def slots(self) -> dict[int, tuple[int, SlotAddress]]:
        """Return {node number: (slot number, address)} for the nodes that now have a slot.  Raises ScoutfsError."""
        present = read_slots(self.meta_image).items()
        if self.separate:
            hosts = self.separate.hosts
            return {host.nr: slot for host in hosts for slot in present if slot[1].address == host.address}
        return {nr: slot for nr, address in self._first_slots.items() for slot in present if slot[1] == address}

    def create(self, data_size: int = IMAGE_SIZE, *, has_intent_log: bool = True) -> None:
        """Create the volume, with `data_size` bytes of data space, and any simulated hosts.  Raises ScoutfsError."""
        with reported(self.directory):
            make_volume(self.meta_image, self.data_image, self._first_slots, data_size, has_intent_log=has_intent_log)
            if self.separate:
                self.separate.create([self.meta_image, self.data_image])

    def start(self) -> None:
        """Mount all nodes and wait until they are usable.  Raises ScoutfsError."""
        self.mount(self.numbers, wait=True)

    def add(self) -> LocalCluster:
        """Add and mount one more node, and return the enlarged cluster.  Raises ScoutfsError or OSError."""
        description = self.directory / _DESCRIPTION
        fields = json.loads(description.read_text())
        if fields["clients"] >= CLIENTS_MAX:
            raise ScoutfsError(
                f"{self.directory}: already has the maximum number of nodes: create another cluster", errno.ENOSPC
            )
        new = description.with_suffix(".new")
        new.write_text(json.dumps(fields | {"clients": fields["clients"] + 1}))
        new.replace(description)
        larger = self.at(self.directory)
        if larger.separate:
            larger.separate.create_last([self.meta_image, self.data_image])
        larger.mount(larger.numbers[-1:], wait=True)
        return larger

    def command(self, nr: int, words: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Return the argv and the environment that run the command `words` on the host of node `nr`."""
        if self.separate:
            return [*self.host(nr).prefix, *words], {**os.environ, **self.host(nr).environment}
        own = {"SCOUTFS_RUN_DIR": str(self._run_directory), "SCOUTFS_STATE_DIR": str(self._state_directory)}
        return list(words), {**os.environ, **own}

    def processes(self, nr: int) -> list[Process]:
        """Return the running processes of node `nr`."""
        target = str(self.mount_point(nr))
        return [process for mount_point, process in self._all_processes() if mount_point == target]

    def send_signal(self, nr: int, number: int) -> None:
        """Send signal `number` to all processes of node `nr`.  Raises ScoutfsError if the node is not running."""
        processes = self.processes(nr)
        if not processes:
            text = f"is not running: `scoutfs cluster heal {self.directory} {nr}` mounts it again"
            raise ScoutfsError(f"{self.mount_point(nr)}: {text}", errno.ESRCH)
        for process in processes:
            process.send_signal(number)

    def kill(self, nr: int) -> None:
        """Kill node `nr` and wait for its processes to exit.  Raises ScoutfsError if it is not running.

        The mount stays attached, so programs get errors instead of writing to the underlying directory.
        """
        self.send_signal(nr, signal.SIGKILL)
        wait_for(lambda: not self.processes(nr), self._not_ended)

    def reboot(self, members: Collection[int]) -> None:
        """Power-cycle the hosts of the given nodes and mount them again, without waiting for a leader.

        Raises ScoutfsError or OSError.
        """
        self._boot(members)
        self.mount(members, wait=False)

    def heal(self, members: Collection[int]) -> None:
        """Clear all faults of the given nodes, and mount any dead ones again.  Raises ScoutfsError or OSError.

        Hosts that are off or fenced are booted.  Returns without waiting for a leader.
        """
        if self.separate:
            hosts = [self.host(nr) for nr in members]
            for host in hosts:
                host.heal()
            self._boot([host.nr for host in hosts if not host.is_on or host.storage.is_fenced])
        for nr in members:
            for process in self.processes(nr):
                process.send_signal(signal.SIGCONT)
        ended = [nr for nr in members if not self.processes(nr)]
        for nr in ended:
            self._detach(nr, [str(self.mount_point(nr))])
        self.mount(ended, wait=False)

    def remove(self) -> None:
        """Kill all nodes and delete everything that belongs to the cluster.  Idempotent.  Raises ScoutfsError."""
        if self.separate:
            with reported(self.directory):
                self.separate.remove()
        else:
            for _, process in self._all_processes():
                process.send_signal(signal.SIGKILL)
            source = str(self.data_image)
            prefix = f"{self.directory}/"
            table = mount_table()
            self._detach(0, [each.target for each in table if each.source == source or each.target.startswith(prefix)])
            wait_for(lambda: not self._all_processes(), self._not_ended)
        with reported(self.directory):
            for nr in self.numbers:
                with contextlib.suppress(FileNotFoundError):
                    self.mount_point(nr).rmdir()
            for directory in (self._run_directory, self._state_directory):
                if directory.exists():
                    shutil.rmtree(directory)
            for file in (self.meta_image, self.data_image, self.directory / _DESCRIPTION):
                file.unlink(missing_ok=True)
        # The directory may contain unrelated files, or be a mount point.
        with contextlib.suppress(OSError):
            self.directory.rmdir()

    def mount(self, members: Collection[int], *, wait: bool) -> None:
        """Mount the given nodes concurrently; with `wait`, wait until they are usable.  Raises ScoutfsError."""
        options = [f"wait={START_TIMEOUT}"] if wait else []
        slots = {} if self.separate else {nr: f"quorum_slot_nr={slot}" for nr, (slot, _) in self.slots().items()}
        started: list[subprocess.Popen[str]] = []
        try:
            for nr in members:
                self.mount_point(nr).mkdir(exist_ok=True)
                meta, data = self.host(nr).storage.devices if self.separate else (self.meta_image, self.data_image)
                slot = "quorum_slot_nr=auto" if self.separate else slots.get(nr, "")
                words = [slot, f'metadev_path="{meta}"', *options, self._options]
                operands = ["-o", ",".join(filter(None, words)), str(data), str(self.mount_point(nr))]
                started.append(self._start(nr, "mount", operands))
            running = list(started)
            while running:
                # Check each command as soon as it exits: if one fails, the others may wait for a quorum in vain.
                for process in [process for process in running if process.poll() is not None]:
                    _check(process)
                    running.remove(process)
                time.sleep(POLL)
        except OSError as error:
            raise _failed(self.directory, error) from error
        finally:
            self._stop(started)

    def _boot(self, members: Collection[int]) -> None:
        hosts = [self.host(nr) for nr in members]
        for host in hosts:
            host.power_off()
        if self.separate:
            self.separate.boot(hosts)

    def _stop(self, started: Sequence[subprocess.Popen[str]]) -> None:
        """Terminate the mount commands that are still running.  If they do not exit in time, kill all nodes."""
        for command in started:
            command.terminate()
        deadline = time.monotonic() + _INTERRUPTED_TIMEOUT
        while any(command.poll() is None for command in started):
            if time.monotonic() > deadline:
                for _, process in self._all_processes():
                    process.send_signal(signal.SIGKILL)
            time.sleep(POLL)

    def _detach(self, nr: int, targets: Sequence[str]) -> None:
        """Force-unmount `targets` on the host of node `nr`, without a farewell to the server."""
        mounted = {entry.target for entry in mount_table()}
        attached = [target for target in targets if target in mounted]
        if attached:
            _check(self._start(nr, "umount", ["-f", *attached]))

    def _start(self, nr: int, name: str, arguments: Sequence[str]) -> subprocess.Popen[str]:
        """Start this installation's `mount.scoutfs` or `umount.scoutfs`, in a new session to shield it from Ctrl-C."""
        module = f"scoutfs.mount.commands.{name}"
        words, environment = self.command(nr, [sys.executable, "-P", "-m", module, *arguments])
        return subprocess.Popen(
            words,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            errors="surrogateescape",
            start_new_session=True,
        )

    def _all_processes(self) -> list[tuple[str, Process]]:
        """Return (mount point, process) for each running process of every node."""
        directories = [host.state_directory for host in self.separate.hosts] if self.separate else []
        if not directories:
            directories = [self._state_directory]
        return [each for directory in directories for each in mount_processes(directory)]

    @property
    def _not_ended(self) -> str:
        return f"{self.directory}: its processes have not exited after SIGKILL: a device may be hung"


def make_volume(
    meta_image: Path,
    data_image: Path,
    slots: Mapping[int, SlotAddress],
    data_size: int = IMAGE_SIZE,
    *,
    has_intent_log: bool = True,
) -> None:
    """Create a volume in two new sparse files.  Raises ScoutfsError or OSError."""
    for image in (meta_image, data_image):
        with image.open("xb") as file:
            file.truncate(IMAGE_SIZE)
    new = NewVolume(
        fsid=secrets.randbits(64) or 1,
        uuid=uuid.uuid4().bytes,
        created=time.time_ns(),
        fmt_vers=FORMAT_VERSION_MAX,
        meta_blocks=IMAGE_SIZE // LARGE_BLOCK_SIZE,
        data_blocks=data_size // SMALL_BLOCK_SIZE,
        slots=slots,
        has_intent_log=has_intent_log,
        key=new_record(1),
    )
    with (
        Device.open(meta_image, writable=True, sharing=Sharing.EXCLUSIVE) as meta,
        Device.open(data_image, writable=True, sharing=Sharing.EXCLUSIVE) as data,
    ):
        write_volume(meta, data, new)


def read_slots(meta_image: Path) -> Mapping[int, SlotAddress]:
    """Read the current quorum slots from a volume's superblock.  Raises ScoutfsError."""
    with Device.open(meta_image) as device:
        return read_super_block(device).quorum_config.slots


def separate_slots(network: IsolatedNetwork, count: int) -> dict[int, SlotAddress]:
    """Return quorum slots for the first `count` simulated hosts of `network`."""
    return {nr: SlotAddress(network.address(nr), _PORT) for nr in range(count)}


@contextlib.contextmanager
def reported(directory: Path) -> Iterator[None]:
    """Convert OSError to ScoutfsError.  The message names the error's file, or `directory` if it has none."""
    try:
        yield
    except OSError as error:
        raise _failed(directory, error) from error


def _check(process: subprocess.Popen[str]) -> None:
    """Wait for a command to exit.  If it fails, raise ScoutfsError with the last line of its error output."""
    _, errors = process.communicate()
    if process.returncode:
        lines = errors.splitlines() or [f"{process.args!r} exited with status {process.returncode}"]
        raise ScoutfsError(lines[-1].removeprefix("mount.scoutfs: ").removeprefix("umount.scoutfs: "), errno.EIO)


def _free_slots(count: int, *, ipv6: bool) -> dict[int, SlotAddress]:
    """Return `count` quorum slots on loopback addresses, each with its own unused port.  Raises ScoutfsError."""
    network = f"127.{random.randrange(1, 255)}.{random.randrange(256)}"
    ports = iter(random.sample(_PORTS, len(_PORTS)))
    return {nr: _free_slot("::1" if ipv6 else f"{network}.{nr + 1}", ports) for nr in range(count)}


def _free_slot(address: str, ports: Iterator[int]) -> SlotAddress:
    for port in ports:
        with (
            contextlib.suppress(OSError),
            socket_for(address, socket.SOCK_DGRAM) as udp,
            socket_for(address, socket.SOCK_STREAM) as tcp,
        ):
            udp.bind((address, port))
            tcp.bind((address, port))
            return SlotAddress(address, port)
    raise ScoutfsError(f"no port of {address} can be used: give the loopback device this address", errno.EADDRNOTAVAIL)


def _failed(path: Path, error: OSError) -> ScoutfsError:
    return ScoutfsError(f"{error.filename or path}: {error.strerror}", error.errno or errno.EIO)
