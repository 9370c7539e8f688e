"""The hosts: QEMU guests, or containers on this machine's kernel.

All traffic stays in network namespaces that have no route to anywhere else, and no name: they end with their processes.
A container has namespaces of its own for everything but mounts, because a copy of this machine's mounts would keep
those from ending.
"""

import contextlib
import json
import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comparison import StaleRead, allocate, temporary_directory
from disks import shared_array_disk

from testbed.agent import PORT
from tests.mounted.cluster import cluster_in, wait_until

HOSTS = 1, 2, 3
MOUNT = "/mnt"
"""Mount point of the filesystem on each host."""
ROUND_TRIP_US = 200
PS_PER_BYTE = 800
"""Picoseconds that the network takes for a byte: 10 Gbit/s."""
DISK_SIZE = 3 << 30
TIMEOUT = 600
"""Seconds of this machine after which the start of a host, or a job, has failed."""

_HERE = Path(__file__).parent
_TOP = _HERE.parents[2]
_BUILT = _TOP / "build/peers"
_NAMESPACES = {"net": os.CLONE_NEWNET, "pid": os.CLONE_NEWPID, "uts": os.CLONE_NEWUTS, "ipc": os.CLONE_NEWIPC}


@dataclass(frozen=True)
class Kind:
    """Kind of host.

    slowdown: factor by which clocks, disk and network are slower, so that they keep their proportion to the processor
    """

    name: str
    slowdown: int


GUESTS, CONTAINERS = Kind("guests", 16), Kind("containers", 1)


class JobFailed(Exception):
    """A job has raised an exception on its host."""


def build() -> None:
    """Create what the hosts need, unless it exists."""
    subprocess.run([_HERE / "build", _BUILT], check=True)
    # The hosts cannot store bytecode.
    packages = [_TOP / name for name in ("format", "mount", "scoutfs", "scripts/bench")]
    subprocess.run([sys.executable, "-m", "compileall", "-qq", *packages, Path(sys.prefix, "lib")], check=False)


@contextlib.contextmanager
def running(kind: Kind, archive: Path) -> Iterator[dict[int, subprocess.Popen[bytes]]]:
    """Start the hosts, with a copy of `archive` in /srv, and yield their processes.  `call` works in this context."""
    with contextlib.ExitStack() as stack:
        top = stack.enter_context(temporary_directory())
        cluster = stack.enter_context(contextlib.contextmanager(cluster_in)(top))
        disks = shared_array_disk(cluster, cluster.image("disk", DISK_SIZE), len(HOSTS), kind.slowdown)
        if kind is CONTAINERS:
            allocate(disks[0], DISK_SIZE)  # at their speed, the first use of the array's memory would count
        stack.enter_context(_new_namespaces("net"))
        _start_switch(stack, kind, top)
        hosts = {nr: _start_host(stack, kind, nr, top, disk, archive) for nr, disk in zip(HOSTS, disks)}
        for nr, process in hosts.items():
            wait_until(lambda nr=nr, process=process: _has_started(nr, process, top), f"host {nr}", TIMEOUT)
        yield hosts


def call(hosts: Iterable[int], uid: int, directory: str, job: str, *arguments: object) -> Any:
    """Run a function of `jobs` on several hosts at once, and return the result of the first.

    Raises StaleRead or JobFailed.
    """
    with contextlib.ExitStack() as stack:
        links = {nr: stack.enter_context(socket.create_connection((f"10.0.0.{nr}", PORT), TIMEOUT)) for nr in hosts}
        for link in links.values():
            link.sendall(json.dumps([uid, directory, job, arguments]).encode() + b"\n")
        replies = {nr: json.loads(link.makefile().readline() or '{"error": "died"}') for nr, link in links.items()}
    if errors := "\n".join(f"host {nr}: {reply['error']}" for nr, reply in replies.items() if "error" in reply):
        raise (StaleRead if any(reply.get("is_stale") for reply in replies.values()) else JobFailed)(errors)
    return next(iter(replies.values()))["result"]


def shell(hosts: Iterable[int], script: str) -> str:
    """Run a script as root on several hosts at once, with $NR, $ADDRESS, $DISK and $MOUNT."""
    return call(hosts, 0, "/", "shell", f"ADDRESS=10.0.0.$NR MOUNT={MOUNT}\n{script}")


@contextlib.contextmanager
def _new_namespaces(*names: str) -> Iterator[None]:
    """Keep this thread, and the processes that it starts, in new namespaces."""
    with contextlib.ExitStack() as stack:
        for name in names:
            stack.callback(os.setns, stack.enter_context(open(f"/proc/thread-self/ns/{name}")))
            os.unshare(_NAMESPACES[name])
        yield


