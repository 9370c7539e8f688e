"""Stand-in for pyfuse3 and its relay on a simulated host, because a process can have only one real pyfuse3."""

import os
import struct
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pyfuse3

from scoutfs.mount.control.handlers import ControlHandlers
from tests.mount import requests as op


def replace_binding(handlers: ControlHandlers) -> None:
    """Make the relay of a node call the filesystem directly."""
    filesystem = handlers.filesystem

    async def ask(opcode: int, ino: int, body: bytes, uid: int) -> bytes:
        try:
            return await _answer(filesystem, opcode, ino, body)
        except pyfuse3.FUSEError as error:
            raise OSError(error.errno, os.strerror(error.errno)) from None

    handlers.relay.ask = ask
    filesystem._replying = lambda: None


async def _answer(filesystem: Any, opcode: int, ino: int, body: bytes) -> bytes:
    match opcode:
        case op.LOOKUP:
            return _entry_out(await filesystem.lookup(ino, body[:-1], None))
        case op.SETATTR:
            fields = SimpleNamespace(**{f"update_{name}": bool(body[0] & bit) for name, bit in op.FATTR.items()})
            return bytes(16) + _attr(await filesystem.setattr(ino, None, fields, None, None))
        case op.OPEN:
            return struct.pack("=Q8x", (await filesystem.open(ino, *struct.unpack("=I4x", body), None)).fh)
        case op.RELEASE:
            await filesystem.release(*struct.unpack("=Q16x", body))
            return b""
    fh, offset, size = struct.unpack_from("=QQI", body)
    if opcode == op.READ:
        return await filesystem.read(fh, offset, size)
    if opcode == op.WRITE:
        return struct.pack("=I4x", await filesystem.write(fh, offset, body[-size:]))
    assert opcode == op.READDIRPLUS
    listing = bytearray()

    def add(token: None, name: bytes, attributes: Any, next_id: int) -> bool:
        dirent = struct.pack("=QqII", attributes.st_ino, next_id, len(name), attributes.st_mode >> 12)
        entry = _entry_out(attributes) + dirent + name + bytes(-len(name) % 8)
        if has_room := len(listing) + len(entry) <= size:
            listing.extend(entry)
        return has_room

    with mock.patch.object(pyfuse3, "readdir_reply", add):
        await filesystem.readdir(fh, offset, None)
    return bytes(listing)


def _entry_out(attributes: Any) -> bytes:
    return struct.pack("=Q32x", attributes.st_ino) + _attr(attributes)


def _attr(it: Any) -> bytes:
    seconds, nanoseconds = zip(*(divmod(time, 10**9) for time in (it.st_atime_ns, it.st_mtime_ns, it.st_ctime_ns)))
    others = it.st_mode, it.st_nlink, it.st_uid, it.st_gid, 0, it.st_blksize
    return struct.pack("=QQ8x3q9I4x", it.st_ino, it.st_size, *seconds, *nanoseconds, *others)
