"""Simulated hosts on one machine, with injectable power, network and storage faults.

Each host has its own network namespace, state and run directories, devices and fence daemon, so it cannot see the nodes
of the other hosts.  A process belongs to the host whose namespace it is in.  All hosts share the kernel, and therefore
the clocks and the mount table.  All state is kept in files and in the kernel, so any process can manage the hosts.
"""

import contextlib
import errno
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.fencing import daemon
from scoutfs.fencing.registration import HostIdentity, Process, live_mounts
from scoutfs.host.mount_table import mount_table
from scoutfs.tools.cluster.network import IsolatedNetwork
from scoutfs.tools.cluster.programs import run
from scoutfs.tools.cluster.storage import HostStorage, StorageFault

FENCE_DELAY = 0.2
"""Polling interval of the fence daemons in seconds."""
POLL = 0.02

_TIMEOUT = 30.0


@dataclass(frozen=True, slots=True)
class FenceRun:
    """A run of the fence command: host `by` fenced node `rid` on host `host`, at `time` (seconds since the epoch)."""

    time: float
    by: int
    host: int
    rid: str


class SeparateHosts:
    """The simulated hosts of a cluster; host N keeps its files in `directory`/N.

    Methods raise ScoutfsError or OSError.
    """

    def __init__(self, directory: Path, network: IsolatedNetwork) -> None:
        self.directory = directory
        self.network = network
        self.hosts = [SeparateHost(self, nr) for nr in range(network.count)]
        self.fence_command = directory / "fence"
        self.fence_config = directory / "fenced.conf"
        self._fence_log = directory / "fences"

    def create(self, images: Sequence[Path], *, fence_daemons: bool = True) -> None:
        """Create and boot the hosts, with devices backed by `images`.  If this fails, `remove` still cleans up."""
        self.directory.mkdir()
        self.network.create()
        for host in self.hosts:
            host.storage.attach(images)
        self._fence_log.touch()
        self._write_fence_command()
        if fence_daemons:
            command = shlex.quote(str(self.fence_command))
            self.fence_config.write_text(f"SCOUTFS_FENCED_DELAY={FENCE_DELAY}\nSCOUTFS_FENCED_RUN={command}\n")
        self.boot(self.hosts)

    def create_last(self, images: Sequence[Path]) -> None:
        """Create and boot the highest-numbered host, to add it to a cluster that is already running."""
        host = self.hosts[-1]
        self.network.add_port(host.nr)
        host.storage.attach(images)
        self._write_fence_command()
        self.boot([host])

    def boot(self, hosts: Collection[SeparateHost]) -> None:
        """Boot hosts that are powered off, and wait for their fence daemons to start.  Nothing is mounted."""
        for host in hosts:
            host.switch_on()
        if self.fence_config.exists():
            for host in hosts:
                host.start_fence_daemon()
            failure = f"{self.directory}: a fence daemon failed to start: see fenced.log in the directory of its host"
            wait_for(lambda: all(daemon.is_running(host.run_directory) for host in hosts), failure)

    def fences(self) -> list[FenceRun]:
        """Return all runs of the fence command so far."""
        lines = map(str.split, self._fence_log.read_text().splitlines())
        return [FenceRun(float(at), int(by), int(host), rid) for at, by, host, rid in lines]

    def remove(self) -> None:
        """Power off all hosts and delete their mounts, devices, network and files.  Idempotent."""
        for host in self.hosts:
            host.power_off()
        for host in self.hosts:
            host.detach_mounts()
            host.storage.detach()
        self.network.delete()
        if self.directory.exists():
            shutil.rmtree(self.directory)

    def _write_fence_command(self) -> None:
        # Replace the file instead of overwriting it: a shell that is running the script may still be reading it.
        new = self.fence_command.with_suffix(".new")
        new.write_text(self._fence_script())
        new.chmod(0o755)
        new.replace(self.fence_command)

    def _fence_script(self) -> str:
        lines = ["#!/bin/sh", "set -e", "case $SCOUTFS_FENCED_REQ_IP in"]
        for host in self.hosts:
            lines += [f"{host.address})", f"host={host.nr}", host.fence_script(), ";;"]
        entry = '"$(date +%s.%N) $SCOUTFS_CLUSTER_HOST $host $SCOUTFS_FENCED_REQ_RID"'
        return "\n".join([*lines, "*) exit 1 ;;", "esac", f"echo {entry} >>{shlex.quote(str(self._fence_log))}", ""])


