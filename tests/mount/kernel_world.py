"""A simulated kernel that records notifications, and a client whose locks can be revoked."""

from collections.abc import Iterable
from contextlib import nullcontext

import trio
import trio.testing

from scoutfs.format.payloads import LockMode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from tests import from_thread
from tests.deadlines import until
from tests.mount.fakes import UnreachableMount
from tests.mount.memory_client import MemoryClient

INO = 1030
DIRECTORY = 2050


class Kernel(UnreachableMount):
    """Recorder of notifications.

    unknown: inodes that the kernel does not know yet
    asked: inodes of the calls of `knows`
    locked: inodes whose pages are locked by pending requests
    """

    def __init__(self) -> None:
        self.told: list[tuple[object, ...]] = []
        self.unknown: set[int] = set()
        self.asked: list[int] = []
        self.locked: set[int] = set()
        self.locked_from = 0
        self.waits = trio.Event()
        self.supports_prune = self.maps_direct_io = True
        self.has_kernel = self.is_before_6_16 = False

    def watching(self, ino: int) -> nullcontext[list[int]]:
        return nullcontext([])

    def knows(self, ino: int) -> bool:
        self.asked.append(ino)
        return ino not in self.unknown

    def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        for dir_ino, name in sorted(names):
            if dir_ino in self.locked:
                from_thread.run(self.until_unlocked, dir_ino)
            self.told.append(("name", dir_ino, name))

    def invalidate_attributes(self, ino: int) -> bool:
        self.told.append(("attributes", ino))
        return ino not in self.unknown

    def invalidate_pages(self, ino: int, start: int, length: int) -> None:
        if ino in self.locked and start + length > self.locked_from:
            from_thread.run(self.until_unlocked, ino)
        self.told.append(("pages", ino, start, length))

    async def read_queue(self, ino: int) -> None:
        await trio.lowlevel.checkpoint()

    def prune_inodes(self, inos: list[int]) -> None:
        self.told.append(("unused", *inos))

    def revalidate(self, node: int) -> None:
        self.told.append(("directory", node >> 32))

    def drop_unused(self) -> None:
        self.told.append(("all unused",))

    async def until_unlocked(self, ino: int) -> None:
        self.waits.set()
        await until(lambda: ino not in self.locked)


class World:
    def __init__(self) -> None:
        self.client, self.kernel = MemoryClient(), Kernel()
        self.cache = KernelInodeCache(self.client, self.kernel, OwnCalls(self.kernel), self._end_loans)

    async def _end_loans(self, lock: object, first: int) -> None:
        """Only request handlers lend blocks, and this world has none."""

    def attributes(self, ino: int = INO, *, named: bool = True) -> float:
        return self.cache.attribute_timeout(ino, named=named)

    def names(self, ino: int = DIRECTORY, name: bytes = b"a") -> float:
        """Return the timeout of a negative dentry for a thread without an ID."""
        self.cache.known(ino)
        return self.cache.name_timeout(ino, name, 0, 0)

    async def walk(self, ino: int = DIRECTORY) -> None:
        """Wait as the GETATTR of a directory does."""
        if self.cache.dentries.is_unsafe(ino):
            await self.cache.name_checks.admit(ino, 0)

    async def lose(self, ino: int, mode: LockMode = LockMode.NULL) -> list[tuple[object, ...]]:
        self.kernel.told.clear()
        await self.client.lose(ino, mode)
        return self.kernel.told
