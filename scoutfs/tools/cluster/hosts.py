"""Separate hosts on one machine, and their faults.

Each host has a network namespace, state and run directories, devices and a fence daemon of its own: so it knows nothing
of the mounts of the others.  Its processes are those in its namespace.  The hosts share the kernel, and so the clocks
and the table of mounts.  All state is in files and in the kernel, so that any process can go on with it.
"""

from __future__ import annotations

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
    """Run of the fence command: at `time` in seconds since 1970, host `by` has fenced `host` for the mount `rid`."""

    time: float
    by: int
    host: int
    rid: str


class SeparateHosts:
    """Hosts with the directories `directory`/0, `directory`/1 and so on.  Methods raise ScoutfsError or OSError."""

    def __init__(self, directory: Path, network: IsolatedNetwork) -> None:
        self.directory = directory
        self.network = network
        self.hosts = [SeparateHost(self, nr) for nr in range(network.count)]
        self.fence_command = directory / "fence"
        self.fence_config = directory / "fenced.conf"
        self._fence_log = directory / "fences"

    def create(self, images: Sequence[Path], *, fence_daemons: bool = True) -> None:
        """Make the hosts with devices over `images`, and boot them; `remove` cleans up also if this fails."""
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
        """Make and boot the last host, while the others run."""
        host = self.hosts[-1]
        self.network.add_port(host.nr)
        host.storage.attach(images)
        self._write_fence_command()
        self.boot([host])

    def boot(self, hosts: Collection[SeparateHost]) -> None:
        """Boot hosts that are off; return when their fence daemons run.  Nothing is mounted."""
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
        """End all processes and mounts of the hosts, and remove everything; may be repeated."""
        for host in self.hosts:
            host.power_off()
        for host in self.hosts:
            host.detach_mounts()
            host.storage.detach()
        self.network.delete()
        if self.directory.exists():
            shutil.rmtree(self.directory)

    def _write_fence_command(self) -> None:
        # a shell that runs the command goes on reading its file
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
    """One of `SeparateHosts`.  Methods raise ScoutfsError or OSError."""

    def __init__(self, hosts: SeparateHosts, nr: int) -> None:
        self.nr = nr
        self.directory = hosts.directory / str(nr)
        self.run_directory = self.directory / "run"
        self.state_directory = self.directory / "state"
        self.address = hosts.network.address(nr)
        self.namespace = hosts.network.namespace(nr)
        self.storage = HostStorage(self.directory / "storage")
        self._hosts, self._network = hosts, hosts.network

    @property
    def prefix(self) -> list[str]:
        """Words before a command that is to run on this host, with `environment`."""
        return ["nsenter", f"--net={self.namespace}", "--"]

    @property
    def environment(self) -> dict[str, str]:
        """Variables that the commands of this host need in addition."""
        return {"SCOUTFS_RUN_DIR": str(self.run_directory), "SCOUTFS_STATE_DIR": str(self.state_directory)}

    @property
    def is_on(self) -> bool:
        """False from `power_off` until `boot`."""
        return self.namespace.exists()

    def faults(self) -> list[str]:
        """Return the present faults of its power, network and storage, in words."""
        found = [] if self.is_on else ["powered off"]
        found += self._network.faults(self.nr)
        found += [f"storage {self.storage.fault}"] if self.storage.fault else []
        return found + (["fenced"] if self.storage.is_fenced else [])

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
        """Return shell commands that fence the mount $SCOUTFS_FENCED_REQ_RID as a persistent reservation would.

        The devices refuse writes until the mount has ended all I/O with that rid, and continues with another one.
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
        """End all processes, without a word to other hosts; writes that hang are lost.  Does nothing if it is off.

        Its mounts stay attached until `boot`: so programs get errors, and write nothing into the directories below.
        """
        if not self.is_on:
            return
        with contextlib.suppress(ScoutfsError):  # a host whose boot was interrupted may have no card
            self._network.set_card(self.nr, up=False)
        hangs = self.storage.fault is StorageFault.HANGS
        self._kill(self._mount_processes())
        if hangs:
            self.storage.set_fault(StorageFault.FAILS)
        # The guardians go last: a mount process that waits for its own mount ends only with their help.
        self._continue()
        failure = f"{self.directory}: its processes have not exited {_TIMEOUT:.0f} s after SIGKILL"
        wait_for(lambda: not self._kill(self._mount_processes()) and not self._has_live_mounts(), failure)
        wait_for(lambda: not self._kill(self.processes()), failure)
        if hangs:
            self.storage.set_fault(StorageFault.HANGS)
        self._network.switch_off(self.nr)

    def boot(self) -> None:
        """Boot the host, which is off: it has a new boot ID, no mounts, and is not fenced.  Other faults stay."""
        self._hosts.boot([self])

    def reboot(self) -> None:
        """Power the host off, and boot it."""
        self.power_off()
        self.boot()

    def pause(self) -> None:
        """Stop all processes, as on an overloaded host; its kernel still acknowledges packets.

        A fence command that has begun goes on: it holds a lock on the storage of another host.
        """
        for process in self.processes():
            process.send_signal(signal.SIGSTOP, partial(_is_no_fence_command, process))

    def freeze(self) -> None:
        """Stop all processes and the network card, as in a paused virtual machine."""
        self.pause()
        self._network.set_card(self.nr, up=False)

    def resume(self) -> None:
        """End `pause` or `freeze`."""
        if self.is_on:
            self._network.set_card(self.nr, up=True)
            self._continue()

    def cut(self) -> None:
        """Disconnect its network."""
        self._network.disconnect(self.nr)

    def drop_large_packets(self) -> None:
        """Let only small packets pass from and to the host."""
        self._network.drop_large_packets(self.nr)

    def deafen(self) -> None:
        """Drop all packets to the host, but none from it."""
        self._network.deafen(self.nr)

    def connect(self) -> None:
        """End `cut`, `drop_large_packets` and `deafen`."""
        self._network.connect(self.nr)

    def heal(self) -> None:
        """End all faults of its network, storage and processes.  A host that is off or fenced stays so."""
        self.connect()
        self.storage.set_fault(None)
        self.resume()

    def switch_on(self) -> None:
        """Do the part of `boot` before the fence daemon starts."""
        self.detach_mounts()
        if self.run_directory.exists():
            shutil.rmtree(self.run_directory)
        self._change_boot_id()
        self.storage.unfence()
        self._network.switch_on(self.nr)

    def start_fence_daemon(self) -> None:
        """Start `scoutfs-fenced`, which is no child of this process and logs to `fenced.log`."""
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
        """Remove the mounts of a host that is off from the table of mounts."""
        for entry in reversed(mount_table()):
            if entry.is_scoutfs and entry.source in self.storage.devices:
                run("umount", "--internal-only", "--no-canonicalize", "--force", "--lazy", entry.target)

    def _change_boot_id(self) -> None:
        """Give the files of the state directory another boot ID, since that of the kernel cannot change."""
        present, earlier = HostIdentity.current().boot_id.encode(), str(uuid.uuid4()).encode()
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
        """Send SIGKILL; return True if there was a process."""
        for process in processes:
            process.send_signal(signal.SIGKILL)
        return bool(processes)


def mount_processes(state_directory: Path) -> list[tuple[str, Process]]:
    """Return the running processes of the mounts that are registered in a directory, each with its mount point."""
    records = live_mounts(state_directory / "mounts", HostIdentity.current().boot_id)
    found = [(record.mount_point, process) for record in records for process in record.processes]
    return [(mount_point, process) for mount_point, process in found if Process.of(process.pid) == process]


def wait_for(condition: Callable[[], object], failure: str) -> None:
    """Wait until `condition` is true; raises ScoutfsError with the text `failure` after 30 s."""
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise ScoutfsError(failure, errno.ETIMEDOUT)
        time.sleep(POLL)


def _is_no_fence_command(process: Process) -> bool:
    """Return False for the processes of a fence command.  Raises OSError."""
    return b"SCOUTFS_FENCED_REQ_RID=" not in Path(f"/proc/{process.pid}/environ").read_bytes()
