"""Ioctls for offline data: release, stage, punch, move blocks, and list or fail waiters (spec 06 §5.8, §6.1)."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice, pairwise

import trio

from scoutfs.files.acl import Access
from scoutfs.files.attributes import has_privileges
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Capability
from scoutfs.files.data import archive
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.writing import RUNS_MAX
from scoutfs.files.errors import BadRange, NoSpace, NotFound, NotPermitted, Refused, Stale, WrongType
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.store import CommitNeeded, GrantNeeded
from scoutfs.format import ioctl as abi
from scoutfs.format.block import FormatError
from scoutfs.format.net import MAX_DATA_LEN
from scoutfs.format.recalls import UNIT_BLOCKS, WantedBlock
from scoutfs.format.space import parse_plan
from scoutfs.mount.callers.ioctl_worker import SHARED_SIZE
from scoutfs.mount.handlers.open_file import ReadWriteOpenFile
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.ioctl.call import ROWS_MAX, Call, check_flags

_NOT_FOR_STAGING = os.O_APPEND | os.O_DIRECT | os.O_DSYNC
_ERRNO_MAX = 4095


async def release(call: Call, offset: int, length: int, data_version: int) -> int:
    """Free a byte range of an archived file, leaving it offline.  The file must still have `data_version`."""
    if not length:
        return 0
    runner = await _open_for_writing(call)
    ino = call.ino
    end = offset + length
    await _check_file(call)
    # Only the archiver knows whether a file has a good copy, and it addresses files by inode number.
    if not call.is_by_number and await runner.staging.has_archiver():
        raise NotPermitted("the volume has an archive, which may lack this data: use scoutfs archive release FILE")
    found = runner.cache.known(ino)
    is_begun = False
    additions = found.pages().additions

    def step(batch: WriteBatch, ino: int) -> int:
        if call.is_by_number and not is_begun and found.mappable_handles and found.pages().additions != additions:
            raise Stale(f"inode {ino} is in use")  # writing back the newly cached pages would require a recall
        return archive.release(batch, ino, offset, end - offset, data_version)

    # Write back any dirty mapped pages first, since that changes the data version.
    if not await runner.cache.pages.drop_all_stores(ino):
        raise Stale(f"inode {ino} is in use")
    async with _changing(runner, ino):
        while (offset := await call.change(step)) < end:
            is_begun = True
            await trio.lowlevel.checkpoint()  # lets other tasks run
        while not await call.change(archive.release_past_eof):
            await trio.lowlevel.checkpoint()
    return 0


async def stage(call: Call, data_version: int, data: int, offset: int, length: int, span: int = 0) -> int:
    """Write archived data back into an offline range of a file, and wake the requests that are waiting for it.

    span: number of blocks from `offset` that the caller intends to stage, or 0 for the whole file
    """
    if length < 0 or offset % BLOCK_SIZE:
        raise Refused(f"{length} bytes at {offset} are not whole blocks")
    if not length:
        return 0
    runner = await _open_for_writing(call)
    ino = call.ino
    if length > SHARED_SIZE:
        # The data is staged in pieces, so validate the whole range before the first piece changes anything.
        archive.check_stage(await call.inode(ino), offset, length, data_version)
    for at in range(0, length, SHARED_SIZE):
        if at:
            await trio.lowlevel.checkpoint()
        # The caller may have cleared an open(2) flag since, which only /proc shows.  Check that with the first piece.
        refused_flags = 0 if at else call.flags & _NOT_FOR_STAGING
        piece = await call.read(data + at, min(SHARED_SIZE, length - at), refused_flags)
        await _check_file(call)
        await _check_privileges(call, ino)
        start = offset + at
        rest = memoryview(piece)
        # the kernel may have cached zeros for a hole
        async with _changing(runner, ino, start=start, end=start + len(rest)):
            while rest:
                await runner.client.wait_for_room()
                options = runner.preallocation()
                if span:
                    left = max(span - (start - offset) // BLOCK_SIZE, 1)
                    options = options._replace(blocks=min(options.blocks, left))
                done = await _stage_some(call, start, rest, data_version, options)
                start += done
                rest = rest[done:]
                runner.cache.pages.wake_waiters(ino)
    return length


async def _stage_some(call: Call, start: int, data: memoryview, data_version: int, options: Preallocation) -> int:
    """Stage as much as one operation takes.  Only our archiver waits for space; others get ENOSPC."""
    runner = call.runner()

    def step(batch: WriteBatch, ino: int) -> int:
        with runner.client.space.limiting(batch.space, ino):
            return archive.stage(batch, ino, start, data, data_version, options)

    if not call.is_by_number:
        return int(await call.change(archive.stage, start, data, data_version, options))
    attempt = partial(call.change, step)
    return int(await runner.staging.once_staged(Waits.SPACE, KernelLocks(), attempt, call.ino))


async def punch_offline(
    call: Call, offset: int, length: int, data_version: int, flags: int, even_if_retained: bool = False
) -> int:
    """Turn the offline extents in a byte range of a file into holes."""
    if not length:
        return 0
    runner = await _open_for_writing(call)
    ino = call.ino
    end = offset + length
    await _check_file(call, Access.WRITE)
    check_flags(flags, 0)
    # Punching keeps the data version, so the archived copy would look current although it still has the punched data.
    if not call.is_by_number and await runner.staging.has_archiver():
        raise NotPermitted("the volume has an archive, whose copy would keep this data: use fallocate --punch-hole")
    await _check_privileges(call, ino)
    async with _changing(runner, ino, start=offset, end=end):
        while offset < end:
            offset = await call.change(archive.punch_offline, offset, end - offset, data_version, even_if_retained)
            runner.cache.pages.wake_waiters(ino)
            await trio.lowlevel.checkpoint()
    return 0


async def stage_runs(call: Call, data_version: int, rows: int, count: int, data: int) -> int:
    """Stage several short ranges of a file, as `stage` does, but with few operations and without preallocation."""
    runner, runs = await _open_for_runs(call, rows, count)
    size = sum(length for _, length in runs)
    if size > SHARED_SIZE:
        raise Refused(f"{size} bytes are too many for one request")
    rest = memoryview(await call.read(data, size))
    left = []
    for offset, length in runs:
        left.append((offset, rest[:length]))
        rest = rest[length:]

    def step(batch: WriteBatch, ino: int) -> list[tuple[int, memoryview]]:
        room = RUNS_MAX  # each block may become an extent
        with runner.client.space.limiting(batch.space, ino):
            for number, (offset, piece) in enumerate(left):
                blocks = -(-len(piece) // BLOCK_SIZE)
                if number and blocks > room:
                    return left[number:]
                try:
                    done = archive.stage(batch, ino, offset, piece, data_version, Preallocation(blocks))
                except NoSpace, CommitNeeded, GrantNeeded:
                    if not number:
                        raise
                    return left[number:]
                if done < len(piece):
                    return [(offset + done, piece[done:]), *left[number + 1 :]]
                room -= blocks
        return []

    async with _changing(runner, call.ino, start=runs[0][0], end=sum(runs[-1])):
        while left:
            await runner.client.wait_for_room()
            left = await runner.staging.once_staged(Waits.SPACE, KernelLocks(), partial(call.change, step), call.ino)
            runner.cache.pages.wake_waiters(call.ino)
            await trio.lowlevel.checkpoint()
    return size


async def punch_runs(call: Call, data_version: int, rows: int, count: int) -> int:
    """Turn several offline ranges of a file into holes, each up to its first allocated block."""
    runner, runs = await _open_for_runs(call, rows, count)
    left = runs

    def step(batch: WriteBatch, ino: int) -> list[tuple[int, int]]:
        for number, (offset, length) in enumerate(left[: archive.PUNCHED_MAX]):
            with suppress(Refused):  # a block is allocated
                reached = archive.punch_offline(batch, ino, offset, length, data_version, True, extents_max=1)
                if reached < offset + length:
                    return [(reached, offset + length - reached), *left[number + 1 :]]
        return left[archive.PUNCHED_MAX :]

    async with _changing(runner, call.ino, start=runs[0][0], end=sum(runs[-1])):
        while left:
            left = await call.change(step)
            runner.cache.pages.wake_waiters(call.ino)
            await trio.lowlevel.checkpoint()
    return 0


async def _open_for_runs(call: Call, rows: int, count: int) -> tuple[OperationRunner, list[tuple[int, int]]]:
    """Make the checks for a change of several ranges, and return the runner and each (offset, length)."""
    if not 0 < count <= abi.RUNS_MAX:
        raise Refused(f"a request cannot have {count} ranges")
    runner = await _open_for_writing(call)
    runs = list(abi.RUN.iter_unpack(await call.read(rows, count * abi.RUN.size)))
    if any(sum(run) > following for run, (following, _) in pairwise(runs)) or not all(length for _, length in runs):
        raise Refused("the ranges are empty, overlap or are out of order")
    await _check_file(call)
    await _check_privileges(call, call.ino)
    return runner, runs


async def move(
    call: Call, from_fd: int, from_offset: int, length: int, offset: int, data_version: int, flags: int
) -> int:
    """Move the blocks of a byte range from the file open at `from_fd` to the file that the ioctl was called on."""
    if not length:
        return 0
    if max(from_offset, offset) + length - 1 > NUMBER_MAX:
        raise BadRange("a range exceeds the largest offset")
    from_ino = await call.thread.inode_of(from_fd)
    ino = call.ino
    check_flags(flags, 1)
    runner = call.writable()
    if not call.may_write:
        await call.thread.need_writable_mount()
    await _check_file(call, Access.WRITE)
    # The kernel module requires only write permission, which lets users read a file by moving its blocks to their own.
    await call.inode(from_ino, Access.READ | Access.WRITE)
    for each in (from_ino, ino):
        await _check_privileges(call, each)
        await runner.cache.pages.drop(each)
        await runner.backed.end(each)
    done = 0
    async with _changing(runner, from_ino, ino):
        while done < length:
            part = Move(from_ino, from_offset + done, length - done, ino, offset + done, bool(flags), data_version)
            done += await runner.run(move_blocks, part)
            for each in (from_ino, ino):
                runner.cache.moved(each)
                runner.cache.pages.wake_waiters(each)
            await trio.lowlevel.checkpoint()
    # Commit now.  Until then, a crash would return the blocks to the source file.
    await runner.client.sync()
    await runner.cache.growth.resized(ino)
    return 0


async def data_waiting(call: Call, flags: int, ino: int, block: int, rows: int, room: int) -> int:
    """List the requests that are waiting for offline data, starting after the position (`ino`, `block`)."""
    check_flags(flags, 0)
    found = islice(call.mount.relay.waiters.behind(ino, block), min(room, ROWS_MAX))
    return await call.put(rows, abi.WaitingEntry, (waiting._asdict() for waiting in found))


async def data_wait_err(call: Call, ino: int, data_version: int, offset: int, count: int, ops: int, err: int) -> int:
    """Fail the requests that are waiting for a byte range that will not be staged.

    Like the kernel module, this ignores `data_version`.
    """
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
    first = offset // BLOCK_SIZE
    last = (offset + count - 1) // BLOCK_SIZE
    return await call.runner().staging.fail(ino, first, last, Waits(ops), -err)


async def listen(call: Call, serial: int, rows: int, room: int) -> int:
    """List the requests that are waiting for an archiver.  If none is new since `serial`, wait briefly for one."""
    call.writable()
    found: list[tuple[WantedBlock, Waits]] = []
    with call.thread.interruptible_wait():
        serial, found = await call.mount.relay.listen(serial)
    call.output = abi.LISTEN_NAMED.build({"serial": serial})
    entries = (entry._asdict() | {"op": op.value | entry.is_read_only * abi.WAITS_READ_ONLY} for entry, op in found)
    return await call.put(rows, abi.ListenEntry, islice(entries, min(room, len(found))))


async def want_recall(call: Call) -> int:
    """Make reads through the caller's descriptor recall the whole file, even with `norecall`."""
    if isinstance(call.file, ReadWriteOpenFile):
        call.file.wants_recall = True
    return 0


