"""One simulated host: its mount, its programs, its /proc, and the faults of `scoutfs cluster`."""

import errno
import json
import math
import signal
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from syslog import LOG_ERR
from typing import Any

import outcome

from scoutfs.mount.options import parse_options
from scoutfs.mount.session.preflight import MountRequest
from scoutfs.mount.session.setup import run_mount
from scoutfs.tools.cluster.network import SMALL_PACKET
from scoutfs.waits import shows_outage
from tests.mount.requests import Failed
from tests.world.descriptors import error
from tests.world.host import DEVICE, SimulatedHost
from tests.world.inside import PATIENCE, Inside, InsideServer
from tests.world.linux import Mount
from tests.world.scheduler import Process, Thread, WaitQueue
from tests.world.storage import DATA, HANGS, META, Adapter
from tests.world.system_calls import SystemCalls

_TCP_IP_HEADERS = 52
_HEX_DEVICE = ":".join(f"{int(number):02x}" for number in DEVICE.split(":"))


class Job[Result]:
    """Function that runs in a process of its own."""

    def __init__(self, process: Process, function: Callable[[], Result]) -> None:
        self.process = process
        self._results: list[Result] = []
        self._failure: Failed | None = None

        def main() -> None:
            try:
                self._results.append(function())
            except Failed as failed:
                self._failure = failed

        process.start(main)

    @property
    def has_ended(self) -> bool:
        return self.process.has_exited

    def result(self, timeout: float = PATIENCE) -> Result:
        """Wait for the end, and return the result or raise the error of a system call."""
        assert self.process.exited.wait_for(lambda: self.has_ended, timeout), f"{self.process.name} hangs"
        if self._failure is not None:
            raise self._failure
        assert self._results, f"{self.process.name} was killed"
        return self._results[0]


class Shell:
    """Process that makes one system call at a time, as the scenario directs, and keeps its files open in between."""

    def __init__(self, machine: Machine) -> None:
        self._waiting = deque[Callable[[SystemCalls], None]]()
        self._changed = WaitQueue(machine.scheduler)
        machine.start(self._shell)

    def start(self, name: str, *arguments: Any, **keywords: Any) -> Callable[[], Any]:
        """Start a method of `SystemCalls`; return a function that waits for its result."""
        results: list[Any] = []

        def call(calls: SystemCalls) -> None:
            results.append(outcome.capture(getattr(calls, name), *arguments, **keywords))
            self._changed.wake_all()

        def result() -> Any:
            assert self._changed.wait_for(lambda: results, PATIENCE), f"{name} hangs"
            return results[0].unwrap()

        self._waiting.append(call)
        self._changed.wake_all()
        return result

    def call(self, name: str, *arguments: Any, **keywords: Any) -> Any:
        """Return the result of a method of `SystemCalls`."""
        return self.start(name, *arguments, **keywords)()

    def _shell(self, calls: SystemCalls) -> None:
        while True:
            self._changed.wait_for(lambda: self._waiting)
            self._waiting.popleft()(calls)


class MountCommand:
    """Run of mount.scoutfs, as the `Readiness` of its process."""

    def __init__(self, machine: Machine, request: MountRequest) -> None:
        self.process = machine.new_process("mount.scoutfs")
        self.host = SimulatedHost(machine)
        self.is_read_only = request.options.read_only
        self.is_ready = False
        self.is_leaving = False
        self.refusal = ""
        self.exit_status = 0
        self.said: list[str] = []
        self._machine = machine
        self._returned = WaitQueue(machine.scheduler)
        self.process.at_exit["command"] = self._returned.wake_all
        self.process.start(lambda: run_mount(request, self, self.host))

    def say(self, text: str) -> None:
        self.said.append(text)
        self._machine.note(f"mount.scoutfs: {text}")

    def ready(self, code: int = 0, text: str = "") -> None:
        self.is_ready = True
        self._returned.wake_all()

    def failed(self, code: int, text: str) -> None:
        self.refusal = text
        self.exit_status = code
        self.say(text)

    def wait(self) -> bool:
        """Wait until the command returns; return True if the volume is mounted."""
        has_returned = self._returned.wait_for(lambda: self.is_ready or self.process.has_exited, PATIENCE)
        assert has_returned, "mount.scoutfs hangs"
        return self.is_ready


