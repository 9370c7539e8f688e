"""Ways to read and to change a file.  Their functions run in a worker, whose working directory has the files."""

import contextlib
import ctypes
import enum
import errno
import fcntl
import mmap
import os
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from tests.conformance.coherence import syscalls

PAGE = mmap.PAGESIZE
LARGEST = 1 << 19
"""Limit for the size of files, and length of all mappings, in bytes."""
SCRATCH = "scratch"
"""Directory for the targets of copies."""
SUBDIRECTORY, ROOT = f"{SCRATCH}/directory", ".."
"""Directories whose attributes are checked."""
FIELDS = ("st_mode", "st_uid", "st_gid", "st_nlink", "st_mtime_ns", "st_ctime_ns")
"""Attributes of a directory that are checked."""
TEMPORARY = "temporary"
"""Name of a new file before it replaces another one."""
MARK = re.compile(rb"<\d{7}>")
"""Text that tells the versions of a program apart."""


class Kind(enum.Enum):
    """Result of a read, or effect of a change."""

    BYTES = enum.auto()
    PAGES = enum.auto()
    """Contents, with zeros up to the end of the last page."""
    SIZE = enum.auto()
    NAMES = enum.auto()
    OUTPUT = enum.auto()
    ATTRIBUTES = enum.auto()

    OVERWRITE = enum.auto()
    EXTEND = enum.auto()
    APPEND = enum.auto()
    GROW = enum.auto()
    SHRINK = enum.auto()
    ALLOCATE = enum.auto()
    ZERO = enum.auto()
    ZERO_AND_ALLOCATE = enum.auto()
    NOTHING = enum.auto()
    REWRITE = enum.auto()
    REPLACE = enum.auto()
    RECREATE = enum.auto()
    RENAME = enum.auto()
    UNLINK = enum.auto()
    DIRECTORY = enum.auto()


class Reach(enum.Enum):
    """Part of a file that a way may access."""

    ANY = enum.auto()
    PRESENT = enum.auto()
    """Bytes that the file has now; an access to a later page raises SIGBUS."""
    KNOWN = enum.auto()
    """Bytes that the kernel must know of without a request (docs/internals/design.md#file-sizes)."""


class Request(NamedTuple):
    """Arguments of one step.

    file: number of the file in the model; old descriptors are kept under it, because names change
    target: new name, for a rename; an entry, for a change of a directory
    """

    way: str
    name: str
    file: int = 0
    offset: int = 0
    length: int = 0
    data: bytes = b""
    target: str = ""


class Handle:
    """Descriptor of a file, and the address of its mapping if the way has one."""

    def __init__(self, name: str, way: Way) -> None:
        self.fd = -1 if way.flags is None else os.open(name, way.flags, 0o755)
        self.address = 0
        if way.mapping:
            protection = mmap.PROT_READ | (mmap.PROT_WRITE if way.flags == os.O_RDWR else 0)
            try:
                self.address = syscalls.map_file(self.fd, LARGEST, protection, way.mapping)
            except OSError:
                self.close()
                raise

    def close(self) -> None:
        """Remove the mapping and close the descriptor."""
        if self.address:
            syscalls.unmap(self.address, LARGEST)
        if self.fd >= 0:
            os.close(self.fd)


@dataclass(frozen=True)
class Way:
    """Way to read or to change a file.

    flags: of open(2); None if the function takes the name
    mapping: flags of mmap(2), or 0
    old: descriptor and mapping stay open for later steps, also when the file loses its name
    may_end_early: Linux ends the call at the size that it knows and sends no request, so through an old descriptor it
        may lack the bytes beyond `Reach.KNOWN`
    """

    kind: Kind
    call: Callable[[Handle, Request], object]
    flags: int | None = os.O_RDONLY
    mapping: int = 0
    reach: Reach = Reach.ANY
    old: bool = False
    may_end_early: bool = False

    @property
    def is_direct(self) -> bool:
        """True if offsets and lengths must be multiples of a page."""
        return bool((self.flags or 0) & os.O_DIRECT)

    def key(self, file: int) -> tuple[int, int | None, int]:
        """Return the key of an old handle; ways that open a file alike share it."""
        return file, self.flags, self.mapping


def _after_fstat(call: Callable[[Handle, Request], object]) -> Callable[[Handle, Request], object]:
    def both(handle: Handle, request: Request) -> object:
        os.fstat(handle.fd)
        return call(handle, request)

    return both


