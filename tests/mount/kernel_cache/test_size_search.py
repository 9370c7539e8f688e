"""A search through the orders in which programs, the kernel and another mount use one file (`linux_model`).

Each seed draws some programs and the times for which their threads are preempted.  A result is right if the file had it
at some time of the call; a change counts from its call to its return.
"""

import errno
import math
import os
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
import trio
import trio.testing

from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import write
from scoutfs.mount.kernel_cache import file_size
from tests.budget import SEED, budget, soak
from tests.mount.kernel_cache.linux_model import PAGE, Linux, Thread, running
from tests.mount.requests import Failed, caller

OPENER = caller(pid=10**6)
"""Thread that has opened the file and ended.  A hidden one would get every grace period in full."""
CALLS = 6
READERS = ["follow", "read", "stat_and_map", "seek", "look_up"]
WRITERS = ["append", "write", "store", "extend", "allocate", "chmod", "truncate"]
REMOTE = ["append_elsewhere", "resize_elsewhere"]


class Run:
    """Programs on one file, and the contents that it has had."""

    def __init__(self, linux: Linux) -> None:
        self.linux, self.random, self.world = linux, linux.random, linux.mounted.world
        self.versions: list[tuple[float, bytes]] = []
        self.changes: list[list[float]] = []
        self.checks: list[Callable[[], None]] = []
        self.shrinks_here = self.may_interrupt = False
        self.punched = range(0)
        self.cleared = frozenset[int]()
        """Bytes that another mount has written during their punch: the cache may show zeros for a moment."""
        self.handles: dict[int, int] = {}
        self.remote_lock = trio.Lock()

    async def begin(self, programs: list[str]) -> None:
        linux, client, operations = self.linux, self.linux.mounted.client, self.linux.mounted.operations
        linux.ino, handle = await linux.mounted.new(flags=os.O_WRONLY)
        linux.size = self.length() + self.random.choice([0, PAGE])
        await operations.write(handle, 0, b"x" * linux.size)
        await operations.release(handle)
        needed = {os.O_RDONLY: True, os.O_WRONLY | os.O_APPEND: "append" in programs}
        needed[os.O_RDWR] = not {"write", "store", "allocate", "punch"}.isdisjoint(programs)
        needed[os.O_WRONLY | os.O_DIRECT] = "submit" in programs
        for flags in filter(needed.get, needed):
            self.handles[flags] = (await operations.open(linux.ino, flags, OPENER)).fh
        attempt = client._attempt

        def recorded(*arguments: Any) -> Any:
            result = attempt(*arguments)
            size = linux.mounted.cache.known(linux.ino).size_state()
            assert size.may_be(size.low()), "the bounds on the kernel's size have crossed"
            before = self.versions[-1][1]
            pairs = enumerate(zip(before, self.record()))
            assert all(new or not old or at in self.punched or at in self.cleared for at, (old, new) in pairs), (
                "zeros have replaced data"
            )
            return result

        client._attempt = recorded
        self.record()

    def record(self) -> bytes:
        self.versions.append((trio.current_time(), bytes(self.world.contents(self.linux.ino))))
        return self.versions[-1][1]

    def length(self) -> int:
        return self.random.choice([self.random.randint(1, 300), self.random.randint(1, PAGE)])

    def data(self, most: int = PAGE) -> bytes:
        return bytes([self.random.randint(1, 255)]) * min(self.length(), most)

    @contextmanager
    def change(self) -> Iterator[None]:
        self.changes.append(times := [trio.current_time(), math.inf])
        try:
            yield
        finally:
            times[1] = trio.current_time()

    def expect(self, begun: float, check: Callable[[list[bytes]], object], text: str) -> None:
        """Check at the end that the contents from the time of a call explain its result."""
        ended = trio.current_time()

        def run() -> None:
            first = min([begun] + [start for start, end in self.changes if start <= begun <= end])
            last = max([ended] + [end for start, end in self.changes if start <= ended <= end])
            earlier = [data for time, data in self.versions if time < first][-1:]
            assert check(earlier + [data for time, data in self.versions if first <= time <= last]), (
                f"{text} at {ended}"
            )

        self.checks.append(run)

    def expect_bytes(self, begun: float, offset: int, length: int, data: bytes) -> None:
        cleared = self.cleared

        def has_bytes(versions: list[bytes]) -> bool:
            parts = [version[offset:] for version in versions]
            # as on ext4, a truncate on this mount clears the page that a reader is copying
            may_be_cleared = min(map(len, parts)) if self.shrinks_here else len(data)
            return all(
                any(part[at : at + 1] == data[at : at + 1] for part in parts)
                or (not data[at] and (at >= may_be_cleared or offset + at in cleared))
                for at in range(0 if all(not part.startswith(data) for part in parts) else len(data), len(data))
            )

        self.expect(begun, has_bytes, "wrong bytes")
        if len(data) < length:
            self.expect(begun, lambda versions: min(map(len, versions)) <= offset + len(data), "an early EOF")

    def expect_size(self, begun: float, size: int) -> None:
        self.expect(begun, lambda versions: min(map(len, versions)) <= size <= max(map(len, versions)), "a wrong size")

    async def program(self, call: Callable[[Thread], Awaitable[None]]) -> None:
        thread, pause = Thread(self.linux), self.random.choice([0.0005, 0.005, 0.02])
        if call.__name__ not in REMOTE:
            await thread.request("open", self.linux.ino, os.O_RDONLY)
        for _ in range(CALLS):
            thread.nanoseconds += 30_000_000
            await thread.sleep(self.random.choice([b"S", b"S", b"R"]), trio.sleep(self.random.random() * pause))
            begun = trio.current_time()
            try:
                await call(thread)
            except Failed as error:
                if error.errno != errno.EINTR or not self.may_interrupt:
                    raise
            assert self.may_interrupt or trio.current_time() - begun < file_size.PATIENCE, "a stall"
        thread.state = b"S"

    # -- programs ------------------------------------------------------------------------------------------------------

    async def follow(self, thread: Thread) -> None:
        await self.read(thread, max(self.linux.size - self.length(), 0), 2 * PAGE)

    async def read(self, thread: Thread, offset: int = 0, length: int = 0) -> None:
        """By default within the kernel's size, which needs no attributes."""
        begun, length = trio.current_time(), length or self.linux.size
        self.expect_bytes(
            begun, offset, length, await self.linux.read(thread, self.handles[os.O_RDONLY], offset, length)
        )

    async def stat_and_map(self, thread: Thread, flags: int = os.O_RDONLY) -> None:
        begun, size = trio.current_time(), await self.linux.fstat(thread)
        self.expect_size(begun, size)
        if size:
            byte = await self.linux.fault(thread, self.handles[flags], size - 1, flags == os.O_RDWR)
            if byte == b"\0" and size - 1 in self.cleared:
                return
            self.expect(
                begun,
                lambda versions: any(len(one) < size or one[size - 1 : size] == byte for one in versions),
                "a wrong mapped byte" if byte else "SIGBUS",
            )

    async def store(self, thread: Thread) -> None:
        await self.stat_and_map(thread, os.O_RDWR)
        if self.random.random() < 0.5:
            await self.linux.unmap(thread)

    async def seek(self, thread: Thread) -> None:
        self.expect_size(trio.current_time(), await self.linux.seek_end(thread))

    async def look_up(self, thread: Thread) -> None:
        await self.linux.lookup(thread)

    async def append(self, thread: Thread) -> None:
        with self.change():
            await self.linux.write_directly(thread, self.handles[os.O_WRONLY | os.O_APPEND], self.data())

    async def write(self, thread: Thread) -> None:
        offset = max(self.linux.size + self.random.choice([0, 0, -self.length(), self.length()]), 0)
        with self.change():
            data = self.data(PAGE - offset % PAGE)
            assert await self.linux.write(thread, self.handles[os.O_RDWR], offset, data) == data, "a write was cleared"

    async def submit(self, thread: Thread) -> None:
        """Overwrite the last bytes of the file with an asynchronous direct write."""
        data = self.data(self.linux.size)
        handle = self.handles[os.O_WRONLY | os.O_DIRECT]
        with self.change():
            await self.linux.write_asynchronously(thread, handle, data, self.linux.size - len(data))

    async def extend(self, thread: Thread) -> None:
        await self._resize(thread, len(self.versions[-1][1]) + self.length())

    async def truncate(self, thread: Thread) -> None:
        await self._resize(thread, self.random.choice([0, self.length()]))

    async def _resize(self, thread: Thread, size: int) -> None:
        self.shrinks_here = True
        with self.change():
            try:
                await self.linux.setattr(thread, size=size)
            except Failed as error:
                has_blocked_write_back = not self.linux.write_back.value  # a waiter has taken over
                if error.errno != errno.EINTR or not has_blocked_write_back:
                    raise

    async def allocate(self, thread: Thread) -> None:
        with self.change():
            await self.linux.fallocate(thread, self.linux.size + self.length())

    async def punch(self, thread: Thread) -> None:
        start = max(self.linux.size - self.length() - self.random.choice([0, PAGE]), 0)
        self.punched = range(start, start + self.length() + self.random.choice([0, PAGE]))
        with self.change():
            await self.linux.punch_hole(thread, start, self.punched.stop)
        self.punched = range(0)

    async def chmod(self, thread: Thread) -> None:
        await self.linux.setattr(thread, mode=0o600)

    async def append_elsewhere(self, thread: Thread, size: int | None = None) -> None:
        client, ino = self.linux.mounted.client, self.linux.ino
        with self.change():
            async with self.remote_lock:
                await client.lose(ino)
                self.may_interrupt |= size is not None
                if size is not None:
                    self.world.run(set_size, ino, size, ROOT)
                    self.world.steps(finish_truncate, ino)
                if size is None or self.random.random() < 0.5:
                    done = self.world.run(write, ino, len(self.record()), self.data(), ROOT)
                    self.cleared |= {at for at in self.punched if done.offset <= at < done.offset + done.length}
                size, times = len(self.record()), len(self.versions)
                await thread.preempt()
                client.grant(ino)
        if self.random.random() < 0.5:
            await thread.preempt()
            await self.linux.mounted.cache.files_grown({ino: size})
            least = min(len(data) for _, data in self.versions[times - 1 :])
            assert self.linux.size >= least, "the size has not grown"

    async def resize_elsewhere(self, thread: Thread) -> None:
        await self.append_elsewhere(thread, self.random.choice([0, self.length(), PAGE + self.length()]))


