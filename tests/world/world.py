"""The simulated cluster, and `simulate`, which runs a scenario in it."""

import faulthandler
import functools
import gc
import hashlib
import inspect
import os
import pickle
import resource
import select
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import pytest

import scoutfs.server.lifecycle  # noqa: F401 - the product imports it late, which would be after `stdlib.install`
from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import SlotAddress
from scoutfs.fsck.check import check_volume
from scoutfs.host import linux
from scoutfs.keys.volume_keys import new_record
from scoutfs.member.orders import Order, send_order
from scoutfs.storage import Device
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import Volume
from tests.budget import SEED, budget, soak
from tests.memory import Image, MemoryIO
from tests.world import stdlib
from tests.world.descriptors import Descriptors
from tests.world.inside import record_nodes, record_servers
from tests.world.machine import PATIENCE, Machine
from tests.world.network import Network
from tests.world.scheduler import Scheduler
from tests.world.storage import DATA, META, Storage
from tests.world.system_calls import SystemCalls

PORT = 7000
REAL_TIMEOUT = 120
"""Seconds of processor time after which a world counts as stuck.  Hangs in virtual time are found much earlier."""
DEADLOCK_TIMEOUT = 10.0
"""Real seconds without any processor time after which a world counts as stuck."""
HISTORY_LINES = 60
"""Number of lines of the history that a failure shows."""

_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


class World:
    """Hosts on one network and one storage array.  The scenario that drives it is a simulated thread too."""

    def __init__(self, scheduler: Scheduler, directory: Path, history: list[str]) -> None:
        self.scheduler = scheduler
        self.table = Descriptors(scheduler)
        self.network = Network(self.table)
        self.storage = Storage(scheduler, {})
        self.hosts: list[Machine] = []
        self.options = "quorum_heartbeat_timeout_ms=2000"
        """Mount options of all hosts."""
        self.has_intent_log = False
        """True if `create` makes a volume with intent logs.  Most scenarios rely on fsync to cause a commit."""
        self.has_key = True
        """True if `create` makes a volume with a key, and False for one as version 0.4.0 has made it."""
        self.history = history
        self._directory = directory
        self._lines_taken = 0
        stdlib.install(scheduler, self.table, self.network)
        record_nodes(scheduler)
        record_servers(scheduler)

    @property
    def now(self) -> float:
        return self.scheduler.now

    def note(self, text: str) -> None:
        """Add a line to the history."""
        self.history.append(f"{self.now:9.3f}  {text}".replace(str(self._directory), ""))

    def take_new_lines(self) -> list[str]:
        """Return the lines of the history since the last call."""
        lines = self.history[self._lines_taken :]
        self._lines_taken = len(self.history)
        return lines

    def sleep(self, seconds: float) -> None:
        self.scheduler.sleep(seconds)

    def wait_until(
        self, condition: Callable[[], Any], what: str, timeout: float = PATIENCE, *, interval: float = 0.25
    ) -> Any:
        """Poll every `interval` seconds until a condition has a true value, and return that."""
        deadline = self.now + timeout
        while not (value := condition()):
            assert self.now < deadline, f"waited {timeout:.0f} s for {what}"
            self.sleep(interval)
        return value

    # -- the volume ----------------------------------------------------------------------------------------------------

    def create(
        self,
        members: int,
        clients: int = 0,
        *,
        meta_blocks: int = 1 << 17,
        data_blocks: int = 1 << 18,
        can_fence: bool = True,
    ) -> list[Machine]:
        """Make a volume, and return the hosts for it, the members first.

        can_fence: use persistent reservations; otherwise the volume needs a fence daemon, as in `daemon_search`
        """
        hosts = [self.add_host() for _ in range(members + clients)]
        slots = {host.nr: SlotAddress(host.address, PORT) for host in hosts[:members]}
        options = {"uses_reservations": can_fence, "has_intent_log": self.has_intent_log}
        options["key"] = new_record(1) if self.has_key else None
        self.format(NewVolume(0x5C0FF5 << 40, bytes(16), 0, 2, meta_blocks, data_blocks, slots, **options))
        return hosts

    def add_host(self) -> Machine:
        """Return a new host that is switched on."""
        nr = len(self.hosts)
        self.hosts.append(Machine(self, nr, self._directory / str(nr)))
        return self.hosts[-1]

    def format(self, volume: NewVolume) -> None:
        """Write a new volume on new devices."""
        self.storage.images[META] = Image(volume.meta_blocks << 16)
        self.storage.images[DATA] = Image(volume.data_blocks << 12)
        io = MemoryIO(self.storage.images)
        with Device.open(META, writable=True, io=io) as meta, Device.open(DATA, writable=True, io=io) as data:
            write_volume(meta, data, volume)

    def start(self, members: int, clients: int = 0, **volume: int) -> list[Machine]:
        """Make a volume, mount it on all hosts, and return them: the leader first, and the clients last."""
        commands = [
            host.start_mount("wait=120,quorum_slot_nr=auto") for host in self.create(members, clients, **volume)
        ]
        for command in commands:
            assert command.wait(), command.refusal
        leader = self.await_leader()
        return [leader, *(host for host in self.hosts if host is not leader)]

    def volume(self) -> Volume:
        """Return the volume as it is on the storage.  Its I/O takes no time, and ignores reservations."""
        return Volume.open(DATA, META, io=MemoryIO(self.storage.images))

    def check(self) -> None:
        """Assert that fsck finds no error in the committed state."""
        io = MemoryIO({path: image.copy() for path, image in self.storage.images.items()})
        report = check_volume(Device.open(META, io=io), Device.open(DATA, io=io)).report
        assert not report.errors, [finding.text for finding in report.findings()]

    # -- the cluster ---------------------------------------------------------------------------------------------------

    def await_leader(self) -> Machine:
        """Wait until a host leads and is usable, and return it."""

        def leader() -> Machine | None:
            return next((host for host in self.hosts if host.is_leader and host.is_usable), None)

        return self.wait_until(leader, "a leader")

    def await_log(self, host: Machine, text: str, since: int = 0) -> None:
        """Wait until a host has logged a text, in its line `since` or later."""
        self.wait_until(lambda: any(text in line for line in host.log[since:]), f"{text!r} on {host}")

    def await_rejoin(self, host: Machine, rid: str) -> None:
        """Wait until a host is usable with another rid."""
        self.wait_until(lambda: host.rid != rid and host.is_usable, f"the rejoin of {host}")

    def order(self, host: Machine, order: Order) -> str:
        """Send an order to a mount, as `scoutfs member` does; return the reason if it fails."""
        return host.run(self.give_order, host, order)

    @staticmethod
    def give_order(calls: SystemCalls, host: Machine, order: Order) -> str:
        """Do the work of `order` in a program."""
        # `send_order` reads the path of the socket from a real file.
        (host.mount_point.parent / "control").write_bytes(calls.read_file(".scoutfs/control"))
        try:
            send_order(host.mount_point.parent, order, lambda text: None)
        except ScoutfsError as refusal:
            return str(refusal)
        return ""

    def heal(self) -> None:
        """End all faults."""
        self.network.broken.clear()
        self.network.loss_rate = 0.0
        for host in self.hosts:
            host.heal()