def _ip(*commands: str, namespace: str = "/proc/self/ns/net") -> None:
    words = "nsenter", f"--net={namespace}", "ip", "-batch", "-"
    subprocess.run(words, input="\n".join(commands), text=True, check=True)


def _start(stack: contextlib.ExitStack, log: Path, *words: object) -> subprocess.Popen[bytes]:
    """Start a program that ends with `stack`, or when this process is killed."""
    with log.open("w") as output:
        command = ["setpriv", "--pdeathsig=KILL", *map(str, words)]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    stack.callback(process.wait, 60)
    stack.callback(process.kill)
    return process


def _start_switch(stack: contextlib.ExitStack, kind: Kind, top: Path) -> None:
    """Start the switch, and connect this process to its port 0."""
    delays = ROUND_TRIP_US // 2 * kind.slowdown, PS_PER_BYTE * kind.slowdown
    _start(stack, top / "switch.log", _BUILT / "switch", len(HOSTS) + 1, *delays)
    wait_until(lambda: socket.if_nametoindex(f"port{HOSTS[-1]}"), "the start of the switch")
    _ip(f"link set port0 address {_mac(0)} up", "address add 10.0.0.254/24 dev port0")


def _start_host(
    stack: contextlib.ExitStack, kind: Kind, nr: int, top: Path, disk: str, archive: Path
) -> subprocess.Popen[bytes]:
    memory, settings, log = (top / f"host{nr}{suffix}" for suffix in ("", ".settings", ".log"))
    memory.mkdir()
    values = {"KIND": kind.name, "NR": nr, "MEMORY": memory, "BUILT": _BUILT, "ARCHIVE": archive, "TOP": _TOP}
    values |= {"PYTHON": sys.executable, "DISK": "/dev/vda" if kind is GUESTS else disk}
    shown = shlex.join(sorted({sys.base_prefix, sys.prefix, str(_TOP)} - {"/usr"}))
    lines = [f"{name}={shlex.quote(str(value))}" for name, value in values.items()]
    settings.write_text("\n".join([*lines, f"SHOWN=({shown})\n"]))
    with open("/proc/thread-self/ns/net") as switch, _new_namespaces("net"):
        _ip(f"link set port{nr} netns {os.getpid()} name eth0", namespace=f"/proc/{os.getpid()}/fd/{switch.fileno()}")
        if kind is GUESTS:
            _ip("tuntap add guest mode tap vnet_hdr", "link add bridge up type bridge")
            _ip("link set eth0 master bridge up", "link set guest master bridge up")
            return _start(stack, log, *_qemu(nr, disk, settings))
        _ip(f"link set eth0 address {_mac(nr)}")
        with _new_namespaces("pid", "uts", "ipc"):
            process = _start(stack, log, _HERE / "boot", settings)
    stack.callback(_end_container, process, memory)
    return process


def _end_container(process: subprocess.Popen[bytes], memory: Path) -> None:
    process.kill()
    # --force ends the requests that a killed FUSE process has made to its own mount.
    for words in ("--force", f"{memory}/root{MOUNT}"), (memory,):
        subprocess.run(["umount", "-ic", "--lazy", *words], check=False, timeout=60, capture_output=True)


def _qemu(nr: int, disk: str, settings: Path) -> list[str]:
    # The guest counts the cycles of this machine, and is told that a second has more of them.
    mhz = float(Path("/proc/cpuinfo").read_text().partition("cpu MHz")[2].split()[1])
    clock = f"tsc=reliable tsc_early_khz={mhz * 1000 * GUESTS.slowdown:.0f} no_timer_check"
    kernel = f"console=ttyS0 quiet panic=-1 mitigations=off {clock} BOOT={_HERE / 'boot'} SETTINGS={settings}"
    # Penryn has no instruction for CRC-32C, whose emulation is far slower than that of the tables.
    options = f"""
        -accel tcg -cpu Penryn -m 2G -nodefaults -display none -no-reboot -serial stdio
        -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap
        -drive file={disk},format=raw,if=virtio,cache=none,aio=native,file.locking=off
        -netdev tap,id=net,ifname=guest,script=no,downscript=no
        -device virtio-net-pci,netdev=net,romfile=,mac={_mac(nr)}
    """
    files = "-kernel", f"{_BUILT}/kernel/vmlinuz", "-initrd", f"{_BUILT}/kernel/initrd"
    return ["qemu-system-x86_64", *options.split(), *files, "-append", kernel]


def _mac(nr: int) -> str:
    """Return the Ethernet address that the switch sends to a port."""
    return f"02:00:00:00:00:{nr:02x}"


def _has_started(nr: int, process: subprocess.Popen[bytes], top: Path) -> bool:
    if process.poll() is not None:
        raise JobFailed(f"host {nr} has ended:\n{(top / f'host{nr}.log').read_text()[-3000:]}")
    return shell([nr], ":") == ""
