"""Guests of user-mode Linux or QEMU, and their networks.  The calling process has a network namespace of its own."""

import contextlib
import errno
import functools
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

NETWORKS = ("cluster", "path1", "path2", "control")
"""Bridges, in the order of the interfaces of a guest; see guest/usr/local/sbin/guest-network."""

OWN_ADDRESS = "10.9.0.254"
"""Address at which the guests reach this process."""

STEP_TIMEOUT = 300.0
"""Seconds for any step; it leaves room for a busy machine."""

_SHELL_PORT = 7000
_STATUS = "the script has ended with exit status "
"""End of the output of a script.  A plain "exit status" also occurs in warnings of dpkg."""


def eventually[Result](what: str, condition: Callable[[], Result | None], seconds: float = STEP_TIMEOUT) -> Result:
    """Poll until `condition` returns something true, and return that."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {seconds:.0f} s: {what}"
        time.sleep(0.5)
    return result


@functools.cache
def make_networks() -> None:
    """Make the bridges once, and give this process an address in the one that is never cut."""
    for name in NETWORKS:
        _ip(f"link add {name} up type bridge")
    _ip(f"address add {OWN_ADDRESS}/24 dev control", "link set lo up")


class Guest:
    """Machine with a disk of its own, which is a copy on write of `image`.

    number: last byte of its addresses
    arguments: further words of the kernel's command line
    """

    def __init__(self, name: str, number: int, image: Path, directory: Path, arguments: Sequence[str]) -> None:
        self.name, self.number, self._arguments = name, number, list(arguments)
        self._image, self._directory = image, directory
        self._process: subprocess.Popen[bytes] | None = None
        for network in NETWORKS:
            _ip(f"tuntap add {network}-{number} mode tap", f"link set {network}-{number} gso_max_segs 1 up")
        self.connect(*NETWORKS)

    def __repr__(self) -> str:
        return self.name

    @property
    def is_on(self) -> bool:
        """True from `power_on` until the kernel has ended."""
        return self._process is not None and self._process.poll() is None

    def power_on(self, *arguments: str) -> None:
        """Start the kernel, with further words on its command line, and return at once."""
        self.power_off()
        with (self._directory / f"{self.name}.log").open("ab") as console:
            self._process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *self._command([*self._arguments, *arguments])],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def power_off(self) -> None:
        """End the machine at once."""
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            group, self._process = self._process.pid, None
            # its helper processes hold the disks and the taps
            eventually(f"{self} is off", lambda: not _has_running_process(group))

    def freeze(self) -> None:
        """Stop the kernel, as a hypervisor pauses a machine."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Let the kernel continue."""
        self._signal(signal.SIGCONT)

    def cut(self, *networks: str) -> None:
        """Drop all packets of the networks; the links stay up."""
        _ip(*(f"link set {network}-{self.number} nomaster" for network in networks))

    def connect(self, *networks: str) -> None:
        """Undo `cut`."""
        _ip(*(f"link set {network}-{self.number} master {network}" for network in networks))

    def wait_for_network(self) -> None:
        """Wait until the guest has its addresses, which is early in its boot."""

        def answers() -> bool:
            with socket.socket() as probe:
                probe.settimeout(5)
                return probe.connect_ex((f"10.9.0.{self.number}", _SHELL_PORT)) in (0, errno.ECONNREFUSED)

        eventually(f"{self} has a network", answers)

    def start(self, script: str) -> socket.socket:
        """Start a shell script as root, once the guest has booted; return the connection with its output."""
        connection = eventually(f"{self} answers", self._shell)
        connection.sendall(f"(set -e\n{script}\n) </dev/null; echo {_STATUS}$?; exit\n".encode())
        return connection

    def attempt(self, script: str) -> tuple[int, str]:
        """Run a script, and return its exit status and output."""
        with self.start(script) as connection, connection.makefile(errors="replace") as lines:
            connection.settimeout(STEP_TIMEOUT)
            output = ""
            for line in lines:
                text, is_last, status = line.partition(_STATUS)
                if is_last and status.strip().isdigit():
                    return int(status), (output + text).strip()
                output += line
        return -1, output

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        status, output = self.attempt(script)
        assert status == 0, f"{self}: {script}: status {status}: {output}"
        return output

    def _command(self, arguments: list[str]) -> list[str]:
        """Return the command that runs the kernel with these words on its command line."""
        disk = f"ubd0={self._directory / self.name}.cow,{self._image}"
        interfaces = [
            f"vec{index}:transport=tap,ifname={network}-{self.number},mac=02:00:00:00:0{index}:0{self.number}"
            for index, network in enumerate(NETWORKS)
        ]
        command = ["linux.uml", disk, "root=/dev/ubda", "rw", *interfaces, "con=null", "ssl=null", "con0=null,fd:1"]
        # each system call in the guest switches between two processes, which is much faster on one processor
        processors = sorted(os.sched_getaffinity(0))
        processor = processors[self.number % len(processors)]
        return ["taskset", "-c", str(processor), *command, f"uml_dir={self._directory}", *arguments]

    def _shell(self) -> socket.socket | None:
        assert self.is_on, f"{self} is off, see {self._directory / self.name}.log"
        try:
            return socket.create_connection((f"10.9.0.{self.number}", _SHELL_PORT), timeout=5)
        except OSError:
            return None

    def _signal(self, number: int) -> None:
        if self._process is not None:
            self._process.send_signal(number)


class EmulatedGuest(Guest):
    """Machine that QEMU emulates, with only the network "control".  It forgets all writes to its disk when it ends.

    kernel: directory with the files vmlinuz and initrd
    storage: file of a second disk
    """

    def __init__(self, name: str, number: int, image: Path, directory: Path, kernel: Path, storage: Path) -> None:
        super().__init__(name, number, image, directory, ["console=ttyS0", "quiet", "panic=-1", "mitigations=off"])
        self._kernel, self._storage = kernel, storage

    def _command(self, arguments: list[str]) -> list[str]:
        return [
            *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "max", "-m", "3G", "-nodefaults", "-no-reboot"),
            # its clock counts instructions, so the timeouts of nodes hold however slow the emulation is
            *("-icount", "shift=0"),
            *("-display", "none", "-serial", "stdio", "-append", " ".join(arguments)),
            *("-kernel", f"{self._kernel}/vmlinuz", "-initrd", f"{self._kernel}/initrd"),
            *("-drive", f"file={self._image},format=raw,if=virtio,snapshot=on"),
            *("-drive", f"file={self._storage},format=raw,if=virtio,cache=unsafe"),
            *("-nic", f"tap,ifname=control-{self.number},script=no,downscript=no,model=virtio-net-pci"),
        ]


def _ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def _has_running_process(group: int) -> bool:
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, _, found = path.read_text().rpartition(")")[2].split()[:3]
            if int(found) == group and state != "Z":
                return True
    return False