class SeparateHost:
    """One simulated host, with methods that inject and clear its faults.  They raise ScoutfsError or OSError."""

    def __init__(self, hosts: SeparateHosts, nr: int) -> None:
        self.nr = nr
        self.directory = hosts.directory / str(nr)
        self.run_directory = self.directory / "run"
        self.state_directory = self.directory / "state"
        self.address = hosts.network.address(nr)
        self.namespace = hosts.network.namespace(nr)
        self.storage = HostStorage(self.directory / "storage")
        self._hosts = hosts
        self._network = hosts.network

    @property
    def prefix(self) -> list[str]:
        """The command prefix that runs a program on this host.  The program also needs `environment`."""
        return ["nsenter", f"--net={self.namespace}", "--"]

    @property
    def environment(self) -> dict[str, str]:
        """The additional environment variables for programs that run on this host."""
        return {"SCOUTFS_RUN_DIR": str(self.run_directory), "SCOUTFS_STATE_DIR": str(self.state_directory)}

    @property
    def is_on(self) -> bool:
        """True if the host is powered on."""
        return self.namespace.exists()

    def faults(self) -> list[str]:
        """Return a short description of each current power, network and storage fault of the host."""
        found = [] if self.is_on else ["powered off"]
        found += self._network.faults(self.nr)
        if self.storage.fault:
            found.append(f"storage {self.storage.fault}")
        if self.storage.is_fenced:
            found.append("fenced")
        return found

    def processes(self) -> list[Process]:
        """Return all processes of this host."""
        found = []
        with contextlib.suppress(FileNotFoundError):
            namespace = self.namespace.stat()
            for name in filter(str.isdecimal, os.listdir("/proc")):
                with contextlib.suppress(OSError):
                    if os.path.samestat(os.stat(f"/proc/{name}/ns/net"), namespace):
                        found.append(Process.of(int(name)))
        return [process for process in found if process]

    def fence_script(self) -> str:
        """Return shell commands that fence the node $SCOUTFS_FENCED_REQ_RID the way a persistent reservation would.

        The host's devices reject writes until the node has finished all I/O under that rid and is ready to rejoin.
        """
        mounts = shlex.quote(str(self.state_directory / "mounts"))
        is_disowned = """grep -q '"processes": \\[]' <&8"""
        unfence = "import pathlib, sys; from scoutfs.tools.cluster.storage import HostStorage as S;"
        unfence += " S(pathlib.Path(sys.argv[1])).unfence()"
        run_unfence = shlex.join([sys.executable, "-P", "-c", unfence, str(self.directory / "storage")])
        watch = shlex.join(
            [*self.prefix, "setsid", "--fork", "sh", "-c", f"flock -s 8; {is_disowned} && {run_unfence}"]
        )
        lines = [
            f"record=$(ls {mounts}/*.$SCOUTFS_FENCED_REQ_RID 2>/dev/null) || record=/dev/null",
            f'if ! {{ flock -sn 8 && {is_disowned}; }} 8<"$record"; then',
            self.storage.fence_script(),
            f'{watch} 8<"$record" 9>&- </dev/null >/dev/null 2>&1 || :',
            "fi",
        ]
        return "\n".join(lines)

    def power_off(self) -> None:
        """Kill all processes without notifying other hosts; hung writes are lost.  Do nothing if the host is off.

        Its mounts stay attached until `boot`, so programs get errors instead of writing to the underlying directories.
        """
        if not self.is_on:
            return
        with contextlib.suppress(ScoutfsError):  # a host whose boot was interrupted may have no card
            self._network.set_card(self.nr, up=False)
        hangs = self.storage.fault is StorageFault.HANGS
        self._kill(self._mount_processes())
        if hangs:
            self.storage.set_fault(StorageFault.FAILS)
        # Kill the guardians last: a mount process that is blocked on its own mount can exit only with their help.
        self._continue()
        failure = f"{self.directory}: its processes have not exited {_TIMEOUT:.0f} s after SIGKILL"
        wait_for(lambda: not self._kill(self._mount_processes()) and not self._has_live_mounts(), failure)
        wait_for(lambda: not self._kill(self.processes()), failure)
        if hangs:
            self.storage.set_fault(StorageFault.HANGS)
        self._network.switch_off(self.nr)

    def boot(self) -> None:
        """Boot a powered-off host.  It comes up with a new boot ID, no mounts and no fence; other faults persist."""
        self._hosts.boot([self])

    def reboot(self) -> None:
        """Power the host off, and boot it."""
        self.power_off()
        self.boot()

    def pause(self) -> None:
        """Stop all processes, as on an overloaded host; its kernel still acknowledges packets.

        A fence command that has already started keeps running, because it holds a lock on another host's storage.
        """
        for process in self.processes():
            process.send_signal(signal.SIGSTOP, partial(_is_not_fence_command, process))

    def freeze(self) -> None:
        """Stop all processes and the network card, as in a paused virtual machine."""
        self.pause()
        self._network.set_card(self.nr, up=False)

    def resume(self) -> None:
        """Let the host run again after `pause` or `freeze`."""
        if self.is_on:
            self._network.set_card(self.nr, up=True)
            self._continue()

    def cut(self) -> None:
        """Disconnect the host from the network."""
        self._network.disconnect(self.nr)

    def drop_large_packets(self) -> None:
        """Drop large packets to and from the host, but let small ones through."""
        self._network.drop_large_packets(self.nr)

    def deafen(self) -> None:
        """Drop all of the host's incoming packets, but let outgoing ones through."""
        self._network.deafen(self.nr)

    def connect(self) -> None:
        """Restore the host's network after `cut`, `drop_large_packets` or `deafen`."""
        self._network.connect(self.nr)

    def heal(self) -> None:
        """Clear all network, storage and process faults.  A host that is powered off or fenced remains so."""
        self.connect()
        self.storage.set_fault(None)
        self.resume()

    def switch_on(self) -> None:
        """Power the host on with fresh state: everything that `boot` does except starting the fence daemon."""
        self.detach_mounts()
        if self.run_directory.exists():
            shutil.rmtree(self.run_directory)
        self._change_boot_id()
        self.storage.unfence()
        self._network.switch_on(self.nr)

    def start_fence_daemon(self) -> None:
        """Start `scoutfs-fenced` on the host, detached from this process and logging to `fenced.log`."""
        own = {"SCOUTFS_FENCED_CONFIG_FILE": str(self._hosts.fence_config), "SCOUTFS_CLUSTER_HOST": str(self.nr)}
        with (self.directory / "fenced.log").open("a") as log:
            subprocess.run(
                [*self.prefix, "setsid", "--fork", sys.executable, "-P", "-m", "scoutfs.tools.fenced"],
                env={**os.environ, **self.environment, **own},
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=False,
            )

    def detach_mounts(self) -> None:
        """Remove the mounts of a powered-off host from the mount table."""
        for entry in reversed(mount_table()):
            if entry.is_scoutfs and entry.source in self.storage.devices:
                run("umount", "--internal-only", "--no-canonicalize", "--force", "--lazy", entry.target)

    def _change_boot_id(self) -> None:
        """Simulate a reboot by replacing the boot ID in the state files, since the kernel's own ID cannot change."""
        present = HostIdentity.current().boot_id.encode()
        earlier = str(uuid.uuid4()).encode()
        for path in filter(Path.is_file, self.state_directory.rglob("*")):
            status = path.stat()
            path.write_bytes(path.read_bytes().replace(present, earlier))
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))

    def _has_live_mounts(self) -> bool:
        return any(live_mounts(self.state_directory / "mounts", HostIdentity.current().boot_id))

    def _mount_processes(self) -> list[Process]:
        return [process for _, process in mount_processes(self.state_directory)]

    def _continue(self) -> None:
        for process in self.processes():
            process.send_signal(signal.SIGCONT)

    @staticmethod
    def _kill(processes: Sequence[Process]) -> bool:
        """Send SIGKILL to `processes`; return True if there were any."""
        for process in processes:
            process.send_signal(signal.SIGKILL)
        return bool(processes)


def mount_processes(state_directory: Path) -> list[tuple[str, Process]]:
    """Return (mount point, process) for each running process of the nodes registered in a state directory."""
    records = live_mounts(state_directory / "mounts", HostIdentity.current().boot_id)
    found = [(record.mount_point, process) for record in records for process in record.processes]
    return [(mount_point, process) for mount_point, process in found if Process.of(process.pid) == process]


def wait_for(condition: Callable[[], object], failure: str) -> None:
    """Poll until `condition` is true.  After 30 s, raise ScoutfsError with the message `failure`."""
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise ScoutfsError(failure, errno.ETIMEDOUT)
        time.sleep(POLL)


def _is_not_fence_command(process: Process) -> bool:
    """Return True unless the process is part of a fence command.  Raises OSError."""
    return b"SCOUTFS_FENCED_REQ_RID=" not in Path(f"/proc/{process.pid}/environ").read_bytes()
