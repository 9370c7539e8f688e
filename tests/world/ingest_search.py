"""The search on a full volume: several hosts keep writing into it while others read, and an archive takes the excess.

Its judge: a wait is bounded by the size of its own request, whatever the others do.
"""

import contextlib
import errno
import math
import os
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from scoutfs.archive.targets.targets import DirectoryTarget, TargetError
from tests.mount.requests import Failed
from tests.world.commands import SERVICE, ArchiveService, init_archive, run_command
from tests.world.machine import Job, Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World

MIB = 1 << 20
VOLUME = 16 * MIB
CHUNK = 128 << 10
OLD_FILES, OLD_SIZE = 24, 100 << 10
LATENCY, RATE = 0.01, 4 * MIB
"""Seconds that each request to the target takes, and bytes per second of each."""
BASE_BOUND = 3.0
"""Seconds that any call may take."""
BOUND_PER_BYTE = 8 / RATE
"""Seconds that each byte adds to a call: its space is copied and checked, and shared with the other programs."""
OUTAGE = 12.0
"""Seconds for which the target is down."""
RECOVERY = 60.0
"""Seconds after a fault in which the bound does not apply yet: a fence, a takeover, and the longest backoff."""
TURNOVERS = 2.0
"""Number of times that the writers fill the volume."""


def contents(name: str, size: int) -> bytes:
    return random.Random(name).randbytes(size)


def read_file(calls: SystemCalls, name: str, size: int) -> bytes:
    with calls.opened(name, os.O_RDONLY | os.O_DIRECT) as file:
        return b"".join(calls.read(file, offset, CHUNK) for offset in range(0, size, CHUNK))


class SlowTarget:
    """Makes every directory target of the world take virtual time, and fail while `is_down`."""

    def __init__(self, world: World) -> None:
        self.is_down = False
        self.uploaded = 0
        put, get = DirectoryTarget.put, DirectoryTarget.get

        def paced(chunks: Iterable[bytes], *, is_upload: bool) -> Iterator[bytes]:
            world.sleep(LATENCY)
            for chunk in chunks:
                world.sleep(len(chunk) / RATE)
                if self.is_down:
                    raise TargetError("the target is down", errno.EHOSTDOWN)
                self.uploaded += is_upload * len(chunk)
                yield chunk

        DirectoryTarget.put = lambda it, name, chunks, *more: put(it, name, paced(chunks, is_upload=True), *more)
        DirectoryTarget.get = lambda it, *arguments: paced(get(it, *arguments), is_upload=False)


