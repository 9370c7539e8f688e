"""Request handlers over a volume in memory, called through the dispatcher."""

import os
import stat
from typing import Any

import trio
import trio.testing

from scoutfs.mount.control.tree import ControlTree, control_directory
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.handlers.files import ReadWriteFiles
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from scoutfs.mount.session.dispatch import Operations, RequestErrors
from tests.mount.fakes import FakeMount, UnreachableMount
from tests.mount.memory_client import MemoryClient
from tests.mount.requests import Requests, caller

CALLER = caller(umask=0o022)
REGULAR = stat.S_IFREG | 0o644


class Mounted:
    """Operations over a client in memory; `kernel` receives the notifications."""

    def __init__(self, kernel: Any = None, *, acl: bool = True, own_calls: OwnCalls | None = None) -> None:
        self.client, self.view = MemoryClient(), FakeMount()
        self.world = self.client.world
        self.cache = KernelInodeCache(
            self.client,
            kernel or Notifications(None),
            own_calls or OwnCalls(UnreachableMount()),
            lambda *lock: files.runner.backed.end_under(*lock),
            is_root_in_doubt=lambda: files.root.is_in_doubt(),
        )
        root = RootDirectory(self.world.inode(1))
        errors = RequestErrors(self.view.log)
        files = ReadWriteFiles(self.client, self.cache, root, errors.damaged, self.view.log, acl=acl)
        self.files = files
        tree, statfs, log = ControlTree(control_directory(self.view)), self.client.statfs, self.view.log
        self.operations = Requests(
            lambda fd: Operations(fd, files, tree, statfs, errors, log, root_ctime=root.inode.ctime)
        )

    async def new(self, name: bytes = b"file", flags: int = os.O_RDWR, who=CALLER) -> tuple[int, int]:
        """Create a file; return its number and handle."""
        info, entry = await self.operations.create(1, name, REGULAR, flags | os.O_CREAT, who)
        return entry.st_ino, info.fh

    async def while_waiting_for(self, ino: int, change, nursery: trio.Nursery) -> None:
        """Revoke the lock of an inode.  Once the next request is waiting for it, call `change` and grant it again."""
        await self.client.lose(ino)

        async def grant() -> None:
            await trio.testing.wait_all_tasks_blocked()
            change()
            self.client.grant(ino)

        nursery.start_soon(grant)

    def other_mount(self, operation, *arguments):
        """Run an operation as another mount."""
        return self.world.run(operation, *arguments)