def _under_lock(
    lock: Callable[[int, int], object], call: Callable[[Handle, Request], object]
) -> Callable[[Handle, Request], object]:
    def both(handle: Handle, request: Request) -> object:
        lock(handle.fd, fcntl.LOCK_SH)
        try:
            return call(handle, request)
        finally:
            lock(handle.fd, fcntl.LOCK_UN)

    return both


# -- reads -----------------------------------------------------------------------------------------------------------


def _read(handle: Handle, request: Request) -> bytes:
    os.lseek(handle.fd, request.offset, os.SEEK_SET)
    return os.read(handle.fd, request.length)


def _pread(handle: Handle, request: Request) -> bytes:
    return os.pread(handle.fd, request.length, request.offset)


def _readv(handle: Handle, request: Request) -> bytes:
    buffers = [bytearray(request.length // 3), bytearray(request.length - request.length // 3)]
    os.lseek(handle.fd, request.offset, os.SEEK_SET)
    count = os.readv(handle.fd, buffers)
    return b"".join(buffers)[:count]


def _read_aligned(handle: Handle, request: Request) -> bytes:
    with mmap.mmap(-1, request.length) as buffer:
        return buffer[: os.preadv(handle.fd, [buffer], request.offset)]


def _io_uring(handle: Handle, request: Request) -> bytes:
    return syscalls.read_by_io_uring(handle.fd, request.length, request.offset)


def _copied(target: int, request: Request, copy: Callable[[int, int], int]) -> bytes:
    """Repeat `copy(offset, length)` up to the end of the range or the file; close `target` and return its contents."""
    try:
        done = 0
        while done < request.length and (count := copy(request.offset + done, request.length - done)):
            done += count
        return os.pread(target, done, 0)
    finally:
        os.close(target)


def _sendfile(handle: Handle, request: Request) -> bytes:
    target = syscalls.memory_file()
    return _copied(target, request, lambda offset, length: os.sendfile(target, handle.fd, offset, length))


def _splice(handle: Handle, request: Request) -> bytes:
    target, (source, sink) = syscalls.memory_file(), os.pipe()

    def copy(offset: int, length: int) -> int:
        count = os.splice(handle.fd, sink, length, offset_src=offset)
        return count and os.write(target, os.read(source, count))

    try:
        return _copied(target, request, copy)
    finally:
        os.close(source)
        os.close(sink)


def _copy_file_range(handle: Handle, request: Request) -> bytes:
    # Linux copies only within one filesystem.
    target = os.open(f"{SCRATCH}/{os.getpid()}", os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
    return _copied(target, request, lambda offset, length: syscalls.copy_range(handle.fd, target, length, offset))


def _load(handle: Handle, request: Request) -> bytes:
    return ctypes.string_at(handle.address + request.offset, request.length)


def _load_until_fault(handle: Handle, request: Request) -> bytes:
    target = syscalls.memory_file()

    def copy(offset: int, length: int) -> int:
        try:
            return syscalls.write_from(target, handle.address + offset, min(length, PAGE - offset % PAGE))
        except OSError as error:
            if error.errno != errno.EFAULT:
                raise
            return 0

    return _copied(target, request, copy)


def _execute(handle: Handle, request: Request) -> bytes:
    done = subprocess.run(["sh", "-c", "no-such-command"], executable=f"./{request.name}", capture_output=True, env={})
    found = MARK.search(done.stderr)
    return found[0] if found else b"status %d: %s" % (done.returncode, done.stderr)


def _sizes_in_listing(handle: Handle, request: Request) -> int:
    os.listdir()
    return os.stat(request.name).st_size


def _attributes(place: str | int) -> dict[str, int]:
    found = os.stat(place)
    return {name: getattr(found, name) for name in FIELDS}


def _attributes_in_listing(handle: Handle, request: Request) -> dict[str, int]:
    os.listdir(os.path.dirname(request.name) or request.name)
    return _attributes(request.name)


_SHARED = Way(Kind.PAGES, _load, mapping=mmap.MAP_SHARED, reach=Reach.KNOWN)
_PRIVATE = replace(_SHARED, mapping=mmap.MAP_PRIVATE)


def _new_and_old(ways: dict[str, Way]) -> dict[str, Way]:
    return {**ways, **{f"old-{name}": replace(way, old=True) for name, way in ways.items()}}


READS = {
    **_new_and_old(
        {
            "read": Way(Kind.BYTES, _read),
            "fstat-read": Way(Kind.BYTES, _after_fstat(_read)),
            "pread": Way(Kind.BYTES, _pread),
            "readv": Way(Kind.BYTES, _readv),
            "direct-read": Way(Kind.BYTES, _read_aligned, os.O_RDONLY | os.O_DIRECT),
            "sendfile": Way(Kind.BYTES, _sendfile, may_end_early=True),
            "splice": Way(Kind.BYTES, _splice, may_end_early=True),
            "copy-file-range": Way(Kind.BYTES, _copy_file_range, may_end_early=True),
            "fstat-sendfile": Way(Kind.BYTES, _after_fstat(_sendfile)),
            "fstat-splice": Way(Kind.BYTES, _after_fstat(_splice)),
            "fstat-copy-file-range": Way(Kind.BYTES, _after_fstat(_copy_file_range)),
            "io-uring": Way(Kind.BYTES, _io_uring),
            "shared-mapping": _SHARED,
            "private-mapping": _PRIVATE,
            "fstat-mapping": replace(_SHARED, call=_after_fstat(_load), reach=Reach.PRESENT),
            "fstat": Way(Kind.SIZE, lambda handle, request: os.fstat(handle.fd).st_size),
            "seek-end": Way(Kind.SIZE, lambda handle, request: os.lseek(handle.fd, 0, os.SEEK_END)),
            "listing": Way(Kind.NAMES, lambda handle, request: os.listdir(handle.fd), os.O_RDONLY | os.O_DIRECTORY),
        }
    ),
    "old-flock-sendfile": Way(Kind.BYTES, _under_lock(fcntl.flock, _sendfile), old=True),
    "old-lockf-splice": Way(Kind.BYTES, _under_lock(fcntl.lockf, _splice), old=True),
    "old-flock-copy-file-range": Way(Kind.BYTES, _under_lock(fcntl.flock, _copy_file_range), old=True),
    "old-lockf-mapping": replace(_SHARED, call=_under_lock(fcntl.lockf, _load), reach=Reach.PRESENT, old=True),
    "old-read-of-writer": Way(Kind.BYTES, _pread, os.O_RDWR, old=True),
    "old-read-of-appender": Way(Kind.BYTES, _pread, os.O_RDWR | os.O_APPEND, old=True),
    "mapping-until-fault": replace(_SHARED, call=_load_until_fault, reach=Reach.ANY),
    "exec": Way(Kind.OUTPUT, _execute, None),
    "stat": Way(Kind.SIZE, lambda handle, request: os.stat(request.name).st_size, None),
    "listing-stat": Way(Kind.SIZE, _sizes_in_listing, None),
    "directory-stat": Way(Kind.ATTRIBUTES, lambda handle, request: _attributes(request.name), None),
    "directory-listing-stat": Way(Kind.ATTRIBUTES, _attributes_in_listing, None),
    "old-directory-fstat": Way(Kind.ATTRIBUTES, lambda handle, request: _attributes(handle.fd), old=True),
}
"""Ways to read, by name."""


# -- changes ---------------------------------------------------------------------------------------------------------


def _complete(count: int, request: Request) -> None:
    if count != len(request.data):
        raise OSError(errno.EIO, f"{count} of {len(request.data)} bytes were written")


def _pwrite(handle: Handle, request: Request) -> None:
    _complete(os.pwrite(handle.fd, request.data, request.offset), request)


def _write(handle: Handle, request: Request) -> None:
    _complete(os.write(handle.fd, request.data), request)


def _write_and_tell(handle: Handle, request: Request) -> None:
    _write(handle, request)
    position, end = os.lseek(handle.fd, 0, os.SEEK_CUR), request.offset + len(request.data)
    if position != end:
        raise OSError(errno.EIO, f"the file position is {position} instead of {end}")


def _append_by_fcntl(handle: Handle, request: Request) -> None:
    fcntl.fcntl(handle.fd, fcntl.F_SETFL, os.O_APPEND)
    try:
        _write(handle, request)
    finally:
        fcntl.fcntl(handle.fd, fcntl.F_SETFL, 0)


def _write_aligned(handle: Handle, request: Request) -> None:
    with mmap.mmap(-1, len(request.data)) as buffer:
        buffer[:] = request.data
        _complete(os.pwrite(handle.fd, buffer, request.offset), request)


def _store(handle: Handle, request: Request) -> None:
    ctypes.memmove(handle.address + request.offset, request.data, len(request.data))


def _store_and_sync(handle: Handle, request: Request) -> None:
    _store(handle, request)
    syscalls.sync_mapping(handle.address, LARGEST)


def _ftruncate(handle: Handle, request: Request) -> None:
    os.ftruncate(handle.fd, request.length)


def _allocate(mode: int) -> Callable[[Handle, Request], None]:
    return lambda handle, request: syscalls.fallocate(handle.fd, mode, request.offset, request.length)


def _create(name: str, request: Request) -> None:
    with contextlib.closing(Handle(name, _NEW_FILE)) as handle:
        _write(handle, request)


def _rename_over(handle: Handle, request: Request) -> None:
    _create(TEMPORARY, request)
    os.rename(TEMPORARY, request.name)


def _recreate(handle: Handle, request: Request) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(request.name)
    _create(request.name, request)


def _create_and_unlink(request: Request) -> None:
    os.close(os.open(request.target, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    os.unlink(request.target)


def _refused_umount(request: Request) -> None:
    # The working directory keeps the mount busy.
    try:
        syscalls.unmount(request.name)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
    else:
        raise OSError(errno.EIO, "a busy mount was unmounted")


def _of_directory(call: Callable[[Request], object]) -> Way:
    return Way(Kind.DIRECTORY, lambda handle, request: call(request), None)


_NEW_FILE = Way(Kind.RECREATE, _write, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
_STORE = Way(Kind.OVERWRITE, _store_and_sync, os.O_RDWR, mmap.MAP_SHARED, Reach.KNOWN)

CHANGES = {
    **_new_and_old(
        {
            "overwrite": Way(Kind.OVERWRITE, _pwrite, os.O_RDWR),
            "extend": Way(Kind.EXTEND, _pwrite, os.O_RDWR),
            "append": Way(Kind.APPEND, _write, os.O_WRONLY | os.O_APPEND),
            "fstat-append-and-tell": Way(Kind.APPEND, _after_fstat(_write_and_tell), os.O_RDWR | os.O_APPEND),
            "fcntl-append": Way(Kind.APPEND, _append_by_fcntl, os.O_RDWR),
            "direct-write": Way(Kind.EXTEND, _write_aligned, os.O_RDWR | os.O_DIRECT),
            "truncate-up": Way(Kind.GROW, _ftruncate, os.O_RDWR),
            "truncate-down": Way(Kind.SHRINK, _ftruncate, os.O_RDWR),
            "fallocate": Way(Kind.ALLOCATE, _allocate(0), os.O_RDWR),
            "punch-hole": Way(Kind.ZERO, _allocate(syscalls.PUNCH_HOLE), os.O_RDWR),
            "zero-range": Way(Kind.ZERO_AND_ALLOCATE, _allocate(syscalls.ZERO_RANGE), os.O_RDWR),
            "store": _STORE,
            "fstat-store": replace(_STORE, call=_after_fstat(_store_and_sync), reach=Reach.PRESENT),
            # Linux shows a store to all readers at once; POSIX requires msync(2).
            "unsynced-store": replace(_STORE, call=_store),
        }
    ),
    # Linux computes the file position from the size that it knows, so an old descriptor needs fstat(2) first.
    "append-and-tell": Way(Kind.APPEND, _write_and_tell, os.O_RDWR | os.O_APPEND),
    "fallocate-keep-size": Way(Kind.NOTHING, _allocate(syscalls.KEEP_SIZE), os.O_RDWR),
    "zero-range-keep-size": Way(Kind.ZERO, _allocate(syscalls.ZERO_RANGE | syscalls.KEEP_SIZE), os.O_WRONLY),
    "truncate-by-name": Way(Kind.SHRINK, lambda handle, request: os.truncate(request.name, request.length), None),
    "utime": Way(Kind.NOTHING, lambda handle, request: os.utime(request.name), None),
    "open-truncate": Way(Kind.REWRITE, _write, os.O_WRONLY | os.O_TRUNC),
    "rename-over": Way(Kind.REPLACE, _rename_over, None),
    "recreate": Way(Kind.RECREATE, _recreate, None),
    "rename": Way(Kind.RENAME, lambda handle, request: os.rename(request.name, request.target), None),
    "unlink": Way(Kind.UNLINK, lambda handle, request: os.unlink(request.name), None),
    "directory-touch": _of_directory(lambda request: os.utime(request.name)),
    "directory-utime": _of_directory(lambda request: os.utime(request.name, ns=(0, request.length))),
    "directory-chmod": _of_directory(lambda request: os.chmod(request.name, request.length)),
    "directory-chown": _of_directory(lambda request: os.chown(request.name, request.length, request.offset)),
    "directory-mkdir": _of_directory(lambda request: os.mkdir(request.target)),
    "directory-rmdir": _of_directory(lambda request: os.rmdir(request.target)),
    "directory-create": _of_directory(_create_and_unlink),
    "refused-umount": _of_directory(_refused_umount),
}
"""Ways to change, by name."""

WAYS = {**READS, **CHANGES}
