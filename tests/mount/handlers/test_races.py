"""Requests during which another mount changes the volume."""

import errno
import os

import pytest
import trio
import trio.testing

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import write
from scoutfs.files.namespace.create import create
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import CALLER, REGULAR, Mounted
from tests.mount.requests import caller, refused


@pytest.mark.parametrize("pid", [os.getpid(), 0], ids=["visible", "outside-the-pid-namespace"])
async def test_truncation_after_a_failed_direct_write_keeps_data_appended_by_others(pid):
    """After such a write the kernel truncates the file to the size that it knows."""
    mounted, who = Mounted(), caller(pid=pid)
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_DIRECT, who=who)
    mounted.other_mount(write, ino, None, b"theirs", ROOT)
    mounted.world.low = True
    await refused(errno.ENOSPC, mounted.operations.write(handle, 0, bytes(4096)))
    await refused(errno.EAGAIN, mounted.operations.ftruncate(ino, who, 0))
    assert mounted.world.contents(ino) == b"theirs"


WORKER = b"426 0x3 0x1 0x1 0x1 0x0 0x0 0x0 0x0"
AIO_32 = b"248 0xf7f3a000 0x1 0xffd01230 0x0 0x0 0x0 0xffd01200 0xf7f41549"
FTRUNCATE_32 = b"194 0x3 0x1000 0x0 0x0 0x0 0x0 0xffd01200 0xf7f41549"


@pytest.mark.parametrize(
    ("call", "size", "is_refused"),
    [(WORKER, 4096, True), (WORKER, 100, False), (AIO_32, 4096, True), (FTRUNCATE_32, 4096, False), (b"", 4096, True)],
    ids=["io_uring", "io_uring-below-the-cached-size", "32-bit-aio", "32-bit-ftruncate", "untraceable"],
)
async def test_truncation_by_an_unknown_call_after_a_partly_failed_write(monkeypatch, call, size, is_refused):
    monkeypatch.setattr("scoutfs.mount.callers.threads._read", lambda *_: call)
    mounted, who = Mounted(Kernel()), caller(pid=os.getpid())
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_DIRECT, who=who)
    await mounted.operations.ftruncate(ino, who, 4096)
    await mounted.operations.write(handle, 4096, bytes(4096))
    mounted.world.low = True
    await refused(errno.ENOSPC, mounted.operations.write(handle, 1 << 30, bytes(4096)))
    mounted.world.low = False
    if is_refused:
        await refused(errno.EAGAIN, mounted.operations.ftruncate(ino, who, size))
    await mounted.operations.ftruncate(ino, who, size)
    assert len(mounted.world.contents(ino)) == size


@pytest.mark.parametrize("size", [0, 4096])
async def test_a_hidden_caller_cuts_off_nothing_with_a_write_from_a_bad_address(size, nursery):
    """Such a write sends only the truncate.  A program that did ask for it succeeds with the next attempt."""
    mounted, who = Mounted(Kernel()), caller(pid=0)
    nursery.start_soon(mounted.cache.run)
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_DIRECT, who=who)
    await mounted.operations.write(handle, 0, bytes(size))
    await mounted.client.lose(ino)
    mounted.other_mount(write, ino, None, b"theirs", ROOT)
    mounted.client.grant(ino)
    await refused(errno.EAGAIN, mounted.operations.ftruncate(ino, who, size))
    assert mounted.world.contents(ino) == bytes(size) + b"theirs"
    await mounted.operations.ftruncate(ino, who, size)
    assert mounted.world.contents(ino) == bytes(size)


async def test_a_hidden_caller_clears_the_set_id_bits_with_a_truncate_to_the_same_size(nursery):
    mounted, who = Mounted(Kernel()), caller(uid=1000, pid=0)
    nursery.start_soon(mounted.cache.run)
    ino, _ = await mounted.new(flags=os.O_WRONLY)
    await mounted.client.lose(ino)
    mounted.other_mount(set_attributes, ino, NewAttributes(mode=0o4777), ROOT)
    mounted.client.grant(ino)
    assert (await mounted.operations.ftruncate(ino, who, 0)).st_mode == REGULAR | 0o777


async def test_a_truncate_without_a_descriptor_is_never_refused():
    mounted, who = Mounted(), caller(pid=0)
    ino, handle = await mounted.new(flags=os.O_WRONLY | os.O_DIRECT, who=who)
    mounted.other_mount(write, ino, None, b"theirs", ROOT)
    mounted.world.low = True
    await refused(errno.ENOSPC, mounted.operations.write(handle, 0, bytes(4096)))
    mounted.world.low = False
    await mounted.operations.setattr(ino, who, size=0)
    assert mounted.world.contents(ino) == b""


@pytest.mark.parametrize("loses_directory", [False, True])
async def test_a_dentry_is_cached_only_if_the_directory_lock_was_held_throughout(loses_directory, nursery):
    mounted = Mounted(Kernel())
    mounted.other_mount(create, 1, b"f", 5000, REGULAR, ROOT)

    await mounted.client.lose(5000)

    async def grant() -> None:
        await trio.testing.wait_all_tasks_blocked()
        if loses_directory:
            await mounted.client.lose(1)
            mounted.client.grant(1)
        mounted.client.grant(5000)

    nursery.start_soon(grant)
    entry = await mounted.operations.lookup(1, b"f", CALLER)
    assert (entry.entry_timeout == 0) == loses_directory