async def search(seed: int) -> None:
    """Run the programs of one seed; raise AssertionError for a wrong result, and TooSlowError for a deadlock."""
    choices = random.Random(seed)
    programs = choices.choices(READERS, [3, 3, 2, 1, 1], k=2) + choices.sample(WRITERS, choices.randint(0, 2))
    programs += choices.sample(REMOTE, choices.randint(0, 2)) + ["punch"] * (seed % 4 == 3)
    programs += ["submit"] * (seed % 4 == 2)
    async with running(choices) as linux:
        linux.folio_pages = 4 if seed % 8 == 7 else 1
        # a reader of the model can be preempted for longer than the mount would wait
        with mock.patch.object(file_size, "GRACE", 9), trio.fail_after(300):
            await (run := Run(linux)).begin(programs)
            async with trio.open_nursery() as nursery:
                for name in programs:
                    nursery.start_soon(run.program, getattr(run, name))
            if run.cleared:
                await trio.sleep(1)
                run.cleared = frozenset()
            await run.follow(thread := Thread(linux))
            await run.read(thread)
            await linux.invalidate(thread)
    for check in run.checks:
        check()


def run_seed(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # the seed decides the order of trio's tasks too
    monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr("trio._core._run._r", random.Random(seed))
    try:
        trio.run(search, seed, clock=trio.testing.MockClock(autojump_threshold=0))
    except BaseException as error:
        error.add_note(f"seed {seed}")
        raise


@pytest.mark.parametrize("seed", [7_000_236, 7_001_965])
def test_a_late_probe_does_not_end_a_read_of_a_file_that_has_grown_again(seed: int, monkeypatch: pytest.MonkeyPatch):
    run_seed(seed, monkeypatch)


def test_a_cached_write_after_an_append_exposes_no_padding(monkeypatch: pytest.MonkeyPatch):
    run_seed(465, monkeypatch)


@soak
@pytest.mark.parametrize("first", range(0, budget(400, 100_000), 100))
@pytest.mark.slow
def test_every_interleaving_gives_correct_results(first: int, monkeypatch: pytest.MonkeyPatch):
    for seed in range(SEED * 10**6 + first, SEED * 10**6 + first + 100):
        run_seed(seed, monkeypatch)
