"""Shared devices with a volatile write cache and persistent reservations, and the path of each host to them.

The storage also checks two guarantees where they take effect: no write of a fenced node lands, and no two servers
write superblocks.
"""

import errno
from collections.abc import Callable, Sequence
from functools import partial
from posixpath import basename
from types import SimpleNamespace
from typing import Any

import outcome

from scoutfs.format.block import BlockHeader
from scoutfs.storage.volume import SUPER_OFFSET
from tests import reservation_model
from tests.client.power_cuts import SECTOR, Flush, Write
from tests.memory import PAGE, Image, MemoryIO
from tests.world.descriptors import error
from tests.world.scheduler import Scheduler, WaitQueue

META, DATA = "/dev/meta", "/dev/data"
LATENCY = 300e-6
"""Usual maximum of the seconds that a command takes in each direction."""
HANGS = 0
"""Value in `Adapter.sick` for commands that neither fail nor reach the storage."""


class Storage:
    """Storage array."""

    def __init__(self, scheduler: Scheduler, images: dict[str, Image]) -> None:
        self.scheduler = scheduler
        self.images = images
        """Contents as reads return them, by path.  Further paths are snapshots."""
        self.target = reservation_model.Target()
        self.latency = LATENCY
        self._unflushed: dict[str, dict[int, bytes]] = {}
        """By path and page number, the durable contents of the pages that are only in the cache."""
        self._log: list[Write | Flush] | None = None

    def copy_volume(self) -> dict[str, Image]:
        """Return copies of both devices as they are now, under the names "meta" and "data"."""
        return {basename(path): self.images[path].copy() for path in (META, DATA)}

    def load_volume(self, images: dict[str, Image]) -> None:
        """Install copies of the devices "meta" and "data".  The quorum slots must have the addresses of hosts."""
        for path in (META, DATA):
            self.images[path] = images[basename(path)].copy()

    def start_log(self) -> list[Write | Flush]:
        """Return a list that receives each later write and flush as it takes effect, with names as in `copy_volume`."""
        self._log = []
        return self._log

    def snapshot(self, path: str) -> str:
        """Copy a device as it is now; return the path of the copy."""
        copy = f"{path}-snapshot-{len(self.images)}"
        self.images[copy] = self.images[path].copy()
        return copy

    def lose_cache(self) -> None:
        """Lose power: each sector that was not flushed either survives or not."""
        for path, pages in self._unflushed.items():
            for page, durable in pages.items():
                # A quarter of the pages is lost, a quarter survives, and the others are torn at random.
                lost = min(max(int(self.scheduler.random.random() * 512) - 128, 0), 255)
                for number, at in enumerate(range(0, PAGE, SECTOR)):
                    if lost >> number & 1:
                        self.images[path].write(page * PAGE + at, durable[at : at + SECTOR])
        self._unflushed.clear()

    def write(self, path: str, offset: int, data: bytes, is_durable: bool) -> None:
        """Store data in the cache, or on the medium."""
        image = self.images[path]
        if (path, offset) == (META, SUPER_OFFSET):
            old, new = (BlockHeader.parse(block).seq for block in (image.read(offset, PAGE), data))
            assert new >= old, f"split brain: superblock {new} overwrites superblock {old}"
        unflushed = self._unflushed.setdefault(path, {})
        for page in range(offset // PAGE, (offset + len(data)) // PAGE):
            if is_durable:
                unflushed.pop(page, None)
            elif page not in unflushed:
                unflushed[page] = image.read(page * PAGE, PAGE)
        image.write(offset, data)
        if self._log is not None:
            self._log.append(Write(basename(path), offset, data, is_durable))

    def discard(self, path: str, offset: int, length: int) -> None:
        """Overwrite the pages of a range with garbage, unless they contain only zeros."""
        wanted = range(offset // PAGE, (offset + length) // PAGE)
        for page in sorted(page for page in self.images[path].pages if page in wanted):
            self.write(path, page * PAGE, b"discard!" * (PAGE // 8), is_durable=False)

    def flush(self, path: str) -> None:
        """Write the cache of a device to the medium."""
        self._unflushed.pop(path, None)
        if self._log is not None:
            self._log.append(Flush(basename(path)))


class Adapter(MemoryIO):
    """Storage adapter of one host, as the `SystemIO` of its processes.  Each command blocks its thread.

    The exceptions are `start_read` and `start_write`, on which `tests.world.aio` is built.
    """

    def __init__(self, storage: Storage, name: str) -> None:
        super().__init__(storage.images)
        self.storage = storage
        self.target = storage.target
        self.paths = [name]
        """Name of the initiator, for `reservation_model`."""
        self.has_aio = True
        """False for a host on which io_setup(2) fails.  It applies to nodes that have done no I/O yet."""
        self.aio_refusal_rate = 0.0
        """Fraction of the AIO requests that Linux rejects with EAGAIN."""
        self.is_hung = False
        """True while commands neither fail nor reach the storage."""
        self.is_failing = False
        """True while commands fail with EIO."""
        self.sick: dict[tuple[str, str], int] = {}
        """By path and kind of command, the errno with which such commands fail, or `HANGS`.

        The kinds are "read", "write", which includes flushes and discards, and "reservation".
        """
        self._slow_until = 0.0
        """Time at which the last command that `delay_next` has delayed arrives."""
        self.write_error = 0
        """Errno with which writes, flushes and discards fail; 0 while they work."""
        self.failing: set[tuple[str, str]] = set()
        """Pairs of a path and "read", "write" or "flush" that fail with EIO.

        A failed flush destroys this host's writes since its previous flush.  Durable writes fail with the flushes.
        """
        self.bad_sectors: set[tuple[str, int]] = set()
        """Pairs of a path and a byte offset.  A read that includes one fails with EIO."""
        self.failures = 0
        """Number of commands that `failing` has failed."""
        self._unflushed: dict[str, list[tuple[int, int]]] = {}
        """By path, the offset and length of each write since this host's last flush."""
        self._sizes: dict[str, int] = {}
        """By path, the sizes that this host sees after `freeze_sizes`."""
        self._delays: dict[tuple[str, str, str], float] = {}
        """Arguments of `delay_next`."""
        self._scheduler = storage.scheduler
        self._resets = 0
        self._last_keys: dict[str, int] = {}
        """By device, the last reservation key that this host has had."""

    def delay_next(self, kind: str, path: str, seconds: float, process_name: str) -> None:
        """Let the next "read" or "write" of a device by a process spend some time on its way."""
        self._delays[kind, path, process_name] = seconds

    @property
    def has_delays(self) -> bool:
        """True until the commands for all calls of `delay_next` have been sent."""
        return bool(self._delays)

    @property
    def has_fault(self) -> bool:
        """True while some commands hang, fail or are slow."""
        is_slow = self._scheduler.now < self._slow_until
        return is_slow or self.is_hung or self.is_failing or bool(self.sick or self.write_error or self.failing)

    def is_registered(self) -> bool:
        """Return True if a device has a reservation key of this host.  Unlike a node's log, this never lags."""
        return any(path in disk.keys for disk in self.target.disks.values() for path in self.paths)

    def clear_delays(self) -> None:
        self._delays.clear()

    def _delay(self, kind: str, path: str) -> float:
        return self._delays.pop((kind, path, self._scheduler.current.process.name), 0.0)

    def freeze_sizes(self) -> None:
        """Keep reporting the present sizes of the devices until `rescan`, even if the devices grow."""
        self._sizes = {path: image.size for path, image in self.images.items()}

    def rescan(self) -> None:
        self._sizes.clear()

    def size(self, fd: int) -> int:
        return self._sizes.get(self._opened[fd], super().size(fd))

    def reset(self) -> None:
        """Discard the commands that are on their way, as a new login after a reboot does."""
        self._resets += 1

    def logical_unit(self, fd: int, path: str) -> Any:
        device = self._opened[fd]
        # `reservation_model` executes each command after `before` has spent its time.
        before = partial(self._command, lambda: None, route=(device, "reservation"))
        host = SimpleNamespace(target=self.target, paths=self.paths, before=before)
        return reservation_model.ModelUnit(host, device, path)

    def stat(self, fd: int) -> Any:
        status = super().stat(fd)
        number = list(self.images).index(self._opened[fd]) + 1
        return type(status)((status.st_mode, number, *status[2:]))

    def suits_aio(self, status: Any) -> bool:
        return True

    def start_read(self, fd: int, buffer: memoryview, offset: int, ended: Callable[[int], None]) -> None:
        """Send a read without blocking; `ended` later gets its errno, or 0."""
        path = self._opened[fd]

        def execute() -> None:
            buffer[:] = self.images[path].read(offset, len(buffer))

        if (path, "read") in self.failing:
            self._send_failing(ended)
        else:
            self._send(execute, self._delay("read", path), lambda result: ended(_errno(result)), (path, "read"))

    def start_write(self, fd: int, buffer: Any, offset: int, durable: bool, ended: Callable[[int], None]) -> None:
        """Send a write like `start_read`.  The buffer is read only when the command arrives, as with DMA."""
        path = self._opened[fd]

        def execute() -> None:
            self.storage.write(path, offset, bytes(buffer), durable)

        def completed(result: outcome.Outcome) -> None:
            if not durable and not _errno(result):
                self._unflushed.setdefault(path, []).append((offset, len(buffer)))
            ended(_errno(result))

        if (path, "write") in self.failing:
            self._send_failing(ended)
        elif durable and (path, "flush") in self.failing:
            # A device without FUA gets an ordinary write, and then a flush.
            self._destroy(path, [*self._unflushed.pop(path, []), (offset, len(buffer))])
            self._send_failing(ended)
        else:
            self._send(self._if_admitted(path, execute), self._delay("write", path), completed, (path, "write"))

    def pread(self, fd: int, buffer: memoryview, offset: int) -> int:
        path = self._opened[fd]
        image = self.images[path]
        size = len(buffer)
        self._fail_if_wanted(path, "read")
        if any(name == path and offset <= at < offset + size for name, at in self.bad_sectors):
            raise OSError(errno.EIO, "medium error")
        data = self._command(lambda: image.read(offset, size), self._delay("read", path), (path, "read"))
        buffer[: len(data)] = data
        return len(data)

    def pwritev(self, fd: int, parts: Sequence[Any], offset: int, *, durable: bool = False) -> int:
        return self.pwrite(fd, b"".join(parts), offset, durable=durable)

    def pwrite(self, fd: int, buffer: Any, offset: int, *, durable: bool = False) -> int:
        path = self._opened[fd]
        data = bytes(buffer)
        self._fail_if_wanted(path, "write")
        if durable:
            self._fail_if_wanted(path, "flush")
        self._change(path, lambda: self.storage.write(path, offset, data, durable), self._delay("write", path))
        if not durable:
            self._unflushed.setdefault(path, []).append((offset, len(data)))
        return len(data)

    def discard(self, fd: int, offset: int, length: int) -> None:
        path = self._opened[fd]
        self._change(path, lambda: self.storage.discard(path, offset, length))

    def flush(self, fd: int) -> None:
        path = self._opened[fd]
        written = self._unflushed.pop(path, [])
        if (path, "flush") in self.failing:
            self._destroy(path, written)
        self._fail_if_wanted(path, "flush")
        self._change(path, lambda: self.storage.flush(path))

    def _destroy(self, path: str, writes: list[tuple[int, int]]) -> None:
        for offset, length in writes:
            self.storage.write(path, offset, b"\xee" * length, is_durable=True)

    def _send_failing(self, ended: Callable[[int], None]) -> None:
        self.failures += 1
        self._send(lambda: None, 0.0, lambda result: ended(errno.EIO))

    def _fail_if_wanted(self, path: str, kind: str) -> None:
        """Spend the time of a command and raise EIO, if `failing` includes the command."""
        if (path, kind) in self.failing:
            self.failures += 1
            self._command(lambda: None)
            raise error(errno.EIO)

    def _change(self, path: str, execute: Callable[[], object], delay: float = 0.0) -> None:
        """Run a command that a reservation can refuse."""
        self._command(self._if_admitted(path, execute), delay, (path, "write"))

    def _if_admitted(self, path: str, execute: Callable[[], object]) -> Callable[[], None]:
        """Return a command that calls `execute` unless the device refuses this host's writes."""
        [initiator] = self.paths
        disk = self.target.disks[path]
        key = self._last_keys[path] = disk.keys.get(initiator) or self._last_keys.get(path, 0)

        def execute_if_admitted() -> None:
            if self.write_error:
                raise error(self.write_error)
            if not disk.admits(initiator):
                raise error(errno.EBADE)
            admitted_by = disk.keys.get(initiator, key)
            assert admitted_by == key, f"a write of node {key:016x} has landed under the key of {admitted_by:016x}"
            execute()

        return execute_if_admitted

    def _command[Result](
        self, execute: Callable[[], Result], delay: float = 0.0, route: tuple[str, str] | None = None
    ) -> Result:
        """Send a command, and return its result."""
        results: list[Any] = []
        completed = WaitQueue(self._scheduler)

        def ended(result: outcome.Outcome) -> None:
            results.append(result)
            completed.wake_all()

        self._send(execute, delay, ended, route)
        completed.wait_for(lambda: results, state=b"D")
        return results[0].unwrap()

    def _send(
        self,
        execute: Callable[[], object],
        delay: float,
        ended: Callable[[outcome.Outcome], None],
        route: tuple[str, str] | None = None,
    ) -> None:
        """Send a command; `ended` later gets its result.  It takes effect even if its process dies meanwhile.

        route: its key in `sick`
        """
        scheduler = self._scheduler
        process = scheduler.current.process
        resets = self._resets

        def arrive() -> None:
            if (self.is_hung or self.sick.get(route) == HANGS) and self._resets == resets:
                scheduler.after(scheduler.random.uniform(0.05, 0.5), arrive)
                return
            if self.is_failing or self._resets != resets:
                result = outcome.Error(error(errno.EIO))
            elif route in self.sick:
                result = outcome.Error(error(self.sick[route]))
            else:
                try:
                    result = outcome.Value(execute())
                except OSError as refusal:
                    result = outcome.Error(refusal)
            scheduler.after(self._transit_time(), lambda: complete(result))

        def complete(result: Any) -> None:
            ended(result)
            process.io_in_flight -= 1
            process.finish_exit()

        if delay:
            self._slow_until = max(self._slow_until, scheduler.now + delay)
        process.io_in_flight += 1
        scheduler.after(delay + self._transit_time(), arrive)

    def _transit_time(self) -> float:
        return self._scheduler.random.random() * self.storage.latency


def _errno(result: outcome.Outcome) -> int:
    return result.error.errno if isinstance(result, outcome.Error) else 0
