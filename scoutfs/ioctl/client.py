"""Low-level ioctl client that works on our mounts and on those of the kernel module (spec 06 §7, §11.3)."""

import ctypes
import errno
import os
import stat
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format import ioctl as abi
from scoutfs.format.fixed import FixedStruct
from scoutfs.host import linux
from scoutfs.host.mount_table import mount_of, mount_table
from scoutfs.waits import shows_outage

REPORT_TIMEOUT = 3.0
"""Interval in seconds at which the client checks whether the node has reported why requests are blocked."""

ROOM = abi.ENVELOPE_SIZE - abi.BUFFER_AT
"""Size in bytes of the result buffer in an envelope, the fixed-size ioctl argument that wraps another ioctl."""
_IN_ENVELOPE = ROOM // BLOCK_SIZE * BLOCK_SIZE
"""Bytes of the whole blocks that fit there."""

_REASONS = frozendict(
    {
        errno.EPERM: "this needs root, or the file is retained",
        errno.ESTALE: "the file has a different data version, or is not in use on this mount",
        errno.EINVAL: "a range is not aligned to 4 KiB blocks, or the request does not fit the file",
        errno.EROFS: "the volume is mounted read-only here",
        errno.EOPNOTSUPP: "volumes of format version 1 do not support this",
        errno.ENOTTY: "no ScoutFS volume is mounted here",
    }
)
"""Likely explanation for each errno, for errors without a message, such as those from the kernel module."""


class Reply(NamedTuple):
    """Reply to an ioctl: its return value, the updated fields of its argument, and its result buffer."""

    result: int
    fields: dict[str, Any]
    rows: bytes

    def entries(self, entry: FixedStruct) -> list[dict[str, Any]]:
        """Parse the result buffer as an array of `entry` structures, whose length is the ioctl's return value."""
        size = entry.sizeof()
        return [entry.parse(self.rows[at : at + size]) for at in range(0, self.result * size, size)]


