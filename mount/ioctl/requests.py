"""The table of ioctls, with the handler and the permission check for each (spec 06 §6, §11.3)."""

import errno
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Capability
from scoutfs.format import ioctl as abi
from scoutfs.mount.fuse.handlers import Ioctl, OpenedFile
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.loss_reports import LOSS_TEXT, ChangesLost
from scoutfs.mount.ioctl import archive, attributes, by_number, indexes, inodes, volume
from scoutfs.mount.ioctl.call import Call, IoctlNodeParts
from scoutfs.mount.ioctl.caller import Callers

_TEXT_MAX = 1000
"""Maximum length in bytes of the error message that an `abi.ENVELOPE` ioctl returns."""


def _anyone(call: Call) -> None:
    """Allow any caller that has an open descriptor."""


def _archiver(call: Call) -> None:
    """Allow administrators, and the users authorized by `archive_group` or `user_archive`.

    The kernel module allows anyone.
    """
    options, thread = call.mount.options, call.thread
    if not (options.user_archive or thread.has(Capability.SYS_ADMIN) or thread.is_in_group(options.archive_group)):
        thread.need(Capability.SYS_ADMIN, ", or the group of the mount option archive_group")


def _searcher(call: Call) -> None:
    call.thread.need(Capability.DAC_READ_SEARCH)


def _administrator(call: Call) -> None:
    call.thread.need(Capability.SYS_ADMIN)


def _reading_administrator(call: Call) -> None:
    if not call.may_read:
        raise ScoutfsError("the file is not open for reading", errno.EBADF)
    _administrator(call)


class _Row(NamedTuple):
    """An ioctl with its permission check (`admit`), which runs first, and its handler (`serve`)."""

    ioctl: abi.Ioctl
    admit: Callable[[Call], None]
    serve: Callable[..., Awaitable[int]]


_TABLE = (
    _Row(abi.WALK_INODES, _archiver, indexes.walk),
    _Row(abi.INO_PATH, _searcher, inodes.ino_path),
    _Row(abi.RELEASE, _archiver, archive.release),
    _Row(abi.STAGE, _archiver, archive.stage),
    _Row(abi.STAT_MORE, _anyone, attributes.stat_more),
    _Row(abi.DATA_WAITING, _archiver, archive.data_waiting),
    _Row(abi.SETATTR_MORE, _anyone, attributes.setattr_more),  # the handler checks CAP_SYS_ADMIN after other things
    _Row(abi.LISTXATTR_HIDDEN, _anyone, inodes.hidden_xattrs),
    _Row(abi.SEARCH_XATTRS, _reading_administrator, indexes.search),
    _Row(abi.STATFS_MORE, _anyone, volume.statfs_more),
    _Row(abi.DATA_WAIT_ERR, _administrator, archive.data_wait_err),
    _Row(abi.ALLOC_DETAIL, _anyone, volume.alloc_detail),
    _Row(abi.MOVE_BLOCKS, _archiver, archive.move),
    _Row(abi.RESIZE_DEVICES, _reading_administrator, volume.resize),
    _Row(abi.READ_XATTR_TOTALS, _reading_administrator, indexes.totals),
    _Row(abi.GET_ALLOCATED_INOS, _reading_administrator, inodes.allocated_inos),
    _Row(abi.GET_REFERRING_ENTRIES, _searcher, inodes.referring_entries),
    _Row(abi.GET_ATTR_X, _anyone, attributes.get),
    _Row(abi.SET_ATTR_X, _anyone, attributes.change),  # see SETATTR_MORE
    _Row(abi.GET_QUOTA_RULES, _administrator, volume.quota_rules),
    _Row(abi.ADD_QUOTA_RULE, _administrator, volume.add_quota_rule),
    _Row(abi.DEL_QUOTA_RULE, _administrator, volume.delete_quota_rule),
    _Row(abi.READ_XATTR_INDEX, _administrator, indexes.xattr_index),
    _Row(abi.PUNCH_OFFLINE, _archiver, archive.punch_offline),
    _Row(abi.INJECT_TOTL_DELTA, _administrator, indexes.inject_total),
    _Row(abi.GET_INODE, _anyone, inodes.whole_inode),
    _Row(abi.GET_EXTENTS, _anyone, inodes.extents),
    _Row(abi.GET_SPACE, _anyone, volume.space),
    _Row(abi.GROW, _administrator, volume.grow),
    _Row(abi.SYNC, _anyone, volume.sync),
    _Row(abi.COMMIT, _anyone, volume.commit),
    _Row(abi.GET_ITEMS, _administrator, by_number.get_items),
    _Row(abi.GET_MANY_ITEMS, _administrator, by_number.get_many_items),
    _Row(abi.GET_USES, _administrator, by_number.get_uses),
    _Row(abi.SET_HIDDEN, _administrator, by_number.for_inode(by_number.set_hidden)),
    _Row(abi.READ_INODE, _administrator, by_number.for_inode(by_number.read)),
    _Row(abi.RELEASE_INODE, _administrator, by_number.for_inode(archive.release)),
    _Row(abi.STAGE_INODE, _administrator, by_number.for_inode(archive.stage, even_if_unlinked=True)),
    _Row(
        abi.PUNCH_INODE,
        _administrator,
        by_number.for_inode(partial(archive.punch_offline, even_if_retained=True), even_if_unlinked=True),
    ),
    _Row(abi.STAGE_RUNS, _administrator, by_number.for_inode(archive.stage_runs, even_if_unlinked=True)),
    _Row(abi.PUNCH_RUNS, _administrator, by_number.for_inode(archive.punch_runs, even_if_unlinked=True)),
    _Row(abi.SET_INODE_ATTR_X, _administrator, by_number.for_inode(attributes.change)),
    _Row(abi.WALK_CHANGES, _administrator, indexes.changes),
    _Row(abi.LISTEN_NAMED, _administrator, archive.listen),
    _Row(abi.WANT_RECALL, _anyone, archive.want_recall),
    _Row(abi.FAIL_WAITERS, _administrator, archive.fail_waiters),
    _Row(abi.SERVE_SPACE, _administrator, archive.serve_space),
    _Row(abi.AWAIT_SHORTAGE, _administrator, archive.await_shortage),
    _Row(abi.GET_QUOTA_VERSION, _administrator, volume.quota_version),
    _Row(abi.FITRIM, _administrator, volume.trim),
)
_CHANGING_OTHERS = frozenset(
    ioctl.number
    for ioctl in (
        *(abi.RESIZE_DEVICES, abi.GROW, abi.ADD_QUOTA_RULE, abi.DEL_QUOTA_RULE, abi.INJECT_TOTL_DELTA),
        *(abi.SET_HIDDEN, abi.RELEASE_INODE, abi.STAGE_INODE, abi.PUNCH_INODE, abi.SET_INODE_ATTR_X),
        *(abi.STAGE_RUNS, abi.PUNCH_RUNS),
    )
)
"""The ioctls that change something other than the open file, so that their handlers do not look at its mount."""
_ROWS = frozendict({row.ioctl.number: row for row in _TABLE})