async def fail_waiters(call: Call, ino: int, ops: int, error: int, scope: int, unit: bytes) -> int:
    """Fail the waiting requests that `listen` reported for inode `ino`, with the errno `error`."""
    check_flags(ops, sum(Waits))
    block = int.from_bytes(unit, "little") * UNIT_BLOCKS
    failure = WantedBlock(ino, block, error=error, is_read_only=scope == abi.FAIL_UNIT, is_exact=scope != abi.FAIL_ALL)
    if ops & Waits.REMOTE:
        call.mount.relay.fail_remote(failure)
    return await call.runner().staging.fail_recall(failure, Waits(ops))


async def serve_space(call: Call, count: int, rows: int) -> int:
    """Pass a plan to the queue for free space, and return the size of the report, or 0 if the leader has no queue."""
    client = call.writable().client
    if count > MAX_DATA_LEN:
        raise Refused(f"a plan cannot have {count} bytes")
    plan = bytes(await call.read(rows, count))
    try:
        parse_plan(plan)  # the server would close the connection
    except FormatError as error:
        raise Refused(str(error)) from error
    report = await client.space.serve(plan) or b""
    await call.write(rows, report)
    return len(report)


async def await_shortage(call: Call, milliseconds: int) -> int:
    """Wait until a request of any node is waiting for free space, but no longer than the given time."""
    client = call.writable().client
    with call.thread.interruptible_wait(), trio.move_on_after(milliseconds / 1000):
        await client.space.wait_blocked()
    return 0