class MountedPath:
    """File or directory on a mounted volume, on which ioctls are issued.  Symbolic links are followed.

    Requests have no timeout, but the reason for a delay is printed once on standard error.  The constructor and all
    methods raise ScoutfsError.

    name: name of the file in messages; defaults to `path`
    forces_commits: see `MountedVolume`
    """

    def __init__(self, path: str | os.PathLike[str], name: str = "", *, forces_commits: bool = True) -> None:
        self._envelope_flags = 0 if forces_commits else abi.COMMITTED_IS_ENOUGH
        self._path = os.fspath(path)
        self._name = name or self._path
        self._descriptors: dict[int, int] = {}
        """Open file descriptors by access mode."""
        self._is_memory_accessible = True
        """False once it is known that the mount process is not permitted to access this process's memory."""
        with ExitStack() as stack, self._errors():
            closed = threading.Event()
            stack.callback(closed.set)
            threading.Thread(target=self._explain_delay, args=(closed,), daemon=True).start()
            self.status = os.stat(path)
            # Opening a device or a FIFO has side effects, and its ioctls would not reach the filesystem.
            if stat.S_IFMT(self.status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
                raise ScoutfsError(f"{path}: not a regular file or directory", errno.ENOTTY)
            self._open = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()

    def descriptor(self, access: int = os.O_RDONLY) -> int:
        """Return a descriptor for the file, which stays open until this object is closed."""
        with self._errors():
            return self._descriptor(access)

    def call(self, ioctl: abi.Ioctl, access: int = os.O_RDONLY, buffer: bytes = b"", /, **fields: Any) -> Reply:
        """Issue an ioctl on a descriptor opened with `access`.  Omitted fields are 0, and `rows` is set automatically.

        buffer: input data to place at the start of the envelope's buffer
        """
        envelope = ctypes.create_string_buffer(abi.ENVELOPE_SIZE)
        start = ctypes.addressof(envelope)
        head = abi.EnvelopeHead.build({"number": ioctl.number, "result": self._envelope_flags})

        def fill(rows: int) -> None:
            envelope.raw = (head + ioctl.build({**fields, "rows": rows})).ljust(abi.BUFFER_AT, b"\0") + buffer

        with self._errors():
            fd = self._descriptor(access)
            try:
                fill(abi.BUFFER_AT)
                linux.ioctl(fd, abi.ENVELOPE, start)
                result = abi.EnvelopeHead.parse(envelope.raw).result
            except OSError as error:
                if error.errno != errno.ENOTTY:
                    raise
                # The kernel module does not support envelopes, so issue the plain ioctl.
                fill(start + abi.BUFFER_AT)
                result = linux.ioctl(fd, ioctl.number, start + abi.ARGUMENT_AT)
        argument = envelope.raw[abi.ARGUMENT_AT : abi.BUFFER_AT]
        rows = envelope.raw[abi.BUFFER_AT :]
        if result < 0:
            raise ScoutfsError(rows.partition(b"\0")[0].decode(errors="replace"), -result)
        return Reply(result, ioctl.argument.parse(argument), rows)

    def attributes(self) -> dict[str, Any]:
        """Return all GET_ATTR_X attributes that the volume's format supports.  Times are in ns since the epoch."""
        names = list(abi.ATTRIBUTE_ENDS)
        try:
            reply = self.call(abi.GET_ATTR_X, mask=abi.attribute_mask(names))
        except ScoutfsError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            reply = self.call(abi.GET_ATTR_X, mask=abi.attribute_mask(names[:-2]))
        return abi.masked_attributes(reply.fields)

    def set_attributes(self, *, size_offline: bool = False, **new: int | None) -> None:
        """Set the given attributes, named as in `attributes`.  Those that are None stay unchanged."""
        given = {name: value for name, value in new.items() if value is not None}
        self.call(abi.SET_ATTR_X, flags=size_offline, **abi.attribute_fields(given))

    def release(self, offset: int, length: int, data_version: int) -> None:
        """Free the blocks in a byte range of an archived file, leaving that range offline."""
        self.call(abi.RELEASE, os.O_WRONLY, offset=offset, length=length, data_version=data_version)

    def stage(self, offset: int, data: bytes, data_version: int, ino: int = 0, limit: int = 0) -> None:
        """Write archived data back into an offline range of a file.

        If the mount process cannot read this process's memory, the data is sent in pieces that fit into an envelope.
        So is a single piece for `ino`, which spares the node a worker process.

        ino: inode number of the file to stage; 0 for this file itself
        limit: with `ino`, the offset past which no blocks are preallocated; 0 for none
        """
        if self._is_memory_accessible and not (ino and len(data) <= _IN_ENVELOPE):
            address = ctypes.cast(ctypes.c_char_p(data), ctypes.c_void_p).value or 0
            try:
                return self._stage(ino, offset, address, len(data), data_version, limit)
            except ScoutfsError as error:
                if error.errno != errno.EPERM:
                    raise
                self._is_memory_accessible = False
        for at in range(0, len(data), _IN_ENVELOPE):
            piece = data[at : at + _IN_ENVELOPE]
            self._stage(ino, offset + at, abi.BUFFER_AT, len(piece), data_version, limit, piece)
        return None

    def stage_runs(self, ino: int, runs: Sequence[tuple[int, bytes]], data_version: int) -> None:
        """Stage up to `abi.RUNS_MAX` ascending (offset, data) of a file, which together have at most 1 MiB."""
        if self._is_memory_accessible:
            rows = b"".join(abi.RUN.pack(offset, len(data)) for offset, data in runs)
            joined = b"".join(data for _, data in runs)
            address = ctypes.cast(ctypes.c_char_p(joined), ctypes.c_void_p).value or 0
            fields = {"ino": ino, "data_version": data_version, "count": len(runs), "data": address}
            try:
                self.call(abi.STAGE_RUNS, os.O_RDONLY, rows, **fields)
                return
            except ScoutfsError as error:
                if error.errno not in (errno.EPERM, errno.ENOTTY):  # ENOTTY: the node runs version 0.4.0
                    raise
        for offset, data in runs:
            self.stage(offset, data, data_version, ino, offset + len(data))

    def read(self, ino: int, offset: int, length: int) -> bytes:
        """Return up to `abi.READ_MAX` bytes of any file's online data; fewer than `length` only at EOF.

        If the mount process cannot write to this process's memory, the data comes in pieces that fit into an envelope.
        """
        if length > ROOM and self._is_memory_accessible:
            buffer = ctypes.create_string_buffer(length)
            try:
                reply = self.call(abi.READ_INODE, ino=ino, data=ctypes.addressof(buffer), offset=offset, length=length)
                return ctypes.string_at(buffer, reply.result)
            except ScoutfsError as error:
                if error.errno != errno.EPERM:
                    raise
                self._is_memory_accessible = False
        data = bytearray()
        while len(data) < length:
            size = min(ROOM, length - len(data))
            reply = self.call(abi.READ_INODE, ino=ino, data=abi.BUFFER_AT, offset=offset + len(data), length=size)
            if not reply.result:
                break
            data += reply.rows[: reply.result]
        return bytes(data)

    def commit(self) -> None:
        """Commit all of the node's changes.

        Unlike `sync`, this leaves a pending error about lost changes unreported.
        """
        try:
            self.call(abi.COMMIT)
        except ScoutfsError as error:
            if error.errno != errno.ENOTTY:
                raise
            self.sync()

    def sync(self) -> None:
        """Commit all of the node's changes.

        Raises ScoutfsError (EIO) if a fence has discarded changes and the caller has not been notified yet.
        """
        try:
            self.call(abi.SYNC)
        except ScoutfsError as error:
            if error.errno != errno.ENOTTY:
                raise
            self.call(abi.STATFS_MORE)  # make sure that this is the kernel module, not some other filesystem
            with self._errors():
                linux.syncfs(self._descriptor(os.O_RDONLY))

    def _stage(
        self, ino: int, offset: int, address: int, length: int, data_version: int, limit: int, buffer: bytes = b""
    ) -> None:
        fields = {"offset": offset, "data": address, "length": length, "data_version": data_version}
        fields["span"] = max(limit - offset, 0) // BLOCK_SIZE
        ioctl, access = (abi.STAGE_INODE, os.O_RDONLY) if ino else (abi.STAGE, os.O_WRONLY)
        staged = self.call(ioctl, access, buffer, ino=ino, **fields).result
        if staged != length:
            raise ScoutfsError(f"{self._name}: only {staged} of {length} bytes were staged", errno.EIO)

    def _descriptor(self, access: int) -> int:
        if access not in self._descriptors:
            try:
                fd = os.open(self._path, access | abi.O_IOCTLS | os.O_CLOEXEC | os.O_NOCTTY)
            except OSError as error:
                if error.errno != errno.ETXTBSY:
                    raise
                # A running executable cannot be opened for writing, but it may be waiting to be staged.
                return self._descriptor(os.O_RDONLY)
            self._open.callback(os.close, fd)
            # All requests must go to the file that `status` describes, even if another file has taken its name.
            if not os.path.samestat(os.fstat(fd), self.status):
                raise ScoutfsError(f"{self._name}: it was replaced concurrently", errno.ESTALE)
            self._descriptors[access] = fd
        return self._descriptors[access]

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Convert any OSError into a ScoutfsError that names the file and the likely reason."""
        try:
            yield
        except OSError as error:
            number = error.errno or errno.EIO
            raise ScoutfsError(f"{self._name}: {_REASONS.get(number, error.strerror)}", number) from error

    def _explain_delay(self, closed: threading.Event) -> None:
        with suppress(OSError):
            while not closed.wait(REPORT_TIMEOUT):
                mount = mount_of(os.path.abspath(self._name), mount_table())
                if mount and mount.is_scoutfs:
                    text = Path(mount.target, ".scoutfs/waiting").read_text()
                    if shows_outage(text):
                        print(f"scoutfs: {text.strip()}", file=sys.stderr)
                        return
