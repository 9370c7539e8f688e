"""Volumes and real mounts for tests: each test has its own device, addresses and directories.

All processes, mounts and loop devices are removed at the end, whatever the test does.
"""

import contextlib
import fcntl
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from scoutfs.fencing.registration import NodeRecord, Process
from scoutfs.format.ioctl import GET_SPACE
from scoutfs.format.quorum import QuorumBlock
from scoutfs.host.mount_table import MountEntry, mount_table
from scoutfs.host.waiting import within
from scoutfs.ioctl.client import MountedPath
from scoutfs.mount.host import utab
from scoutfs.storage.volume import Volume as StoredVolume
from scoutfs.waits import shows_outage
from tests.mounted.warm import MODULES, Forked, warm_server

BIN = Path(sys.executable).parent
SLOWDOWN = 6 if os.cpu_count() == 1 else 1
"""Factor for the timeouts that are too short for several nodes on a single processor, as in user-mode Linux."""

STATUS_TIMEOUT = ("--timeout", str(5 * SLOWDOWN))
"""Option for `scoutfs status` and `scoutfs metrics`, whose default is 5 seconds."""

DEADLINE = 20.0
"""Default timeout in seconds for waits of a test; the machine may be busy."""


def wait_until(condition: Callable[[], object], what: str, timeout: float = DEADLINE) -> float:
    """Wait until `condition` is true; return the seconds that took.  An OSError counts as false."""
    start = time.monotonic()
    pause = 0.02
    while True:
        failure = ""
        try:
            if condition():
                return time.monotonic() - start
        except OSError as error:
            failure = f": {error}"
        assert time.monotonic() - start < timeout, f"{what} did not happen within {timeout:.0f} s{failure}"
        time.sleep(pause)
        # most conditions ask several mounts, and long waits would keep the processor busy with questions
        pause = min(pause * 1.2, 0.2)


def answers(mount: Mount, timeout: float = 30.0) -> bool:
    """Ask the server of a mount how much is free; return True if it answers.  df(1) does not need the server."""

    def ask() -> str:
        with MountedPath(mount.directory) as volume:
            return str(volume.call(GET_SPACE).fields["free_meta_blocks"])

    return int(within(timeout, ask)) > 0


def in_mount_namespace(directory: Path, script: str) -> list[str]:
    """Return a command that runs a shell script in a private mount namespace, without mounts outside `directory`.

    Copies of the mounts of concurrent tests would keep those from ending.
    """
    others = f"""$3 ~ /^fuse(blk)?[.]scoutfs$/ && index($2, "{directory}/") != 1 {{print $2}}"""
    detach = f"awk '{others}' /proc/self/mounts | xargs -r umount -i -n -c -l 2>/dev/null"
    locked = ["sh", "-c", 'exec 9<"$0" && flock --shared 9 && exec "$@"', __file__]
    return [*locked, "unshare", "--mount", "--propagation", "private", "sh", "-c", f"{detach}\nexec 9<&-\n{script}"]


@contextlib.contextmanager
def no_copies_of_mounts() -> Iterator[None]:
    """Return a context in which no `in_mount_namespace` command of another test has a copy of our mounts.

    While such a copy exists, umount(2) returns without telling the node.
    """
    with open(__file__) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)


Scenarios = Callable[[Mapping[str, Callable[[], object]]], None]
"""Fixture `scenarios`: runs jobs at once, and reports the result of each under its name."""


def at_once(*jobs: Callable[[], object]) -> None:
    """Run jobs in threads; after all have ended, the first failure fails the test."""
    with ThreadPoolExecutor(len(jobs)) as pool:
        for future in [pool.submit(job) for job in jobs]:
            future.result()


@dataclass
class Volume:
    """A volume: its device or image, and the mount options that it needs."""

    device: str
    slots: dict[int, str]
    metadev: str | None = None

    def options(self, slot: int | None = None, *more: str) -> str:
        items = [] if slot is None else [f"quorum_slot_nr={slot}"]
        if self.metadev is not None:
            items.append(f"metadev_path={self.metadev}")
        return ",".join([*items, *more])

    def quorum_blocks(self) -> dict[int, QuorumBlock]:
        """Return the quorum block of each slot; all of them must be valid."""
        with StoredVolume.open(self.device, self.metadev, writable=False) as stored:
            return {slot: stored.read_quorum_block(slot) for slot in self.slots}


