"""Shared parts of the benchmarks: results, workloads, and the pass-through filesystem of the binding."""

import contextlib
import json
import mmap
import os
import shutil
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
lazy from importlib.metadata import version

from tests.signals import interrupt_on_sigterm

# An emulated guest needs only the workloads, and would take long to import these.
lazy from scoutfs.host.paths import sync_directory
lazy from tests.mounted.cluster import Cluster, Mount, Volume, at_once, wait_until

ROWS_VARIABLE = "SCOUTFS_BENCH_ROWS"
"""Environment variable with the file that takes results as lines of JSON."""
WAKE_HERE = Path("/sys/module/fuse/parameters/wake_here")
"""Host-wide parameter that wakes a mount on the processor of its caller; not every kernel has it."""
USER = 65534
"""User and group ID of the ordinary user that runs the workloads."""
FAST_ROOT_MODE = 0o705
"""Mode of a root directory after `chmod g=` (docs/how-to/mounting.md#speed-up-absolute-paths)."""
NODE_MEMORY_MAX = 128
"""Target in MiB for `memory_without_cache`."""
DATA_SIZE = 4 << 30
"""Default size in bytes of an allocated data device."""

_PIECE = 16 << 20
"""Size in bytes of the writes that fill a device."""


class StaleRead(Exception):
    """A read has missed a completed write."""


@dataclass
class Ratio:
    """Speed of the mount, `ours`, relative to another filesystem; both in `unit` per second, higher is better."""

    what: str
    unit: str
    target: float | None
    ours: list[float] = field(default_factory=list)
    others: list[float] = field(default_factory=list)

    def add(self, ours: float, other: float) -> None:
        self.ours.append(ours)
        self.others.append(other)

    @property
    def ok(self) -> bool:
        return self.target is None or self.value >= self.target

    @property
    def value(self) -> float:
        return statistics.median(self.ours) / statistics.median(self.others)

    def __str__(self) -> str:
        ours, others = statistics.median(self.ours), statistics.median(self.others)
        target = "" if self.target is None else f">= {self.target:.2g}  {'ok' if self.ok else 'MISS'}"
        return f"{self.what:56} {ours:9.0f} : {others:9.0f} {self.unit:9} {self.value:5.2f} {target}"


@dataclass(frozen=True)
class Figure:
    """Measured value and its target, if it has one: an upper limit, unless `is_minimum`."""

    what: str
    value: float
    target: float | None
    unit: str
    remark: str = ""
    is_minimum: bool = False

    @property
    def ok(self) -> bool:
        return self.target is None or (self.value >= self.target if self.is_minimum else self.value <= self.target)

    def __str__(self) -> str:
        is_small = self.unit in ("s", "%", "times", "CPU ms", "commits", "requests")
        digits = 0 if self.unit in ("ms", "runs") else 2 if is_small else 1
        text = f"{self.what:58} {self.value:8.{digits}f} {self.unit:4}"
        if self.target is not None:
            text += f" {'>=' if self.is_minimum else '<='} {self.target:>5g}  {'ok' if self.ok else 'MISS':4}"
        return f"{text}  {self.remark}".rstrip()


def report(result: Ratio | Figure, **more: object) -> None:
    """Print a result, and pass it on to `scripts/bench/run` as a row with the additional fields `more`."""
    print(result, flush=True)
    row = {name: getattr(result, name) for name in ("what", "value", "unit", "target", "ok")}
    if isinstance(result, Ratio):
        row |= {"ours": statistics.median(result.ours), "other": statistics.median(result.others)}
    elif result.is_minimum:
        row["is_minimum"] = True
    with acting_as(0), open(os.getenv(ROWS_VARIABLE, os.devnull), "a") as file:
        print(json.dumps(row | more), file=file)


def placement() -> str:
    """Return a line that says where callers and mounts run, which can change a rate by a factor of 2.

    Mounts inherit the CPU affinity of this process.
    """
    allowed = ",".join(map(str, sorted(os.sched_getaffinity(0))))
    setting = f"wake_here={WAKE_HERE.read_text().strip()}" if WAKE_HERE.exists() else "no wake_here"
    return f"Linux {os.uname().release}, {os.cpu_count()} CPUs; callers and mounts on CPU {allowed}; fuse has {setting}"


@contextlib.contextmanager
def acting_as(uid: int) -> Iterator[None]:
    """Run all threads of this process, and the programs that they start, with this user and group ID.

    The saved user ID remains 0, so these contexts can be nested.
    """

    def become(uid: int) -> None:
        os.setresuid(0, 0, 0)
        os.setgroups([])
        os.setresgid(uid, uid, 0)
        os.setresuid(uid, uid, 0)

    previous = os.geteuid()
    become(uid)
    try:
        yield
    finally:
        become(previous)


