"""Offline data of files: release, stage, punch, move, and the requests that wait for staging (spec 06 §5.8, §6.1)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from scoutfs.files.acl import Access
from scoutfs.files.attributes import has_privileges
from scoutfs.files.caller import Capability
from scoutfs.files.data import archive
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.errors import NotFound, NotPermitted, Refused, Stale, WrongType
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.items import NUMBER_MAX
from scoutfs.mount.ioctl.call import Answer, Call
from scoutfs.mount.readwrite.staging_waiters import Waits

WAITING_AT_ONCE = 1000
"""Maximum number of rows in one reply."""
_ERRNO_MAX = 4095


async def release(call: Call) -> Answer:
    """Free blocks of a file whose data the archive has."""
    ino, offset, length = await _file(call), call.number("offset"), call.number("length")
    data_version, end = call.number("data_version"), offset + length
    # dirty pages of a mapping change the data version when they are written back
    await call.runner.cache.pages.drop(ino)
    try:
        while (offset := await call.runner.run(archive.release, ino, offset, end - offset, data_version)) < end:
            await trio.lowlevel.checkpoint()  # lets other tasks run
        while length and not await call.runner.run(archive.release_behind_end, ino):
            await trio.lowlevel.checkpoint()
    finally:
        call.runner.cache.changed(ino)
    return {}


async def stage(call: Call) -> Answer:
    """Write the payload, data from the archive; requests that wait for it continue immediately."""
    ino, offset, data_version = await _file(call), call.number("offset"), call.number("data_version")
    runner, rest = call.runner, memoryview(call.payload)
    await _check_privileges(call, ino)
    # the kernel may have cached zeros for a hole
    async with _changing(call, ino, start=offset, end=offset + len(rest)):
        while True:
            await call.client.wait_for_room()
            done = await runner.run(archive.stage, ino, offset, rest, data_version, runner.preallocation())
            offset, rest = offset + done, rest[done:]
            runner.cache.pages.wake_waiters(ino)
            if not rest:
                break
    return {"staged": len(call.payload)}


async def punch_offline(call: Call) -> Answer:
    """Turn offline extents into holes."""
    ino, offset, length = await _file(call), call.number("offset"), call.number("length")
    data_version, end = call.number("data_version"), offset + length
    if call.number("flags", 0):
        raise Refused("'flags' has to be 0")
    await _check_privileges(call, ino)
    async with _changing(call, ino, start=offset, end=end):
        while True:
            offset = await call.runner.run(archive.punch_offline, ino, offset, end - offset, data_version)
            call.runner.cache.pages.wake_waiters(ino)
            if offset >= end:
                break
            await trio.lowlevel.checkpoint()
    return {}


async def move(call: Call) -> Answer:
    """Move blocks from one file to another."""
    ino, from_ino, length = await _file(call), call.number("from_ino"), call.number("length")
    await call.inode(from_ino, Access.WRITE)
    cache, staged, done = call.runner.cache, call.flag("stage"), 0
    wanted = Move(
        from_ino, call.number("from_offset"), length, ino, call.number("offset"), staged, call.number("data_version", 0)
    )
    for each in (from_ino, ino):
        await _check_privileges(call, each)
        await cache.pages.drop(each)
    async with _changing(call, from_ino, ino):
        while done < length:
            part = wanted._replace(
                from_offset=wanted.from_offset + done, to_offset=wanted.to_offset + done, length=length - done
            )
            done += await call.runner.run(move_blocks, part)
            for each in (from_ino, ino):
                cache.moved(each)
                cache.pages.wake_waiters(each)
            await trio.lowlevel.checkpoint()
    # after a crash before this commit the blocks would belong to the other file again
    await call.client.sync()
    return {}


async def waiting(call: Call) -> Answer:
    """List the requests that wait for staging, after a block of an inode; all of them, or the first `most`."""
    found = [
        {"ino": ino, "block": block, "ops": int(ops)}
        for ino, block, ops in call.runner.staging.waiters.behind(call.number("ino"), call.number("block"))
    ][: call.optional("most")]
    while len(found) > WAITING_AT_ONCE:
        await call.more({"waiting": found[:WAITING_AT_ONCE]})
        del found[:WAITING_AT_ONCE]
    return {"waiting": found}


async def fail_waiting(call: Call) -> Answer:
    """Fail requests that wait for data which will not be staged."""
    call.need_administrator()
    ino, offset, count = call.number("ino"), call.number("offset"), call.number("count")
    ops, number = call.number("ops", most=int(sum(Waits))), -call.number("err", least=-_ERRNO_MAX, most=-1)
    if offset + count - 1 > NUMBER_MAX:
        raise Refused(f"{count} bytes from {offset} on exceed the largest offset")
    try:
        inode = await call.inode(ino)
    except NotFound as error:
        raise Stale(str(error)) from error
    if not inode.is_regular:
        raise WrongType(f"inode {ino} is not a regular file")
    if not count:
        return {"waiters": 0}
    first, last = offset // BLOCK_SIZE, (offset + count - 1) // BLOCK_SIZE
    return {"waiters": await call.runner.staging.fail(ino, first, last, Waits(ops), number)}


@asynccontextmanager
async def _changing(call: Call, *inos: int, start: int = 0, end: int = SIZE_MAX) -> AsyncIterator[None]:
    """Invalidate the kernel's attributes of changed files and their pages from byte `start` to `end`.

    This is done also if the change has failed halfway, or if the request is cancelled.
    """
    cache, start, end = call.runner.cache, min(start, SIZE_MAX), min(end, SIZE_MAX)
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


async def _check_privileges(call: Call, ino: int) -> None:
    """Raise NotPermitted if a caller without CAP_FSETID would replace the contents of a privileged program.

    To remove the privileges, as a write does, is not enough: these requests can also change a program that is running.
    """
    is_privileged = await call.ask(ino, has_privileges, ino, call.fmt_vers)
    if is_privileged and Capability.FSETID not in call.caller.capabilities:
        raise NotPermitted(f"inode {ino} has set-id bits or capabilities: remove them first, or use CAP_FSETID")


async def _file(call: Call) -> int:
    """Return the inode number of the file to change; the caller needs write permission.

    Data of a file under retention may be changed by administrators only: others could release it and stage other data.
    """
    ino = call.number("ino")
    if (await call.inode(ino, Access.WRITE)).retention:
        call.need_administrator()
    return ino