class IngestSearch:
    """One run, with the default settings of an archive.  The seed decides the hosts, the files, and the one fault."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.scheduler.random
        self.target = SlowTarget(world)
        self.hosts = world.start(3, self.random.choice((0, 1)), data_blocks=VOLUME // 4096)
        self.written: dict[str, int] = {}
        """Sizes of the files that have been written and closed."""
        self.longest = Counter[str]()
        self._calls: dict[object, tuple[str, float, float]] = {}
        """Description, start and bound of each call in progress."""
        self._excused_until = -math.inf
        self._failed: Machine | None = None
        self._is_running = True
        first = self.hosts[0]
        init_archive(first)
        for nr in range(OLD_FILES):
            first.run(SystemCalls.write_file, f"old{nr}", contents(f"old{nr}", OLD_SIZE))
        run_command(first, "archive", "release", *(first.mount_point / f"old{nr}" for nr in range(OLD_FILES)))
        # A host without a service depends on the others, for its recalls and for its space.
        self.services = [ArchiveService(host) for host in self.hosts[:3]]

    def run(self, fault: Callable[[], None] | None = None) -> Counter[str]:
        """Write and read, with a fault halfway that is random unless given; return the number of faults by kind."""
        faults = self.no_fault, self.fault_target_down, self.fault_kill_service, self.fault_power_off
        fault = fault or self.random.choice(faults)
        sizes = self.random.choice(((CHUNK,), (MIB,), (CHUNK, CHUNK, MIB, 2 * MIB)))
        jobs = [self._start(host, self._write, f"new{host.nr}", sizes) for host in self.hosts]
        jobs += [self._start(host, self._read, range(host.nr, OLD_FILES, len(self.hosts))) for host in self.hosts]
        self._judge_until(lambda: sum(self.written.values()) > 1.2 * VOLUME, jobs)
        self.world.note(fault.__name__)
        fault()
        self._judge_until(lambda: sum(self.written.values()) > TURNOVERS * VOLUME, jobs)
        self._is_running = False
        self._judge_until(lambda: all(job.has_ended for job in jobs), jobs)
        self.world.note(f"longest calls: {dict(self.longest)}; uploaded {self.target.uploaded / MIB:.0f} MiB")
        reader = next(host for host in self.hosts if host is not self._failed)
        for name in self.random.sample(sorted(self.written), 5):
            if not self._failed or not name.startswith(f"new{self._failed.nr}"):
                assert reader.run(read_file, name, self.written[name]) == contents(name, self.written[name]), name
        for line in self.world.take_new_lines():
            assert "internal error" not in line, line
        return Counter([fault.__name__])

    def no_fault(self) -> None:
        pass

    def fault_target_down(self) -> None:
        self.target.is_down = True
        self._excused_until = self.world.now + OUTAGE + 2 * BASE_BOUND
        self.world.scheduler.after(OUTAGE, partial(setattr, self.target, "is_down", False))

    def fault_kill_service(self) -> None:
        self._releaser().kill(SERVICE)
        self._excused_until = self.world.now + 3 * BASE_BOUND

    def fault_power_off(self) -> None:
        self._failed = self.random.choice((self._releaser(), self.world.await_leader()))
        self._failed.power_off()
        self._excused_until = self.world.now + RECOVERY

    def _releaser(self) -> Machine:
        return next(service.host for service in self.services if service.leads)

    def _start(self, host: Machine, program: Callable[..., None], *arguments: object) -> Job[None]:
        def run(calls: SystemCalls) -> None:
            try:
                program(calls, *arguments)
            except Failed as failed:
                raise AssertionError(f"a call on {host} has failed: {failed}") from failed

        return host.start(run)

    def _judge_until(self, is_done: Callable[[], bool], jobs: list[Job[None]]) -> None:
        def check() -> bool:
            now = self.world.now
            for what, since, bound in self._calls.values():
                waited = now - max(since, self._excused_until)
                assert waited <= bound, f"{what} has waited since {since:.3f}, but may take only {bound:.1f} s"
            return is_done()

        self.world.wait_until(check, "the writers", 600.0, interval=0.1)

    @contextlib.contextmanager
    def _judged(self, kind: str, name: str, size: int) -> Iterator[None]:
        key = object()
        begun = self.world.now
        self._calls[key] = f"a {kind} of {size} bytes of {name}", begun, BASE_BOUND + size * BOUND_PER_BYTE
        at_exit = self.world.scheduler.current.process.at_exit
        at_exit[key] = lambda: self._calls.pop(key)
        try:
            yield
        finally:
            at_exit.pop(key)()
        if begun > self._excused_until:
            self.longest[kind] = max(self.longest[kind], round(self.world.now - begun, 2))

    def _write(self, calls: SystemCalls, directory: str, sizes: tuple[int, ...]) -> None:
        calls.mkdir(directory)
        for nr in range(1 << 30):
            if not self._is_running:
                return
            name = f"{directory}/{nr}"
            data = contents(name, self.random.choice(sizes))
            with calls.opened(name, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as file:
                for offset in range(0, len(data), CHUNK):
                    with self._judged("write", name, CHUNK):
                        calls.write(file, offset, data[offset : offset + CHUNK])
            self.written[name] = len(data)

    def _read(self, calls: SystemCalls, numbers: range) -> None:
        """Read offline files, from the time that the volume is full."""
        while sum(self.written.values()) < 0.9 * VOLUME:
            self.world.sleep(0.5)
        for name in (f"old{nr}" for nr in numbers):
            if not self._is_running:
                return
            with self._judged("read", name, OLD_SIZE):
                assert read_file(calls, name, OLD_SIZE) == contents(name, OLD_SIZE), name
            self.world.sleep(self.random.uniform(0.0, 2.0))
