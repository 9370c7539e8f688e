"""Devices under a lease: no system call begins without it, and no read ends after it."""

import errno
import mmap
import os
from collections.abc import Callable

import pytest
import trio

from scoutfs.host.workers import offload, run_in_thread
from scoutfs.storage import Device, DeviceError
from scoutfs.storage.lease import Lease
from tests.memory import Image, MemoryIO

BLOCK = 4096
ALIGNED = memoryview(mmap.mmap(-1, BLOCK)).toreadonly()

OPERATIONS: dict[str, Callable[[Device], object]] = {
    "read": lambda device: device.read(0, BLOCK),
    "read_into": lambda device: device.read_into(0, memoryview(mmap.mmap(-1, BLOCK))),
    "write": lambda device: device.write(0, bytes(BLOCK)),
    "write without a copy": lambda device: device.write(0, ALIGNED),
    "discard": lambda device: device.discard(0, BLOCK),
    "flush": Device.flush,
    "read of a part": lambda device: device.part(BLOCK).read(0, BLOCK),
}


class Disk(MemoryIO):
    """Device under a lease whose clock the test sets; `during` runs in the next system call."""

    def __init__(self) -> None:
        self.image = Image(4 * BLOCK)
        super().__init__({"disk": self.image})
        self.time, self.calls = 0.0, 0
        self.during: Callable[[], None] | None = None
        self.waits = False
        self.lease = Lease(lambda: self.time)
        self.device = Device.open("disk", writable=True, io=self).under(self.lease)
        wait = self.lease.wait

        def noted_wait() -> bool:
            self.waits = True
            return wait()

        self.lease.wait = noted_wait  # type: ignore[method-assign]

    async def until_it_waits(self) -> None:
        with trio.fail_after(20):
            while not self.waits:
                await trio.sleep(0.001)

    def _called(self) -> None:
        self.calls += 1
        during, self.during = self.during, None
        if during is not None:
            during()

    def pread(self, fd, buffer, offset):
        count = super().pread(fd, buffer, offset)
        self._called()
        return count

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self._called()
        return super().pwrite(fd, buffer, offset)

    def discard(self, fd, offset, length):
        self._called()

    def flush(self, fd):
        self._called()


@pytest.mark.parametrize("name", OPERATIONS)
async def test_an_operation_waits_for_the_lease(name: str) -> None:
    disk = Disk()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_in_thread, OPERATIONS[name], disk.device)
        await disk.until_it_waits()
        assert disk.calls == 0
        disk.lease.extend(1.0)
    assert disk.calls == 1


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_fails_after_the_lease_expires(name: str) -> None:
    disk = Disk()
    disk.lease.extend(1.0)
    disk.lease.end("this node was fenced")
    disk.lease.extend(2.0)
    assert not disk.lease.is_valid()
    with pytest.raises(DeviceError, match="this node was fenced") as caught:
        OPERATIONS[name](disk.device)
    assert (caught.value.errno, disk.calls) == (errno.EIO, 0)


async def test_a_read_that_completes_after_the_lease_expires_is_discarded(nursery: trio.Nursery) -> None:
    disk = Disk()
    disk.lease.extend(1.0)
    disk.image.write(0, b"x" * BLOCK)
    disk.during = lambda: setattr(disk, "time", 1.0)

    async def renew() -> None:
        await disk.until_it_waits()
        disk.image.write(0, b"y" * BLOCK)
        disk.lease.extend(2.0)

    nursery.start_soon(renew)
    assert await run_in_thread(disk.device.read, 0, BLOCK) == b"y" * BLOCK


def test_a_write_that_fails_late_is_not_repeated() -> None:
    """The device repeats a failed write from a copy."""
    disk = Disk()
    disk.lease.extend(1.0)

    def fail() -> None:
        disk.lease.end("this node was fenced")
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    disk.during = fail
    with pytest.raises(DeviceError, match="fenced"):
        disk.device.write(0, ALIGNED)
    assert disk.calls == 1


@pytest.mark.parametrize("run", [run_in_thread, offload])
async def test_a_task_that_waits_for_the_lease_in_a_thread_can_be_cancelled(run) -> None:
    disk = Disk()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, disk.device.read, 0, BLOCK)
        await disk.until_it_waits()
        nursery.cancel_scope.cancel()
    assert disk.calls == 0
