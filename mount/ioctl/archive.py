"""Offline data of files: release, stage, punch, move, and the requests that wait for staging (spec 06 §5.8, §6.1)."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import islice

import trio

from scoutfs.files.acl import Access
from scoutfs.files.attributes import has_privileges
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Capability
from scoutfs.files.data import archive
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.errors import BadRange, NotFound, NotPermitted, Refused, Stale, WrongType
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.items import NUMBER_MAX
from scoutfs.format import ioctl as abi
from scoutfs.format.recalls import WantedBlock
from scoutfs.mount.host.callers import SHARED_SIZE
from scoutfs.mount.ioctl.call import ROWS_MAX, Call, check_flags
from scoutfs.mount.readwrite.runner import OperationRunner
from scoutfs.mount.readwrite.staging_waiters import Waits

_NOT_FOR_STAGING = os.O_APPEND | os.O_DIRECT | os.O_DSYNC
_ERRNO_MAX = 4095


async def release(call: Call, offset: int, length: int, data_version: int) -> int:
    """Free blocks of a file whose data the archive has."""
    if not length:
        return 0
    runner, ino, end = await _open_for_writing(call), call.ino, offset + length
    await _check_file(call)
    # only the archiver, which names files by number, knows whether a file has a good copy
    if not call.is_by_number and await runner.staging.has_archiver():
        raise NotPermitted("the volume has an archive, which may lack this data: use scoutfs archive release FILE")
    found, is_begun = runner.cache.known(ino), False
    additions = found.pages().additions

    def step(batch: WriteBatch, ino: int) -> int:
        if call.is_by_number and not is_begun and found.writers and found.pages().additions != additions:
            raise Stale(f"inode {ino} is in use")  # the write-back of these pages would need a recall
        return archive.release(batch, ino, offset, end - offset, data_version)

    # dirty pages of a mapping change the data version when they are written back
    await runner.cache.pages.drop(ino)
    async with _changing(runner, ino):
        while (offset := await call.change(step)) < end:
            is_begun = True
            await trio.lowlevel.checkpoint()  # lets other tasks run
        while not await call.change(archive.release_past_eof):
            await trio.lowlevel.checkpoint()
    return 0


async def stage(call: Call, data_version: int, data: int, offset: int, length: int) -> int:
    """Write data from the archive; requests that wait for it continue immediately."""
    if length < 0 or offset % BLOCK_SIZE:
        raise Refused(f"{length} bytes at {offset} are not whole blocks")
    if not length:
        return 0
    runner, ino = await _open_for_writing(call), call.ino
    if length > SHARED_SIZE:
        # before the first piece changes anything
        archive.check_stage(await call.inode(ino), offset, length, data_version)
    for at in range(0, length, SHARED_SIZE):
        if at:
            await trio.lowlevel.checkpoint()
        # only /proc shows whether a flag of open(2) was cleared since
        piece = await call.read(data + at, min(SHARED_SIZE, length - at), 0 if at else call.flags & _NOT_FOR_STAGING)
        await _check_file(call)
        await _check_privileges(call, ino)
        start, rest = offset + at, memoryview(piece)
        # the kernel may have cached zeros for a hole
        async with _changing(runner, ino, start=start, end=start + len(rest)):
            while rest:
                await runner.client.wait_for_room()
                done = await call.change(archive.stage, start, rest, data_version, runner.preallocation())
                start, rest = start + done, rest[done:]
                runner.cache.pages.wake_waiters(ino)
    return length


async def punch_offline(
    call: Call, offset: int, length: int, data_version: int, flags: int, even_if_retained: bool = False
) -> int:
    """Turn offline extents into holes."""
    if not length:
        return 0
    runner, ino, end = await _open_for_writing(call), call.ino, offset + length
    await _check_file(call, Access.WRITE)
    check_flags(flags, 0)
    # the version stays, so the copy would count as current with data that the file no longer has
    if not call.is_by_number and await runner.staging.has_archiver():
        raise NotPermitted("the volume has an archive, whose copy would keep this data: use fallocate --punch-hole")
    await _check_privileges(call, ino)
    async with _changing(runner, ino, start=offset, end=end):
        while offset < end:
            offset = await call.change(archive.punch_offline, offset, end - offset, data_version, even_if_retained)
            runner.cache.pages.wake_waiters(ino)
            await trio.lowlevel.checkpoint()
    return 0


async def move(
    call: Call, from_fd: int, from_offset: int, length: int, offset: int, data_version: int, flags: int
) -> int:
    """Move blocks from another file to this one."""
    if not length:
        return 0
    if max(from_offset, offset) + length - 1 > NUMBER_MAX:
        raise BadRange("a range exceeds the largest offset")
    from_ino, ino, done = await call.thread.inode_of(from_fd), call.ino, 0
    check_flags(flags, 1)
    runner = call.writable()
    if not call.may_write:
        await call.thread.need_writable_mount()
    await _check_file(call, Access.WRITE)
    # the original asks only for write permission, with which a user could read the blocks in a file of their own
    await call.inode(from_ino, Access.READ | Access.WRITE)
    for each in (from_ino, ino):
        await _check_privileges(call, each)
        await runner.cache.pages.drop(each)
        await runner.backed.end(each)
    async with _changing(runner, from_ino, ino):
        while done < length:
            part = Move(from_ino, from_offset + done, length - done, ino, offset + done, bool(flags), data_version)
            done += await runner.run(move_blocks, part)
            for each in (from_ino, ino):
                runner.cache.moved(each)
                runner.cache.pages.wake_waiters(each)
            await trio.lowlevel.checkpoint()
    # after a crash before this commit the blocks would belong to the other file again
    await runner.client.sync()
    await runner.cache.growth.resized(ino)
    return 0


async def data_waiting(call: Call, flags: int, ino: int, block: int, rows: int, room: int) -> int:
    """List the requests that wait for staging, after a block of an inode."""
    check_flags(flags, 0)
    found = islice(call.mount.relay.waiters.behind(ino, block), min(room, ROWS_MAX))
    return await call.put(rows, abi.WaitingEntry, (waiting._asdict() for waiting in found))


async def data_wait_err(call: Call, ino: int, data_version: int, offset: int, count: int, ops: int, err: int) -> int:
    """Fail requests that wait for data which will not be staged.  The original ignores the version too."""
    if not count:
        return 0
    check_flags(ops, Waits.OFFLINE.value)
    if not -_ERRNO_MAX <= err < 0:
        raise Refused(f"{err} is not a negative error number")
    if offset + count - 1 > NUMBER_MAX:
        raise Refused(f"{count} bytes at {offset} exceed the largest offset")
    try:
        inode = await call.inode(ino)
    except NotFound as error:
        raise Stale(str(error)) from error
    if not inode.is_regular:
        raise WrongType(f"inode {ino} is not a regular file")
    first, last = offset // BLOCK_SIZE, (offset + count - 1) // BLOCK_SIZE
    return await call.writable().staging.fail(ino, first, last, Waits(ops), -err)


async def listen(call: Call, serial: int, rows: int, room: int) -> int:
    """List the requests that wait for an archiver, as soon as there is a new one."""
    call.writable()
    found: list[tuple[WantedBlock, Waits]] = []
    with call.thread.waits_by_choice():
        serial, found = await call.mount.relay.listen(serial)
    call.output = abi.LISTEN.build({"serial": serial})
    return await call.put(rows, abi.ListenEntry, (entry._asdict() | {"op": op} for entry, op in found[:room]))


async def fail_waiters(call: Call, ino: int, ops: int, error: int) -> int:
    """Fail the requests for a file that `listen` has listed."""
    check_flags(ops, sum(Waits))
    if ops & Waits.REMOTE:
        call.mount.relay.fail_remote(ino, error)
    return await call.writable().staging.fail(ino, 0, NUMBER_MAX, Waits(ops), error)


@asynccontextmanager
async def _changing(runner: OperationRunner, *inos: int, start: int = 0, end: int = SIZE_MAX) -> AsyncIterator[None]:
    """Invalidate the kernel's attributes of changed files and their pages from byte `start` to `end`.

    This is done also if the change has failed halfway, or if the request is cancelled.
    """
    cache, start, end = runner.cache, min(start, SIZE_MAX), min(end, SIZE_MAX)
    try:
        yield
        for ino in inos:
            await cache.pages.drop(ino, start, end)
    except BaseException:
        for ino in inos:
            cache.pages.invalidate_after_reply(ino, start, end)
        raise
    finally:
        for ino in inos:
            cache.changed(ino)


async def _open_for_writing(call: Call) -> OperationRunner:
    """Return the runner for changes.  Raises EROFS, and then Refused if the descriptor is not open for writing.

    Linux opens no running program for writing, not even one that waits for staging.  So write permission will do for a
    request in an envelope.
    """
    runner = call.writable()
    if not call.may_write:
        await call.thread.need_writable_mount()
        if not call.envelope:
            raise Refused("the file is not open for writing")
        await call.inode(call.ino, Access.WRITE)
    return runner


async def _check_file(call: Call, want: int = 0) -> None:
    """Raise as `Call.inode` does for the file to change, and NotPermitted for users if it is retained or archived.

    They could release data that has no copy, or stage other data.
    """
    if not call.thread.has(Capability.SYS_ADMIN) and await call.writable().staging.has_archiver():
        call.thread.need(Capability.SYS_ADMIN, " on a volume with an archive: use scoutfs archive release FILE")
    if (await call.inode(call.ino, want)).retention:
        call.thread.need(Capability.SYS_ADMIN, " for a retained file")


async def _check_privileges(call: Call, ino: int) -> None:
    """Raise NotPermitted if a caller without CAP_FSETID would replace the contents of a privileged program.

    To remove the privileges, as a write does, is not enough: these requests can also change a program that is running.
    """
    if await call.ask(ino, has_privileges, ino, call.volume.fmt_vers):
        call.thread.need(Capability.FSETID, " for a file with set-id bits or capabilities")