@dataclass
class Mount:
    """A mounted directory."""

    directory: Path
    cluster: Cluster
    started: subprocess.CompletedProcess[str]
    pids: dict[str, int] = field(default_factory=dict)

    def control(self, name: str) -> Path:
        return self.directory / ".scoutfs" / name

    def read(self, name: str, timeout: float = 10.0) -> str:
        """Return the contents of a file below `.scoutfs`."""
        return within(timeout, self.control(name).read_text)

    def request_counts(self) -> Counter[str]:
        """Return the numbers of FUSE requests that the node has answered, by kind."""
        kinds = json.loads(self.read("metrics"))["requests"]["kinds"]
        return Counter({kind: sum(row["counts"]) for kind, row in kinds.items()})

    @property
    def is_leader(self) -> bool:
        return self.read("quorum/is_leader") == "1"

    @property
    def status(self) -> dict[str, str]:
        """Return the lines of `quorum/status`, by their first word."""
        return dict(line.split(" ", 1) for line in self.read("quorum/status").splitlines() if line[0] != " ")

    @property
    def role(self) -> str:
        return re.sub(r"\d+ \((\w+)\)", r"\1", self.status["role"])

    @property
    def term(self) -> int:
        return int(self.status["term"])

    @property
    def rid(self) -> str:
        return self.read("rid").strip()

    @property
    def fences(self) -> list[str]:
        """Return the rids of the fence requests of this mount's server."""
        return within(10.0, lambda: " ".join(sorted(os.listdir(self.control("fence"))))).split()

    @property
    def usable(self) -> bool:
        return not shows_outage(self.read("waiting")) and not self.read("connection").startswith("server none")

    def has_rejoined(self, old_rid: str) -> bool:
        """Return True if the mount is usable with a new rid.  The read blocks while the node restarts."""
        return self.read("rid", timeout=10.0 * SLOWDOWN).strip() != old_rid and self.usable

    def log(self) -> str:
        return self.read("log")

    def note_pids(self) -> dict[str, int]:
        """Record the processes, for use after the mount has stopped to respond."""
        for line in self.cluster.run("cat", str(self.control("pids"))).stdout.splitlines():
            role, pid = line.split()
            self.pids[role] = int(pid)
        return self.pids

    def kill(self, number: int = signal.SIGKILL, *roles: str) -> None:
        """Send a signal to processes of the mount; all of them by default."""
        for role, pid in self.pids.items():
            if not roles or role in roles:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def is_mounted(self) -> bool:
        return any(entry.target == str(self.directory) for entry in self.cluster.mount_table())

    def processes_gone(self) -> bool:
        return not any(is_running(pid) for pid in self.pids.values())

    def umount(self, *options: str, timeout: float = 60.0, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run umount.scoutfs."""
        return self.cluster.run("umount.scoutfs", *options, str(self.directory), timeout=timeout, check=check)

    def umount_started(self, *options: str) -> subprocess.Popen[str] | Forked:
        """Run umount.scoutfs without waiting for it."""
        return self.cluster.fork("umount.scoutfs", *options, str(self.directory))


class Cluster:
    """The mounts of one test; everything is below `directory`.

    prefix: words before every command
    network: path of the network namespace that `prefix` enters, if it does nothing else
    constants: new values of module constants by their full names, for what `run` starts in forks
    mount_command: `mount.scoutfs`, or a variant of it in `MODULES`
    mount_type: type that each mount must get, empty for any
    owner: uid of images and directories
    namespace_of: process in whose mount namespace the mounts are
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {
            **os.environ,
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "SCOUTFS_RUN_DIR": str(directory / "run"),
            "SCOUTFS_STATE_DIR": str(directory / "state"),
        }
        self.prefix: list[str] = []
        self.network = ""
        self.constants: dict[str, object] = {}
        self.mount_type = ""
        self.mount_command = "mount.scoutfs"
        self.owner = os.geteuid()
        self.namespace_of = "self"
        self._loops: list[str] = []
        self._started: list[subprocess.Popen[str] | Forked] = []
        self._network = f"127.{random.randrange(1, 255)}.{random.randrange(256)}"
        self._port = random.randrange(20000, 32000)

    # -- commands ----------------------------------------------------------------------------------------------------

    def run(self, *command: str, timeout: float = 60.0, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command and return its result."""
        if command[0] in MODULES and (self.network or not self.prefix):
            done = warm_server().run(command, self.environment, self.constants, self.network, timeout)
        else:
            done = subprocess.run(
                [*self.prefix, *command],
                env=self.environment,
                capture_output=True,
                text=True,
                timeout=timeout,
                check=False,
                stdin=subprocess.DEVNULL,
            )
        if check:
            assert done.returncode == 0, f"{' '.join(command)} exited with {done.returncode}: {done.stderr}"
        return done

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Start a command in the background; it is ended with the test."""
        process = subprocess.Popen(
            [*self.prefix, *command], env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        self._started.append(process)
        return process

    def fork(self, *command: str, constants: Mapping[str, object] | None = None) -> subprocess.Popen[str] | Forked:
        """Do the same as `start` for a command of `MODULES`, without the time for imports."""
        if self.prefix and not self.network:
            return self.start(*command)
        self._started.append(warm_server().start(command, self.environment, self.network, constants))
        return self._started[-1]

    # -- devices -----------------------------------------------------------------------------------------------------

    def image(self, name: str, size: int) -> Path:
        """Return a new sparse file of `size` bytes."""
        path = self.directory / name
        with path.open("wb") as file:
            file.truncate(size)
        os.chown(path, self.owner, -1)
        return path

    def loop(self, image: Path) -> str:
        """Return a loop device over `image`."""
        command = ["losetup", "--find", "--show", str(image)]
        device = subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout.strip()
        self._loops.append(device)
        return device

    @contextlib.contextmanager
    def read_only(self, device: str) -> Iterator[None]:
        """Make a loop device read-only until the end of the test: its number is reused afterwards."""
        self.run("blockdev", "--setro", device)
        try:
            yield
        finally:
            self.run("blockdev", "--setrw", device)

    def slot_addresses(self, count: int) -> dict[int, str]:
        return {slot: f"{self._network}.{slot + 1},{self._port + slot}" for slot in range(count)}

    def volume(
        self, slots: int | dict[int, str] = 3, *, loop: bool = True, devices: int = 1, has_intent_log: bool = True
    ) -> Volume:
        """Make a volume with quorum slots, given by number or list, on one sparse device of 160 GiB or on two."""
        addresses = self.slot_addresses(slots) if isinstance(slots, int) else slots
        images = [self.image(f"v{nr}.img", 160 << 30) for nr in range(devices)]
        paths = [self.loop(image) if loop else str(image) for image in images]
        config = [word for slot, address in addresses.items() for word in ("-Q", f"{slot},{address}")]
        if not has_intent_log:
            config.append("--no-intent-log")
        self.run("mkfs.scoutfs", *config, *paths)
        return Volume(paths[-1], addresses, paths[0] if devices == 2 else None)

    # -- mounts ------------------------------------------------------------------------------------------------------

    def try_mount(
        self,
        device: str,
        options: str,
        name: str = "m",
        *words: str,
        timeout: float = 60.0,
    ) -> subprocess.CompletedProcess[str]:
        """Run mount.scoutfs and return its result, even if it failed."""
        directory = self.directory / name
        # a dead mount may be attached there
        with contextlib.suppress(FileExistsError):
            os.mkdir(directory)
            os.chown(directory, self.owner, -1)
        return self.run(self.mount_command, *words, "-o", options, device, str(directory), timeout=timeout, check=False)

    def mount(
        self,
        volume: Volume,
        slot: int | None = None,
        *more: str,
        name: str | None = None,
    ) -> Mount:
        """Mount as the member of `slot`, or as a client, with `more` options."""
        name = name or ("client" if slot is None else f"m{slot}")
        done = self.try_mount(volume.device, volume.options(slot, *more), name)
        assert done.returncode == 0, f"mount of {name} exited with {done.returncode}: {done.stderr}"
        mount = Mount(self.directory / name, self, done)
        mount.note_pids()
        if self.mount_type:
            types = [entry.type for entry in self.mount_table() if entry.target == str(mount.directory)]
            assert types == [self.mount_type]
        return mount

    def members(self, volume: Volume, *more: str) -> list[Mount]:
        """Mount all members, one after the other."""
        return [self.mount(volume, slot, *more) for slot in volume.slots]

    def agreed(self, mounts: list[Mount]) -> Mount | None:
        """Return the leader if all other members follow it in the same term."""
        roles = [mount.role for mount in mounts]
        if sorted(roles) != ["follower"] * (len(mounts) - 1) + ["leader"] or len({m.term for m in mounts}) != 1:
            return None
        return mounts[roles.index("leader")]

    def await_usable(self, mounts: list[Mount], timeout: float = DEADLINE) -> None:
        """Wait until all of them have a server."""
        for mount in mounts:
            wait_until(lambda mount=mount: mount.usable, f"a server for {mount.directory.name}", timeout)

    def await_leader(self, mounts: list[Mount], timeout: float = DEADLINE) -> Mount:
        """Wait until all members follow one leader, and return it."""
        wait_until(lambda: self.agreed(mounts), "agreement on a leader", timeout)
        return next(mount for mount in mounts if mount.is_leader)

    def umount_all(self, mounts: list[Mount], timeout: float = 60.0) -> None:
        """Unmount several mounts concurrently; first those without a slot, which need a member."""
        places = {record.mount_point for mount in mounts for record in mount.cluster.records() if record.slot < 0}
        clients = [mount for mount in mounts if str(mount.directory) in places]
        for some in filter(None, (clients, [mount for mount in mounts if mount not in clients])):
            at_once(*(partial(mount.umount, timeout=timeout) for mount in some))

    def assert_all_have_left(self, volume: Volume) -> None:
        """Check that the volume records no running member, and none that would have to be fenced."""
        recorded = json.loads(self.run("scoutfs", "quorum", "--json", volume.metadev or volume.device).stdout)
        assert (recorded["server"], recorded["members"], recorded["to_fence"]) == (None, [], []), recorded

    # -- inspection --------------------------------------------------------------------------------------------------

    def records(self) -> list[NodeRecord]:
        """Return the registrations of the mounts of this test."""
        records = []
        with contextlib.suppress(FileNotFoundError):
            for path in (self.directory / "state" / "mounts").iterdir():
                with contextlib.suppress(OSError, ValueError):
                    records.append(NodeRecord.parse(path.read_bytes()))
        return records

    def live_pids(self) -> list[int]:
        """Return the registered processes that run.  Numbers from another pid namespace name other processes here."""
        own = os.stat("/proc/self/ns/pid").st_ino
        processes = [p for record in self.records() if record.host.pid_namespace == own for p in record.processes]
        return [p.pid for p in processes if Process.of(p.pid) == p and is_running(p.pid)]

    def links(self) -> list[str]:
        """Return the names in the run directory and in its `sysfs`, which stays."""
        run = self.directory / "run"
        with contextlib.suppress(FileNotFoundError):
            return sorted({path.name for path in (*run.iterdir(), *run.glob("sysfs/*"))} - {"sysfs"})
        return []

    def mount_table(self) -> list[MountEntry]:
        """Return the mounts that the commands see."""
        return mount_table(Path(f"/proc/{self.namespace_of}/mountinfo").read_text())

    def mounted(self) -> list[str]:
        """Return the mount points of ScoutFS below the directory of the test."""
        prefix = f"{self.directory}/"
        return [e.target for e in self.mount_table() if e.is_scoutfs and e.target.startswith(prefix)]

    def clean_up(self) -> None:
        """End all processes, and remove all mounts and loop devices, in any state."""
        for process in self._started:
            if process.poll() is None:
                process.kill()
        for pid in self.live_pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for target in reversed(self.mounted()):
            enter = ["nsenter", f"--mount=/proc/{self.namespace_of}/ns/mnt"]
            subprocess.run([*enter, "umount", "-i", "-f", "-l", target], check=False, timeout=30, capture_output=True)
            utab.remove(target)
        wait_until(lambda: not self.live_pids(), "the end of all mount processes")
        # processes that no signal has ended get errors now
        for process in self._started:
            process.communicate(timeout=10)
        while self._loops:
            # only once: afterwards the number may belong to another test
            device = self._loops.pop(0)
            subprocess.run(["losetup", "--detach", device], check=False, timeout=30, capture_output=True)
        assert self.mounted() == []


def is_running(pid: int) -> bool:
    """Return True if the process exists and has not ended."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        # the first thread of a killed process may have ended before others, which keep its files open
        return state not in "ZX" or len(os.listdir(f"/proc/{pid}/task")) > 1
    except FileNotFoundError, ProcessLookupError:
        return False


def waits_for_answer(pid: int) -> bool:
    """Return True if a process is blocked on a FUSE request."""
    return "request_wait_answer" in Path(f"/proc/{pid}/stack").read_text()


def await_heartbeats(mount: Mount, name: str, count: int) -> None:
    """Wait until a mount has sent or received that many more heartbeats; the interval is 0.1 s."""
    counter = f"counters/quorum_{name}_heartbeat"
    before = int(mount.read(counter))
    wait_until(lambda: int(mount.read(counter)) >= before + count, f"{count} heartbeats", DEADLINE + 0.1 * count)


def cluster_in(directory: Path) -> Iterator[Cluster]:
    directory.mkdir(exist_ok=True)
    cluster = Cluster(directory)
    try:
        yield cluster
    finally:
        cluster.clean_up()