@dataclass(frozen=True)
class Run:
    """Result of a scenario.

    failure: traceback of the first exception, empty if there was none
    value: result of the scenario
    seconds: virtual time at the end
    """

    seed: int
    failure: str
    value: Any
    history: list[str]
    seconds: float
    switches: int

    @property
    def digest(self) -> str:
        """Fingerprint of everything that has happened."""
        return hashlib.sha256(repr((self.history, self.seconds, self.switches)).encode()).hexdigest()[:16]

    def report(self, lines: int = HISTORY_LINES) -> str:
        """Return the end of the history, and the failure."""
        history = [line for line in self.history if "server accepted" not in line and "server closing" not in line]
        return "\n".join([f"seed {self.seed}:", *history[-lines:], self.failure])


def simulate(scenario: Callable[[World], Any], seed: int = 1) -> Run:
    """Run a scenario in a new world, in a child process."""
    with tempfile.TemporaryDirectory(prefix="scoutfs-world-", dir=_MEMORY) as name, tempfile.TemporaryFile() as results:
        child = os.fork()
        if child == 0:
            try:
                _run_in_child(scenario, seed, Path(name), results)
            finally:
                _exit(1)
        try:
            status = _wait_for_child(child)
        except BaseException:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            raise
        results.seek(0)
        data = results.read()
    if status:
        stacks = data.decode(errors="replace").split("\n\n")
        running = "\n\n".join(stack for stack in stacks if "scheduler.py" not in "".join(stack.splitlines()[:2]))
        return Run(seed, f"the process has ended with status {status}\n{running}", None, [], 0, 0)
    return pickle.loads(data)


def _wait_for_child(child: int) -> int:
    """Return the exit status.  A child that stops using the processor blocks on a real lock, so it is ended."""
    pidfd = linux.pidfd_open(child)
    try:
        used = None
        while not select.select([pidfd], [], [], DEADLOCK_TIMEOUT)[0]:
            before, used = used, _process_fields(child)[11:13]
            if used == before:
                os.kill(child, signal.SIGPROF)
    finally:
        os.close(pidfd)
    return os.waitpid(child, 0)[1]


def _process_fields(pid: int | str) -> list[str]:
    """Return the fields of /proc/PID/stat after the name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


_exit = os._exit


def _run_in_child(scenario: Callable[[World], Any], seed: int, directory: Path, results: Any) -> NoReturn:
    history: list[str] = []

    def finish(failure: str, value: Any) -> NoReturn:
        pickle.dump(Run(seed, failure, value, history, scheduler.now, scheduler.switches), results)
        results.flush()
        _exit(0)

    def fail(error: BaseException) -> NoReturn:
        finish("".join(traceback.format_exception(error)), None)

    # With one processor, a thread switch needs no interrupt between processors.
    processors = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {_current_processor(processors)})
    # Otherwise each woken thread would preempt its waker, only to wait for the interpreter lock.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    faulthandler.register(signal.SIGPROF, results, chain=True)
    signal.setitimer(signal.ITIMER_PROF, REAL_TIMEOUT)
    gc.freeze()
    gc.set_threshold(200_000, 50, 100)
    sys.unraisablehook = lambda unraisable: None
    scheduler = Scheduler(seed, fail)
    try:
        finish("", scenario(World(scheduler, directory, history)))
    except BaseException as error:  # noqa: BLE001 - the parent reports it
        fail(error)


def _current_processor(permitted: list[int]) -> int:
    """Return the processor on which Linux has placed this process."""
    processor = int(_process_fields("self")[36])
    return processor if processor in permitted else permitted[0]


def simulated(test: Callable[..., None]) -> Callable[..., None]:
    """Turn a function whose first argument is a `World` into a test.  Fixtures and parameters may follow."""

    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        for seed in seeds():
            result = simulate(lambda world: test(world, **arguments), seed)
            if result.failure:
                raise AssertionError(result.report())

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return soak(pytest.mark.long(run))


def seeds() -> range:
    """Return the seeds with which each scenario runs."""
    return range(SEED, SEED + budget(1, 50))