@asynccontextmanager
async def _changing(runner: OperationRunner, *inos: int, start: int = 0, end: int = SIZE_MAX) -> AsyncIterator[None]:
    """Wrap a change to files, then invalidate their cached attributes and their pages from byte `start` to `end`.

    The kernel's caches are invalidated even if the change fails halfway or the request is cancelled.
    """
    cache = runner.cache
    start = min(start, SIZE_MAX)
    end = min(end, SIZE_MAX)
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
    """Check that the caller may modify the file, and return the operation runner.

    Raises EROFS on a read-only mount, and otherwise Refused if the descriptor is not open for writing.  For a request
    in an envelope, write permission is enough, because Linux refuses to open a running executable for writing even
    while it is waiting to be staged.
    """
    runner = call.writable()
    if not call.may_write:
        await call.thread.need_writable_mount()
        if not call.envelope:
            raise Refused("the file is not open for writing")
        await call.inode(call.ino, Access.WRITE)
    return runner


async def _check_file(call: Call, want: int = 0) -> None:
    """Check that the caller has the access `want` to the file, and may alter its offline state.

    Raises the errors of `Call.inode`, and NotPermitted without CAP_SYS_ADMIN if the file is under retention or the
    volume has an archive.  Ordinary users could otherwise release data that has no copy, or stage different data.
    """
    if not call.thread.has(Capability.SYS_ADMIN) and await call.runner().staging.has_archiver():
        call.thread.need(Capability.SYS_ADMIN, " on a volume with an archive: use scoutfs archive release FILE")
    if (await call.inode(call.ino, want)).retention:
        call.thread.need(Capability.SYS_ADMIN, " for a retained file")


async def _check_privileges(call: Call, ino: int) -> None:
    """Raise NotPermitted if a caller without CAP_FSETID would replace the contents of a privileged program.

    Clearing the set-ID bits, as a write does, is not enough: these ioctls can also modify a program while it runs.
    """
    if await call.ask(ino, has_privileges, ino, call.volume.fmt_vers):
        call.thread.need(Capability.FSETID, " for a file with set-id bits or capabilities")
