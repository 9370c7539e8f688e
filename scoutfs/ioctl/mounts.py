"""Requests of commands to a mount: by ioctl(2), which the kernel module serves too, else by the socket (spec 06 §7)."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from functools import cached_property, partial
from types import MappingProxyType
from typing import Any, Self

from scoutfs.errors import ScoutfsError
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.quota_rules import decode_rule, encode_rule, parse_rule, rule_text
from scoutfs.format import ioctl as abi
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.quota import QuotaRule
from scoutfs.host.linux import syncfs
from scoutfs.host.mount_table import mount_of, mount_table
from scoutfs.ioctl.client import MountedVolume, NotMounted, explained
from scoutfs.ioctl.framing import name_text

BUFFER_SIZE = 65535
"""Size in bytes of the buffer for results: the most that every request can take."""

_REASONS = MappingProxyType(
    {
        errno.EPERM: "this needs root, or the file is retained",
        errno.ESTALE: "the file has another data version, or is not in use on this mount",
        errno.EINVAL: "a range is not whole blocks of 4 KiB, or the request does not fit the file",
        errno.EROFS: "the volume is mounted read-only here",
        errno.EOPNOTSUPP: "volumes of format version 1 do not support this",
    }
)
"""Likely reasons of errors, for mounts without a socket to tell the real one."""

_Fields = dict[str, Any]


class Mount:
    """Mount of a path; requests and responses are those of `MountedVolume`.  Requests for a file concern that path.

    A request whose ioctl fails is repeated on the socket, if there is one: it serves callers that are out of the
    mount's reach, and tells the reason of a refusal.  A request that failed halfway goes on there with the same result.

    Raises ScoutfsError if the path does not exist; symbolic links are followed.
    """

    def __init__(self, path: str) -> None:
        self._path, self._open, self._uses_socket = path, ExitStack(), False
        self._descriptors: dict[tuple[str, int], int] = {}
        try:
            with explained(path):
                self.status = os.stat(path)
        except OSError as error:
            raise ScoutfsError(f"{path}: {error.strerror}", error.errno or errno.EIO) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()

    def ask(self, request: str, /, payload: bytes = b"", **arguments: Any) -> _Fields:
        """Return the fields of the last response.  Has no timeout.  Raises ScoutfsError."""
        *_, last = self.answers(request, payload, **arguments)
        return last

    def answers(self, request: str, /, payload: bytes = b"", **arguments: Any) -> Iterator[_Fields]:
        """Yield the fields of each response.  `source` is the path of the inode `from_ino`.  Raises ScoutfsError."""
        fields, source = {"ino": self.status.st_ino, **arguments}, arguments.get("source")
        number, has_answered = errno.ENOTTY, False
        fields.pop("source", None)
        try:
            if not self._uses_socket:
                for answer in _BY_IOCTL[request](self, fields | {"payload": payload, "source": source}):
                    has_answered = True
                    yield answer
                return
        except OSError as error:
            number = error.errno or errno.EIO
        refusal = ScoutfsError(f"{self._path}: {_REASONS.get(number, os.strerror(number))}", number)
        if has_answered or number == errno.EROFS:
            raise refusal
        try:
            socket = self._socket
        except ScoutfsError:
            if number == errno.ENOTTY:
                raise
            raise refusal from None
        try:
            yield from socket.answers(request, payload, **fields)
        except ScoutfsError as error:
            # the socket knows only the capabilities of root
            if error.errno == errno.EPERM and number not in (errno.ENOTTY, errno.EPERM, errno.EACCES):
                raise refusal from None
            raise
        self._uses_socket = True

    def descriptor(self, access: int = os.O_RDONLY, path: str | None = None) -> int:
        """Return a descriptor of a regular file or directory, by default of this path.  Raises OSError."""
        key = path or self._path, access
        if key not in self._descriptors:
            # opening a device or a FIFO has effects, and its ioctls go elsewhere
            if stat.S_IFMT(os.stat(key[0]).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
                raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
            fd = os.open(key[0], access | os.O_CLOEXEC | os.O_NOCTTY)
            self._open.callback(os.close, fd)
            # all requests concern the file of `status`, even if another one gets its name
            if path is None and not os.path.samestat(os.fstat(fd), self.status):
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
            self._descriptors[key] = fd
        return self._descriptors[key]

    def call(self, ioctl: abi.Ioctl, fields: _Fields, access: int = os.O_RDONLY) -> tuple[int, _Fields, bytes]:
        """Return the result of an ioctl, its argument afterwards, and its buffer for results.  Raises OSError."""
        rows = ctypes.create_string_buffer(BUFFER_SIZE)
        argument = bytearray(ioctl.build({"rows": ctypes.addressof(rows), "room": BUFFER_SIZE} | fields))
        with explained(self._path):
            result = fcntl.ioctl(self.descriptor(access), ioctl.number, argument)
        return result, dict(ioctl.argument.parse(bytes(argument))), rows.raw

    @cached_property
    def _socket(self) -> MountedVolume:
        return self._open.enter_context(closing(MountedVolume.at(self._path)))

    @property
    def is_of_kernel(self) -> bool:
        """True for a mount of the kernel module.  Raises OSError."""
        mount = mount_of(os.path.realpath(self._path), mount_table())
        return mount is not None and mount.type == "scoutfs"


def _array(entry: FixedStruct, rows: bytes, count: int) -> list[_Fields]:
    size = entry.sizeof()
    return [dict(entry.parse(rows[at : at + size])) for at in range(0, count * size, size)]


def _plain(ioctl: abi.Ioctl, access: int, mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    yield mount.call(ioctl, fields, access)[1]


def _stage(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    data = fields["payload"]
    buffer = {"data": ctypes.cast(data, ctypes.c_void_p).value, "length": len(data)}
    if (staged := mount.call(abi.STAGE, fields | buffer, os.O_WRONLY)[0]) != len(data):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    yield {"staged": staged}


def _move_blocks(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    yield mount.call(abi.MOVE_BLOCKS, fields | {"from_fd": mount.descriptor(path=fields["source"])}, os.O_WRONLY)[1]


def _data_waiting(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    while True:
        count, _, rows = mount.call(abi.DATA_WAITING, fields | {"room": BUFFER_SIZE // abi.WaitingEntry.sizeof()})
        yield {"waiting": (found := _array(abi.WaitingEntry, rows, count))}
        if not found:
            return
        fields = found[-1]


def _data_wait_err(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    yield {"waiters": mount.call(abi.DATA_WAIT_ERR, fields)[0]}


def _get_attr_x(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    try:
        found = mount.call(abi.GET_ATTR_X, {"mask": (1 << len(abi.ATTRIBUTE_ENDS)) - 1})[1]
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        # format version 1 lacks the last two
        found = mount.call(abi.GET_ATTR_X, {"mask": (1 << len(abi.ATTRIBUTE_ENDS) - 2) - 1})[1]
    yield abi.masked_attributes(found)


def _set_attr_x(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    new = {name: fields[name] for name in abi.ATTRIBUTE_ENDS if fields.get(name) is not None}
    yield mount.call(abi.SET_ATTR_X, abi.attribute_fields(new) | {"flags": fields.get("size_offline", 0)})[1]


def _listxattr_hidden(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    while True:
        size, fields, rows = mount.call(abi.LISTXATTR_HIDDEN, {name: fields.get(name, 0) for name in ("hash", "id")})
        yield {"names": [name_text(name) for name in rows[:size].split(b"\0")[:-1]]}
        if not size:
            return


def _referring_entries(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    while True:
        count, _, rows = mount.call(abi.GET_REFERRING_ENTRIES, fields)
        found = []
        for _ in range(count):
            head = abi.LinkHead.parse(rows)
            name, rows = rows[abi.LinkHead.sizeof() :][: head.name_bytes], rows[head.entry_bytes :]
            found.append({"dir_ino": head.dir_ino, "pos": head.pos, "type": head.type, "name": name_text(name)})
        yield {"entries": found}
        if not found or head.is_last & 1:
            return
        fields = fields | {"dir_ino": head.dir_ino, "pos": min(head.pos + 1, NUMBER_MAX)}


def _allocated_inos(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    count, _, rows = mount.call(abi.GET_ALLOCATED_INOS, fields)
    yield {"inos": [entry["ino"] for entry in _array(abi.InoEntry, rows, count)]}


def _change_rule(ioctl: abi.Ioctl, mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    yield mount.call(ioctl, dict(ioctl.argument.parse(encode_rule(parse_rule(fields["rule"])))))[1]


def _quota_get(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    size = QuotaRule.sizeof()
    while True:
        position = {name: fields.get(name, 0) for name in ("hash", "number")}
        count, fields, rows = mount.call(abi.GET_QUOTA_RULES, position | {"room": BUFFER_SIZE // size})
        yield {"rules": [rule_text(decode_rule(rows[at : at + size])) for at in range(0, count * size, size)]}
        if not count:
            return


def _resize(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    if not fields.get("whole"):
        return _plain(abi.RESIZE_DEVICES, os.O_RDONLY, mount, fields)
    if mount.is_of_kernel:
        raise NotMounted("this is a mount of the kernel module: give the new sizes with -m and -d")
    raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))


def _sync(mount: Mount, fields: _Fields) -> Iterator[_Fields]:
    if not mount.is_of_kernel:
        # syncfs(2) does not reach every mount of this project
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
    syncfs(mount.descriptor())
    yield {}


_BY_IOCTL: Mapping[str, Callable[[Mount, _Fields], Iterator[_Fields]]] = MappingProxyType(
    {
        "allocated_inos": _allocated_inos,
        "data_wait_err": _data_wait_err,
        "data_waiting": _data_waiting,
        "get_attr_x": _get_attr_x,
        "listxattr_hidden": _listxattr_hidden,
        "move_blocks": _move_blocks,
        "punch_offline": partial(_plain, abi.PUNCH_OFFLINE, os.O_WRONLY),
        "quota_add": partial(_change_rule, abi.ADD_QUOTA_RULE),
        "quota_del": partial(_change_rule, abi.DEL_QUOTA_RULE),
        "quota_get": _quota_get,
        "referring_entries": _referring_entries,
        "release": partial(_plain, abi.RELEASE, os.O_WRONLY),
        "resize": _resize,
        "set_attr_x": _set_attr_x,
        "stage": _stage,
        "statfs": partial(_plain, abi.STATFS_MORE, os.O_RDONLY),
        "sync": _sync,
    }
)
