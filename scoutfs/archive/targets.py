"""Interface of the stores that hold an archive, and the store in a directory."""

from __future__ import annotations

import errno
import hashlib
import heapq
import os
import secrets
import threading
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.host.paths import sync_directory

MARKER = "scoutfs-archive"
"""Object that holds the name of the archive."""
CHUNK_SIZE = 1 << 20
READ_AHEAD_MAX = 12
"""Requests that a process makes to a target before their bytes are needed; this bounds its memory."""
NAMES_MAX = 100_000
"""Names of a directory that a listing sorts at once."""


class TargetError(ScoutfsError):
    """Failure of the target as a whole, which says nothing about a copy."""

    @property
    def refuses_writes(self) -> bool:
        """True if the target works, but takes no more data."""
        return self.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM)


class NoSuchObject(TargetError):
    """The object does not exist."""


class ObjectExists(TargetError):
    """The name is taken; objects are never replaced."""


class ColdObject(TargetError):
    """The object is in a storage class that must be thawed before it can be read."""


class UnreadableObject(TargetError):
    """One object cannot be read, although the target works."""


class StoredObject(NamedTuple):
    """Object with its size in bytes, and the time at which it was written, by the clock of the target."""

    name: str
    size: int
    time: float


class Target(ABC):
    """Store of objects that are written once.  Threads may share it; all methods raise TargetError.

    archive: name that the marker must have
    """

    def __init__(self, url: str, archive: str) -> None:
        self.url, self.archive = url, archive
        self.requests = Counter[str]()
        """Numbers of requests by method, and of those that have `failed`."""
        self.read_ahead_slots = threading.Semaphore(READ_AHEAD_MAX)

    @abstractmethod
    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        """Store a new object durably, as a whole or not at all, and make sure that it has exactly these bytes."""

    @abstractmethod
    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Yield a range of an object, as far as it exists.  A transfer that ends earlier is an error."""

    @abstractmethod
    def thaw(self, name: str) -> None:
        """Begin to make a cold object readable."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""

    @abstractmethod
    def list(self, folder: str, after: str = "") -> Iterator[StoredObject]:
        """Yield the objects in a folder whose names are greater than `after`, ascending."""

    def marker(self) -> str:
        """Return the name of the archive that is stored here, empty if there is none."""
        with suppress(NoSuchObject):
            return b"".join(self.get(MARKER, 0, 100)).decode(errors="replace").strip()
        return ""

    def check(self) -> None:
        """Make sure that this is the archive: an unmounted share must not look like one that has lost everything."""
        if not (found := self.marker()):
            text = f"{self.url} has no file {MARKER}: mount the archive storage on this host"
            raise TargetError(f"{text}; if it has moved, use scoutfs archive set DIR target=TARGET", errno.ENODEV)
        if found != self.archive:
            raise TargetError(f"{self.url} holds another archive, or returns corrupt data", errno.ENODEV)


class DirectoryTarget(Target):
    """Target in a directory, which all hosts must have at the same path."""

    _was_checked = False
    """The directory has been the archive; before `init` it has no marker yet."""

    def check(self) -> None:
        super().check()
        self._was_checked = True

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        if name != MARKER:
            self.check()
        path = Path(self.url, name)
        temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
        with self._request("put", name):
            path.parent.mkdir(0o700, exist_ok=True)
            try:
                written, stored = hashlib.sha256(), hashlib.sha256()
                with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                    for chunk in chunks:
                        written.update(chunk)
                        file.write(chunk)
                    file.flush()
                    os.fsync(file)
                for chunk in _from_storage(temporary, 0, None):
                    stored.update(chunk)
                if stored.digest() != written.digest():
                    raise TargetError(f"{self.url} returned different data than was written: check it", errno.EIO)
                os.link(temporary, path)  # unlike a rename, it fails if the name is taken
            finally:
                with suppress(OSError):
                    temporary.unlink()
            for directory in {path.parent, Path(self.url)}:
                sync_directory(directory)

    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        with self._request("get", name):
            yield from _from_storage(Path(self.url, name), offset, length)

    def thaw(self, name: str) -> None:
        """Do nothing: no file is cold."""

    def delete(self, name: str) -> None:
        with self._request("delete", name), self._unless_deleted():
            Path(self.url, name).unlink()
            sync_directory(Path(self.url, name).parent)

    def list(self, folder: str, after: str = "") -> Iterator[StoredObject]:
        with self._request("list", folder), self._unless_deleted():
            for name in self._names(folder, after):
                with self._unless_deleted():
                    found = Path(self.url, name).stat()
                    yield StoredObject(name, found.st_size, found.st_mtime)

    def _names(self, folder: str, after: str) -> Iterator[str]:
        """Yield names in ascending order; the directory is read once for each `NAMES_MAX` of them."""
        while True:
            with os.scandir(Path(self.url, folder)) as entries:
                every = (f"{folder}/{entry.name}" for entry in entries)
                names = heapq.nsmallest(NAMES_MAX, filter(after.__lt__, every))
            yield from names
            if len(names) < NAMES_MAX:
                return
            after = names[-1]

    @contextmanager
    def _unless_deleted(self) -> Iterator[None]:
        """Suppress the error for a file that does not exist, unless that is because the share has gone away."""
        try:
            yield
        except FileNotFoundError:
            if self._was_checked:
                self.check()

    @contextmanager
    def _request(self, method: str, name: str) -> Iterator[None]:
        self.requests[method] += 1
        try:
            yield
        except OSError as error:
            self.requests["failed"] += 1
            number = error.errno or errno.EIO
            kind = {errno.ENOENT: NoSuchObject, errno.EEXIST: ObjectExists}.get(number, TargetError)
            raise kind(
                f"{self.url}: cannot {method} an object in {os.path.dirname(name) or '.'}: {error.strerror}", number
            ) from error


def _from_storage(path: Path, offset: int, length: int | None) -> Iterator[bytes]:
    """Yield a range of a file.  A check of a copy must read the storage, so this bypasses the page cache."""
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), offset, length or 0, os.POSIX_FADV_DONTNEED)
        end = offset + (1 << 62 if length is None else length)
        while data := os.pread(file.fileno(), min(CHUNK_SIZE, end - offset), offset):
            offset += len(data)
            yield data