@contextlib.contextmanager
def temporary_directory(below: str | None = None) -> Iterator[Path]:
    """Yield a new directory that all users may enter, and remove it at the end, also after SIGTERM."""
    interrupt_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="scoutfs-bench-", dir=below) as name:
        os.chmod(name, 0o755)
        yield Path(name)


def give_to_user(path: Path) -> Path:
    """Make `USER` the owner of a file or directory, and return its path."""
    os.chown(path, USER, USER)
    return path


def mount_leader(cluster: Cluster, volume: Volume, *options: str) -> Mount:
    """Mount the only member of a volume, and create the directory that `home_of` returns."""
    leader = cluster.mount(volume, 0, "wait=60", *options)
    home_of(leader).mkdir(exist_ok=True)
    sync_directory(give_to_user(home_of(leader)))
    return leader


def home_of(mount: Mount) -> Path:
    """Return the directory of `USER`.

    It is not the root directory, because the owner of that directory has an advantage that most users lack: for all
    others, Linux asks the node for the root's ACL in every lookup of a path through it (kernel-caches §5).
    """
    return mount.directory / "home"


def mount_follower(cluster: Cluster, volume: Volume, *options: str) -> Mount:
    """Mount a node that has no slot.  It uses the leader's server over TCP, as all followers do."""
    return cluster.mount(volume, None, "wait=60", *options, name="follower")


def rate(count: int, work: Callable[[int], object]) -> float:
    """Return calls of `work` per second, with the arguments 0, 1 and so on."""
    begun = time.perf_counter()
    for number in range(count):
        work(number)
    return count / (time.perf_counter() - begun)


def repeat(work: Callable[[int], object], seconds: float) -> float:
    """Return calls of `work` per second, with the arguments 0, 1 and so on, until this time has passed."""
    begun, count = time.perf_counter(), 0
    while (took := time.perf_counter() - begun) < seconds:
        work(count)
        count += 1
    return count / took


def rates(seconds: float, works: list[Callable[[int], object]]) -> list[float]:
    """Run all kinds of work concurrently, each with 0, 1 and so on; return their calls per second."""
    counts = [0] * len(works)
    until = time.monotonic() + seconds

    def keep_working(index: int) -> None:
        while time.monotonic() < until:
            works[index](counts[index])
            counts[index] += 1

    at_once(*(partial(keep_working, index) for index in range(len(works))))
    return [count / seconds for count in counts]


def creator(top: Path, kind: str) -> Callable[[int], object]:
    """Return a function that creates the file with a given number."""
    return lambda number: (top / f"{kind}-{number}").touch()


def turn(paths: list[Path], number: int) -> None:
    """Write to a file through one mount, and read it through another."""
    write_number(paths[number % 2], number)
    expect_number(paths[(number + 1) % 2], number)


