"""Request handlers on a real client of a cluster in memory."""

from __future__ import annotations

from scoutfs.mount.control.tree import ControlTree, control_directory
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.readwrite.files import ReadWriteFiles
from scoutfs.mount.session.dispatch import Operations, RequestErrors
from tests.client.memory_cluster import MemoryMount
from tests.mount.fakes import FakeMount
from tests.mount.requests import Requests


class Kernel(Notifications):
    """Kernel that supports all notifications, and ignores them."""

    supports_prune = True

    def __init__(self) -> None:
        super().__init__(None)
        self.supports_expiry, self.is_before_6_16 = True, False


class ClientMount:
    """Mount to which `operations` sends requests."""

    def __init__(self, mount: MemoryMount) -> None:
        view = FakeMount()
        self.client, self.errors = mount.files, RequestErrors(view.log)
        self.cache = KernelInodeCache(self.client, Kernel())
        self.files = ReadWriteFiles(
            self.client, self.cache, RootDirectory(None), self.errors.damaged, view.log, acl=True
        )
        tree = ControlTree(control_directory(view))
        self.operations = Requests(
            lambda fd: Operations(fd, self.files, tree, None, self.errors, view.log, root_ctime=0)
        )