class NodeHistory:
    """History of one node, as an observer of its host and of the storage sees it."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.rid = getattr(machine.inside.client, "rid", 0)
        """Its rid; 0 for a mount with `norecovery`, which does not join."""
        self.has_predecessor = machine.node is not None
        self.is_read_only = machine.command.is_read_only
        self.fails_since = math.inf
        """Time from which it may fail requests: it has reported a fence, or is being unmounted."""
        self.was_stopped_uncleanly = False
        """True once it has reported a fence or a forced unmount."""
        self.was_fenced_by_daemon = False
        """True once a fence daemon has stopped its host."""
        self.has_connected = any("client connected" in line and self._is_own(line) for line in machine.log)
        """True once a server has accepted it, and so has recorded it on the volume."""
        self.reclaimed_at = math.inf
        """Time at which a search has noticed that the volume no longer records it after a fence."""
        self.renewed_at = -math.inf
        """Time at which it has last reported a new lease after an expired one."""
        self.has_left = False
        """True after a clean unmount."""
        self.needs_new_mount = False
        """True once it has reported that it will not rejoin, because a tool has fenced it."""
        self._process = machine.command.process
        self._key = self._registered_key()
        # A successor that waits for lost file locks can be fenced before it has begun to answer Linux.
        for line in machine.log:
            if "all requests fail" in line and self._is_own(line):
                self.logged(line)

    @property
    def is_dead(self) -> bool:
        return self._process.exit_code is not None

    @property
    def may_have_lost_changes(self) -> bool:
        """True once its unsynced changes may be gone, even if it has not noticed that yet."""
        if self.has_left:
            return False
        is_fenced = self.was_fenced_by_daemon or self._registered_key() != self._key
        return self.was_stopped_uncleanly or self.is_dead or is_fenced

    def logged(self, line: str) -> None:
        if "has waited for" in line:
            return  # this warning quotes the reason for a wait, which can be the fence of a predecessor
        if "all requests fail" in line or "forcing unmount" in line:
            self.was_stopped_uncleanly = True
            self.fails_since = min(self.fails_since, self.machine.scheduler.now)
        elif line.endswith(": unmounted") and not self.was_stopped_uncleanly:
            self.has_left = True
        if "client connected" in line and self._is_own(line):
            self.has_connected = True
        if "the lease was renewed" in line and self._is_own(line):
            self.renewed_at = self.machine.scheduler.now
        if "unmount it, and mount again" in line:
            self.needs_new_mount = True

    def _is_own(self, line: str) -> bool:
        """Return False for a line of another node.  A successor may join while this node still answers Linux."""
        return f".r.{self.rid >> 40:06x}" in line

    def _registered_key(self) -> list[int | None]:
        [initiator] = self.machine.adapter.paths
        return [self.machine.adapter.target.disks[path].keys.get(initiator) for path in (META, DATA)]


class Machine:
    """Host with at most one mount.

    directory: real directory for its run and state directories
    """

    def __init__(self, world: Any, nr: int, directory: Path) -> None:
        self.world = world
        self.nr = nr
        self.scheduler = world.scheduler
        self.table = world.table
        self.address = f"10.0.0.{nr + 1}"
        self.adapter = Adapter(world.storage, f"host-{nr}")
        self.environment = {"SCOUTFS_RUN_DIR": str(directory / "run"), "SCOUTFS_STATE_DIR": str(directory / "state")}
        self.mount_point = directory / "mnt"
        self.mount_point.mkdir(parents=True)
        self.log: list[str] = []
        self.errors: list[str] = []
        """Lines of `log` that report errors."""
        self.boots = 0
        self.is_on = False
        self.kernel: Process
        self.linux: Mount | None = None
        """Latest mount in its kernel."""
        self.command: MountCommand | None = None
        """Latest run of mount.scoutfs."""
        self.node: NodeHistory | None = None
        """History of the latest node of its mounts."""
        self.inside: Inside | None = None
        """Objects and event loop of that node."""
        self.server: InsideServer | None = None
        """Latest server that has started on this host."""
        self.resumed_at = -math.inf
        """Time at which its last pause has ended; infinite during one."""
        self.storage_failed_until = -math.inf
        """Time at which its storage has last stopped failing; infinite while it fails."""
        self._processes: dict[int, Process] = {}
        self._programs: dict[int, SystemCalls] = {}
        self._is_paused = False
        self._booted_at = 0.0
        self._clock_rate = self.scheduler.random.uniform(0.995, 1.005)
        self.power_on()

    def __repr__(self) -> str:
        return f"host {self.nr}"

    def note(self, text: str) -> None:
        """Add a line to the history of the world."""
        self.world.note(f"{self}: {text}")

    # -- the mount -----------------------------------------------------------------------------------------------------

    def start_mount(self, options: str = "", *, data: str = DATA, meta: str = META) -> MountCommand:
        """Start mount.scoutfs, after unmounting a mount whose process has died."""
        assert not self.has_mount
        self.node = None
        if self.linux is not None:
            self.linux.is_attached = False
        text = ",".join(filter(None, (f"metadev_path={meta}", self.world.options, options)))
        self.command = MountCommand(self, MountRequest(data, str(self.mount_point), parse_options(text), record=False))
        return self.command

    def mount(self, options: str = "") -> None:
        """Mount the volume, and wait until it is usable."""
        command = self.start_mount(f"wait=120,{options}")
        assert command.wait(), command.refusal

    def node_started(self) -> None:
        self.node = NodeHistory(self)

    @property
    def has_mount(self) -> bool:
        """True while its mount process exists."""
        return self.command is not None and not self.command.process.has_exited

    def start_unmount(self, *, force: bool = False) -> None:
        """Ask the mount process to leave; with `force`, as by Ctrl-C twice."""
        self.note("forced unmount" if force else "unmount")
        self.command.is_leaving = True
        if self.node is not None:
            self.node.needs_new_mount = False
            self.node.fails_since = min(self.node.fails_since, self.scheduler.now)
        for number in (signal.SIGINT, signal.SIGINT) if force else (signal.SIGTERM,):
            self.command.host.defer_signal(number)

    def unmount(self, *, force: bool = False) -> None:
        self.start_unmount(force=force)
        self.world.wait_until(lambda: not self.has_mount, f"the unmount on {self}")

    def control(self, name: str) -> str:
        """Return a file of `.scoutfs`."""
        return self.run(SystemCalls.read_file, f".scoutfs/{name}").decode().strip()

    @property
    def rid(self) -> str:
        return self.control("rid")

    @property
    def metrics(self) -> dict[str, Any]:
        return json.loads(self.control("metrics"))

    @property
    def can_answer(self) -> bool:
        """True if its mount is attached, and its processes are running."""
        is_mounted = self.has_mount and self.command.is_ready and self.command.process.exit_code is None
        return is_mounted and self.linux.is_attached and not self._is_paused

    @property
    def is_usable(self) -> bool:
        return self.can_answer and not shows_outage(self.control("waiting"))

    @property
    def is_leader(self) -> bool:
        if not self.can_answer:
            return False
        try:
            return self.control("quorum/is_leader") == "1"
        except Failed:
            return False

    # -- programs ------------------------------------------------------------------------------------------------------

    def new_process(self, name: str, parent: Process | None = None) -> Process:
        process = Process(self.scheduler, name, self, parent)
        self._processes[process.pid] = process
        process.at_exit["pid"] = lambda: self._processes.pop(process.pid)
        if self._is_paused:
            process.stop()
        return process

    def has_process(self, name: str) -> bool:
        return any(process.name == name for process in self._processes.values())

    def start[Result](self, program: Callable[..., Result], *arguments: Any, **keywords: Any) -> Job[Result]:
        """Run `program(calls, *arguments, **keywords)` in a new process, with its `SystemCalls`."""
        process = self.new_process(getattr(program, "__name__", "program"))
        calls = self._programs[process.pid] = SystemCalls(self.linux)
        process.at_exit["files"] = lambda: self._programs.pop(process.pid)
        return Job(process, lambda: program(calls, *arguments, **keywords))

    def shell(self) -> Shell:
        return Shell(self)

    def run[Result](self, program: Callable[..., Result], *arguments: Any, **keywords: Any) -> Result:
        """Run a program to its end, see `start`."""
        return self.start(program, *arguments, **keywords).result()

    # -- faults --------------------------------------------------------------------------------------------------------

    @property
    def has_fault(self) -> bool:
        """True while it is paused, or cut off from the network or the storage."""
        is_cut = self.address not in self.world.network.cards_up
        return is_cut or self._is_paused or self.adapter.is_hung or self.adapter.is_failing or bool(self.adapter.sick)

    @property
    def has_network_fault(self) -> bool:
        """True while some packets from or to it are lost."""
        network = self.world.network
        is_cut = self.address not in network.cards_up or any(self.address in link for link in network.broken)
        return is_cut or self.address in network.size_limits or network.loss_rate > 0

    def cut(self) -> None:
        """Disconnect its network."""
        self.note("cut")
        self.world.network.cards_up.discard(self.address)

    def drop_large_packets(self) -> None:
        """Let heartbeats and lock messages pass, but not commits."""
        self.note("large packets are dropped")
        self.world.network.size_limits[self.address] = SMALL_PACKET - _TCP_IP_HEADERS

    def pause(self) -> None:
        """Stop all processes.  Its kernel still answers TCP."""
        self.note("pause")
        self._is_paused = True
        self.resumed_at = math.inf
        for process in self._processes.values():
            process.stop()

    def freeze(self) -> None:
        """Stop all processes and the network card, as in a paused virtual machine."""
        self.pause()
        self.cut()

    def hang_storage(self) -> None:
        self.note("storage hangs")
        self.adapter.is_hung = True

    def fail_storage(self) -> None:
        self.note("storage fails")
        self.adapter.is_failing = True
        self.storage_failed_until = math.inf

    def fail_writes(self, number: int = errno.EIO) -> None:
        """Make its writes fail with an errno, which is EPERM for devices that are marked as read-only."""
        self.note("writes fail")
        self.adapter.write_error = number
        self.storage_failed_until = math.inf

    def break_device(self, path: str, kinds: Sequence[str], number: int = HANGS) -> None:
        """Make some kinds of commands for one device hang, or fail with an errno.  See `Adapter.sick`."""
        effect = "hangs" if number == HANGS else f"fails with {errno.errorcode[number]}"
        self.note(f"each {' and '.join(kinds)} of {path} {effect}")
        self.adapter.sick |= {(path, kind): number for kind in kinds}
        if number != HANGS:
            self.storage_failed_until = math.inf

    def kill(self, name: str = "mount.scoutfs") -> None:
        """Send SIGKILL to the mount process, to `scoutfs-member` or to `scoutfs-restart`."""
        self.note(f"kill {name}")
        for process in list(self._processes.values()):
            if process.name == name:
                process.kill()

    def power_off(self) -> None:
        self.note("power off")
        self.is_on = False
        self.world.network.cards_up.discard(self.address)
        for process in list(self._processes.values()):
            process.kill()
        self.linux = None

    def power_on(self) -> None:
        self.adapter.reset()
        self.world.wait_until(lambda: not self._processes, f"the reset of {self}")
        self.boots += 1
        self.is_on = True
        self._is_paused = False
        self._booted_at = self.scheduler.now - self.scheduler.random.uniform(10, 100)
        self.kernel = self.new_process("kernel")
        self.world.network.cards_up.add(self.address)

    def heal(self) -> None:
        """End all faults of this host, and switch it on."""
        self.note("heal")
        self.adapter.is_hung = False
        self.adapter.is_failing = False
        self.adapter.sick.clear()
        self.adapter.write_error = 0
        self.world.network.size_limits.pop(self.address, None)
        self.storage_failed_until = min(self.storage_failed_until, self.scheduler.now)
        self.resumed_at = min(self.resumed_at, self.scheduler.now)
        if not self.is_on:
            self.power_on()
        self.world.network.cards_up.add(self.address)
        self._is_paused = False
        for process in self._processes.values():
            process.resume()

    # -- what its processes see of it ----------------------------------------------------------------------------------

    def uptime(self, now: float) -> float:
        return (now - self._booted_at) * self._clock_rate

    def syslog(self, data: bytes) -> None:
        line = data.decode().partition("]: scoutfs ")[2]
        self.log.append(line)
        priority = int(data[1 : data.index(b">")])
        if priority % 8 <= LOG_ERR:
            self.errors.append(line)
        if self.node is not None:
            self.node.logged(line)
        self.note(line.partition(".r.")[2])

    def send_signal(self, tid: int, number: int) -> None:
        """Implement kill(2) for the signals 0 and SIGKILL."""
        thread = self._thread(str(tid))
        if thread is None:
            raise error(errno.ESRCH)
        if number:
            thread.process.kill()

    def list_proc(self, path: str) -> list[str]:
        match path.strip("/").split("/"):
            case ["proc"]:
                return [str(pid) for pid in self._processes]
            case ["proc", pid, "task"] if thread := self._thread(pid):
                return [str(tid) for tid in thread.process.threads]
        raise error(errno.EACCES)

    def read_proc(self, path: str) -> str:
        match path.strip("/").split("/"):
            case ["etc", "machine-id"]:
                return f"machine {self.nr}"
            case [*_, "boot_id"]:
                return f"boot {self.boots} of machine {self.nr}"
            case ["proc", _, "mountinfo"] | ["proc", _, "net", _]:
                return ""
            case ["proc", tid, *_, name] if thread := self._thread(tid):
                return self._thread_file(thread, name)
        raise error(errno.ENOENT)

    def _thread(self, tid: str) -> Thread | None:
        for process in self._processes.values() if tid.isdigit() else ():
            if int(tid) in process.threads and process.exit_code is None:
                return process.threads[int(tid)]
        return None

    def _thread_file(self, thread: Thread, name: str) -> str:
        process = thread.process
        match name:
            case "status":
                fields = {"State": thread.state.decode(), "Tgid": process.pid, "PPid": 0, "Uid": "0\t0\t0\t0"}
                fields |= {"Groups": "", "CapEff": "000001ffffffffff"}
                return "Name:\tx\n" + "".join(f"{key}:\t{value}\n" for key, value in fields.items()) + "VmSize:\t1\n"
            case "wchan" if thread.is_in_lookup:
                return "lookup_slow"
            case "schedstat":
                return "0 0 0\n"
            case "syscall":
                return thread.system_call.decode()
            case "comm":
                return process.name
            case "maps":
                files = self._programs[process.pid].files if process.pid in self._programs else []
                inos = [file.inode.ino for file in files if file.is_mapped]
                return "".join(f"1000-2000 rw-s 0 {_HEX_DEVICE} {ino} \n" for ino in inos)
        raise error(errno.ENOENT)