def write_number(path: Path, number: int) -> None:
    """Open or create a file, and overwrite its start with a number."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb", buffering=0) as file:
        file.write(b"%08d" % number)


def expect_number(path: Path, number: int) -> None:
    """Open and read a file.  Raise StaleRead unless it has what `write_number` wrote."""
    if (found := path.read_bytes()) != b"%08d" % number:
        raise StaleRead(f"{path} has {found!r}, although {number} was written to it")


def operation_rates(top: Path, files: int) -> dict[str, float]:
    """Return operations per second in an empty directory with this number of files, by name."""
    work = top / "work"
    work.mkdir()

    def create(number: int) -> None:
        os.close(os.open(f"{work}/f{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))

    speeds = {
        "create": rate(files, create),
        "mkdir": rate(files, lambda nr: os.mkdir(f"{work}/d{nr}")),
        "rename": rate(files, lambda nr: os.rename(f"{work}/f{nr}", f"{work}/g{nr}")),
    }
    # dentries and inodes, but not the page cache
    with acting_as(0):
        Path("/proc/sys/vm/drop_caches").write_text("2")
    speeds["stat, uncached"] = rate(files, lambda nr: os.stat(f"{work}/g{nr}"))
    # last, because the mount deletes the inodes afterwards, in the background
    speeds["unlink"] = rate(files, lambda nr: os.unlink(f"{work}/g{nr}"))
    for number in range(files):
        os.rmdir(f"{work}/d{number}")
    work.rmdir()
    return speeds


def allocate(path: str | Path, size: int) -> None:
    """Write the first `size` bytes of an image or device, so that it has blocks for all of them, like a disk.

    Writes to the holes of a sparse image would include the time to allocate them, and on a virtual machine often the
    first use of blocks of its disk.  The files of a local directory reuse blocks instead.
    """
    with mmap.mmap(-1, _PIECE) as piece, open(os.open(path, os.O_WRONLY | os.O_DIRECT), "wb", buffering=0) as file:
        piece.write(os.urandom(_PIECE))
        for _ in range(size // _PIECE):
            file.write(piece)
        os.fsync(file.fileno())


def new_volume(cluster: Cluster, meta: str | Path, data: str | Path, *options: str) -> Volume:
    """Make a volume with one slot on two images or devices; `options` go to mkfs.scoutfs."""
    addresses = cluster.slot_addresses(1)
    cluster.run("mkfs.scoutfs", "--allow-small-size", *options, "-Q", f"0,{addresses[0]}", str(meta), str(data))
    return Volume(str(data), addresses, str(meta))


def allocated_volume(cluster: Cluster, size: int = DATA_SIZE) -> Volume:
    """Return a volume on two images; the one for data has `size` allocated bytes."""
    meta, data = cluster.image("meta.img", 160 << 30), cluster.image("data.img", size)
    allocate(data, size)
    return new_volume(cluster, meta, data)


def make_tree(directory: Path, files: int) -> Path:
    """Return an archive of small files, 100 in each directory."""
    source = directory / "source"
    for number in range(files):
        path = source / f"d{number // 100}" / f"file-{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"%d\n" % number * (number % 500))
    archive = directory / "tree.tar"
    with tarfile.open(archive, "w") as tar:
        tar.add(source, "tree")
    shutil.rmtree(source)
    return archive


@contextlib.contextmanager
def appender(path: Path) -> Iterator[Callable[[int], None]]:
    """Create a file, and yield a function that appends the block of 4 KiB with a given number and calls fsync."""
    fd = os.open(path, os.O_CREAT | os.O_RDWR)
    block = os.urandom(4096)

    def append(number: int) -> None:
        os.pwrite(fd, block, number * len(block))
        os.fsync(fd)

    try:
        yield append
    finally:
        os.close(fd)


def synced_appends(path: Path, count: int) -> float:
    """Return the appends of 4 KiB per second to a new file, each with an fsync."""
    with appender(path) as append:
        return rate(count, append)


def cpu_seconds(mount: Mount) -> float:
    """Return the processor time of all processes of a mount in seconds."""
    ticks = 0
    for pid in mount.pids.values():
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def memory(mount: Mount, *, peak: bool = False) -> float:
    """Return the memory of all processes of a mount (PSS) in MiB: the present sum, or the sum of their peaks."""
    return sum(process_memory(pid, peak=peak) for pid in mount.pids.values()) / 1024


def memory_without_cache(mount: Mount) -> float:
    """Return the peak memory of a node in MiB, less its metadata cache, whose size depends on the host."""
    cached = json.loads(mount.read("metrics"))["caches"]["metadata_blocks_bytes"]
    return memory(mount, peak=True) - cached / (1 << 20)


def process_memory(pid: int, *, peak: bool) -> int:
    """Return the PSS of a process in KiB."""
    sizes = {}
    for name in ("status", "smaps_rollup"):
        for line in Path(f"/proc/{pid}/{name}").read_text().splitlines():
            words = line.split()
            if words[-1] == "kB":
                sizes[words[0]] = int(words[1])
    return sizes["Pss:"] + (sizes["VmHWM:"] - sizes["VmRSS:"] if peak else 0)


def fetch_passthrough(directory: Path) -> Path:
    """Return the pass-through example from the sources of the installed release of pyfuse3.

    The download goes to `directory`.  The example is kept in `build`, because pip installs build tools to fetch it.
    """
    name = f"pyfuse3-{version('pyfuse3')}"
    path = Path(__file__).parents[2] / "build" / f"{name}-passthroughfs.py"
    if path.exists():
        return path
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "pyfuse3"]
    subprocess.run([*command, "--dest", str(directory), name.replace("-", "==")], check=True, timeout=300)
    with tarfile.open(directory / f"{name}.tar.gz") as sources:
        example = sources.extractfile(f"{name}/examples/passthroughfs.py")
        assert example is not None
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(example.read())
    return path


@contextlib.contextmanager
def passed_through(script: Path, plain: Path, directory: Path) -> Iterator[Path]:
    """Mount the pass-through example `script` over the directory `plain`."""
    runner = Path(__file__).with_name("passthrough.py")
    with running_filesystem([runner, script, plain], directory):
        yield directory


@contextlib.contextmanager
def running_filesystem(command: Sequence[str | Path], directory: Path) -> Iterator[None]:
    """Mount a filesystem in Python, a script with its arguments, on `directory`; unmount it at the end."""
    directory.mkdir(exist_ok=True)
    process = subprocess.Popen(
        [sys.executable, *command, directory], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        wait_until(lambda: os.path.ismount(directory), f"the mount on {directory}")
        yield
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=False, timeout=30)
        process.terminate()
        process.wait(30)
