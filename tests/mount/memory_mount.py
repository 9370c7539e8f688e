"""`python -m tests.mount.memory_mount DIRECTORY BLOCKS`: a mounted filesystem in memory, until it is unmounted.

With the argument `older-kernel`, the kernel does not support PRUNE, as before Linux 6.18.

Standard input has commands, one JSON list a line, that simulate other mounts; each is answered by one line.
At the end, the rules of `fsck.scoutfs` check the whole volume, and "clean" is the last line.
"""

import json
import sys
from collections.abc import Iterable
from typing import Any

import trio

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.archive import release, stage
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import write
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.namespace.rename import Kinship, Names, rename
from scoutfs.format.payloads import LockMode
from scoutfs.host.mount_table import mounted_at
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.control.tree import ControlTree, control_directory
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.handlers.files import ReadWriteFiles
from scoutfs.mount.host import syscalls
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.options import parse_options
from scoutfs.mount.session.dispatch import Operations, RequestErrors
from scoutfs.mount.session.kernel_connection import KernelConnection
from tests.files.world import Space, World
from tests.mount.fakes import FakeMount
from tests.mount.memory_client import MemoryClient


class OlderKernel(Notifications):
    """Notifications of a kernel without PRUNE."""

    supports_prune = False

    def prune_inodes(self, inos: Iterable[int]) -> None:
        """Return False."""


def main() -> None:
    fuse = syscalls.attach("memory", sys.argv[1], parse_options(""), root_mode=0o40755)
    trio.run(serve, fuse)


async def serve(fuse: int) -> None:
    world = World()
    world.space = Space(int(sys.argv[2]))
    client = MemoryClient(world)
    view = FakeMount()
    kind = OlderKernel if "older-kernel" in sys.argv else Notifications
    attached = KernelConnection(sys.argv[1], fuse, mounted_at(sys.argv[1]).device)
    notifications = kind(fuse)
    cache = KernelInodeCache(
        client,
        notifications,
        attached.own_calls,
        lambda *lock: files.runner.backed.end_under(*lock),
        attached.device,
        lambda: files.root.is_in_doubt(),
    )
    root = RootDirectory(client.world.inode(1))

    def log(level: int, text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    errors = RequestErrors(log)
    view.errors_text = errors.text
    files = ReadWriteFiles(client, cache, root, errors.damaged, log, acl=True)
    view.requests_text = lambda: operations.inflight.text(trio.current_time())
    operations = Operations(
        fuse,
        files,
        ControlTree(control_directory(view)),
        client.statfs,
        errors,
        log,
        root_ctime=root.inode.ctime,
        notifications=notifications,
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.run)
        nursery.start_soon(operations.files.runner.staging.run)
        nursery.start_soon(operations.inflight.watch)
        nursery.start_soon(obey, client, cache)
        print("mounted", flush=True)
        with attached.session(operations):
            await attached.serve()
        nursery.cancel_scope.cancel()
    for ino in list(client.kept):
        client.drop_inode(ino, unlinked=True)
    client.world.check()
    print("clean", flush=True)


def overtake_two_more_replies(cache: KernelInodeCache, ino: int) -> None:
    """Invalidate an inode just before each of the next two STATX replies."""
    replying = cache.birth_times.replying
    left = [ino, ino]

    def overtaken(entry: Any) -> None:
        if left and entry.st_ino == ino:
            cache.uncached(left.pop())
        replying(entry)

    cache.birth_times.replying = overtaken


async def obey(client: MemoryClient, cache: KernelInodeCache) -> None:
    """Run the commands of standard input."""
    lines = trio.lowlevel.FdStream(0)
    rest = b""
    async for chunk in lines:
        *complete, rest = (rest + chunk).split(b"\n")
        for line in complete:
            print(json.dumps(await do(client, cache, *json.loads(line))), flush=True)


async def do(client: MemoryClient, cache: KernelInodeCache, name: str, *arguments: Any) -> Any:
    """Run one command of another mount or of the server."""
    world = client.world
    if name == "lose":
        await client.lose(arguments[0], LockMode(arguments[1]))
    elif name == "grant":
        client.grant(arguments[0], *map(LockMode, arguments[1:]))
    elif name == "lose leader":
        client.has_leader, client.held_back = False, True
    elif name == "hold back":
        client.held_back = True
    elif name == "release":
        client.release_all()
    elif name == "want deletion":
        await cache.deletion_wanted(arguments[0] // LOCK_GROUP)
    elif name == "drop listing":
        await cache._follow_ups.drop_listings(arguments)
    elif name == "overtake replies":
        cache.uncached(arguments[0])
        overtake_two_more_replies(cache, arguments[0])
    elif name == "skip group":
        world.next_ino += LOCK_GROUP
    elif name == "write":
        world.tick()
        world.run(write, arguments[0], arguments[1], arguments[2].encode(), ROOT)
    elif name == "truncate":
        world.run(set_size, *arguments, ROOT)
        while not world.run(finish_truncate, arguments[0]):
            pass
    elif name == "chmod":
        world.run(set_attributes, arguments[0], NewAttributes(mode=arguments[1]), ROOT)
    elif name == "date":
        world.run(set_attributes, arguments[0], NewAttributes(mtime=arguments[1]), ROOT)
    elif name == "unlink":
        world.run(unlink, arguments[0], arguments[1].encode())
    elif name == "rename":
        old_dir, old_name, new_dir, new_name = arguments
        world.run(rename, Names(old_dir, old_name.encode(), new_dir, new_name.encode()), 0, Kinship(None, None))
    elif name == "archive":
        ino, length = arguments
        world.run(release, ino, 0, length, world.inode(ino).data_version)
        world.commit()
    elif name == "stage":
        world.run(stage, arguments[0], 0, arguments[1].encode(), world.inode(arguments[0]).data_version)
    elif name == "create":
        return world.run(create, arguments[0], arguments[1].encode(), world.new_ino(), 0o100644, ROOT).ino
    elif name == "read":
        return world.contents(arguments[0]).decode()
    elif name == "exists":
        return world.exists(arguments[0])
    elif name == "commits":
        return client.commits
    else:
        raise ValueError(name)
    return None


if __name__ == "__main__":
    main()