def handlers(mount: IoctlNodeParts, callers: Callers) -> dict[int, Ioctl]:
    """Return {ioctl number: handler} for the FUSE dispatcher."""
    return {number: partial(_answer, mount, callers, number) for number in (*_ROWS, abi.ENVELOPE)}


async def _answer(
    mount: IoctlNodeParts,
    callers: Callers,
    number: int,
    file: OpenedFile | None,
    address: int,
    argument: bytes,
    request: Request,
) -> tuple[int, bytes]:
    # Directories, and files on a `norecovery` mount, have no flags and are open for reading only.
    flags = getattr(file, "flags", os.O_RDONLY)
    async with callers.calling(request) as thread:
        if number == abi.ENVELOPE:
            call = Call(mount, thread, request.ino, flags, abi.ARGUMENT_AT, bytearray(argument), file)
            await _serve_envelope(call)
            return 0, bytes(call.envelope)
        call = Call(mount, thread, request.ino, flags, address, bytearray(), file)
        result = await _serve(_ROWS[number], call, argument)
        return result, call.output


async def _serve_envelope(call: Call) -> None:
    """Run the ioctl wrapped in an `abi.ENVELOPE` call, and store its result or error message in the call's buffer."""
    head = abi.EnvelopeHead.parse(bytes(call.envelope[: abi.ARGUMENT_AT]))
    call.needs_logs = head.result != abi.COMMITTED_IS_ENOUGH
    try:
        if head.number not in _ROWS:
            raise ScoutfsError("unknown request: the mount process runs a different version", errno.ENOTTY)
        argument = bytes(call.envelope[abi.ARGUMENT_AT : abi.BUFFER_AT])
        head.result = await _serve(_ROWS[head.number], call, argument)
        await call.write(abi.ARGUMENT_AT, call.output)
    except ChangesLost:
        head.result = await _refuse(call, errno.EIO, LOSS_TEXT)
    except ScoutfsError as error:
        if error.errno == errno.EIO:
            raise  # the dispatcher counts and logs corruption
        head.result = await _refuse(call, error.errno, str(error))
    await call.write(0, abi.EnvelopeHead.build(head))


async def _refuse(call: Call, number: int, reason: str) -> int:
    """Store an error message in the buffer of an `abi.ENVELOPE` call, and return the negated errno."""
    await call.write(abi.BUFFER_AT, reason.encode(errors="replace")[:_TEXT_MAX] + b"\0")
    return -number


async def _serve(row: _Row, call: Call, argument: bytes) -> int:
    row.admit(call)
    if row.ioctl.number in _CHANGING_OTHERS and not call.may_write:
        await call.thread.refuse_read_only_mount(call.file)
    if row.ioctl in (abi.GET_QUOTA_RULES, abi.READ_XATTR_INDEX):
        # The direction bits of these ioctls wrongly declare no input, so the kernel has not copied their argument.
        argument = bytes(await call.read(call.address, row.ioctl.argument.sizeof()))
    elif not row.ioctl.number & abi.IN:
        return await row.serve(call)
    fields = row.ioctl.argument.parse(argument)
    fields.pop("pad", None)
    return await row.serve(call, **fields)
