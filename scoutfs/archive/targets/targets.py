"""Interface of a target (the storage that holds an archive), and its implementation for a directory."""

import errno
import hashlib
import heapq
import logging
import os
import secrets
import threading
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.archive.targets import retries
from scoutfs.host.paths import sync_directory

MARKER = "scoutfs-archive"
"""Object that holds the name of the archive."""
CHUNK_SIZE = 1 << 20
ATTEMPTS = 3
"""Number of corrupt reads after which we blame the stored object rather than the transfer."""
READ_AHEAD_MAX = 12
"""Maximum number of prefetch requests per target and process.  This bounds memory use."""
NAMES_MAX = 100_000
"""Maximum number of directory entries that a listing sorts in memory."""
NEEDS_CONDITIONAL_WRITES = (
    "the server must support If-None-Match on uploads, which prevents conflicting writes: upgrade it or choose another;"
    " Backblaze B2 and Google Cloud Storage lack it"
)

UploadLog = Callable[[str], AbstractContextManager[Callable[[str | None], None]]]
"""Record of uploads in parts, which outlasts the process so that another one can abort them.

It is entered with the object's name for the duration of an upload.  The resulting function takes the upload's ID as
soon as that is known, and None once the upload has been completed or aborted.
"""

_log = logging.getLogger(__name__)


def no_upload_log(name: str) -> AbstractContextManager[Callable[[str | None], None]]:
    """Record nothing.  This is the `UploadLog` of a target that is not attached to a volume."""
    return nullcontext(lambda upload: None)


class TargetError(ScoutfsError):
    """Error in accessing the target.  By itself it does not mean that a copy is bad."""

    @property
    def refuses_writes(self) -> bool:
        """True if the target is reachable but rejects writes, for example because it is full."""
        return self.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM)

    @property
    def may_pass(self) -> bool:
        """True if the same request may succeed later: after an outage, or with renewed credentials."""
        return isinstance(self, Outage) or self.errno == errno.EKEYEXPIRED


class Outage(TargetError):
    """Error of a server or a network that is down or overloaded."""


class LostUpload(TargetError):
    """Error for an upload in parts that the server has discarded.  A new one may succeed."""


class NoSuchObject(TargetError):
    """Error for an object that does not exist."""


class ObjectExists(TargetError):
    """Error for a write to a name that is already taken.  Objects are never overwritten."""


class ColdObject(TargetError):
    """Error for an object in cold storage, which must be thawed before it can be read."""


class UnreadableObject(TargetError):
    """Error for a single unreadable object on a target that otherwise works."""


class DamagedObject(UnreadableObject):
    """Error for a range of an encrypted object that has failed its authentication `ATTEMPTS` times."""


class StoredObject(NamedTuple):
    """Entry in a target's listing: name, size in bytes, and write time by the target's clock."""

    name: str
    size: int
    time: float


class Target(ABC):
    """Thread-safe store of write-once objects.  All methods can raise TargetError.

    archive: expected name of the archive, which `check` compares with the marker object
    """

    def __init__(self, url: str, archive: str) -> None:
        self.url = url
        self.archive = archive
        self.requests = Counter[str]()
        """Request counts by method, plus the number of failures under the key `failed`."""
        self.read_ahead_slots = threading.Semaphore(READ_AHEAD_MAX)
        self._is_retired = False
        self._recoveries = 0
        self._stalls: dict[object, str] = {}
        """Latest error of each call of `persist` that is repeating its work."""

    @abstractmethod
    def put(self, name: str, chunks: Iterable[bytes], patience: float = 0.0) -> None:
        """Store a new object atomically and durably, and verify that it was stored correctly.

        patience: seconds for which each step waits for the end of an outage

        ObjectExists may be caused by this call itself, if a response was lost and the request was repeated.
        """

    @abstractmethod
    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Yield the data in a byte range, stopping at the end of the object.  A truncated transfer is an error."""

    @abstractmethod
    def thaw(self, name: str) -> None:
        """Start retrieving an object from cold storage, without waiting for it."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""

    @abstractmethod
    def list(self, folder: str, after: str = "") -> Iterator[StoredObject]:
        """Yield the objects in a folder in name order, starting after the name `after`."""

    def stored_size(self, size: int) -> int:
        """Return the bytes that an object of this size takes in the bucket or directory."""
        return size

    def abort(self, name: str, upload: str) -> None:
        """Discard an upload from the `UploadLog`, if it still exists; with an empty ID, any upload of this object."""
        return

    def persist[Result](
        self, work: Callable[[], Result], patience: float, stop: threading.Event | None = None
    ) -> Result:
        """Repeat a step of an upload while its errors may pass, for `patience` seconds or until `stop` is set."""
        call = object()

        def may_pass(error: ScoutfsError) -> bool:
            if self._is_retired or not (isinstance(error, TargetError) and error.may_pass):
                return False
            if not self._stalls:
                _log.warning("%s; the upload is retried for %.0f s", error, patience)
            self._stalls[call] = str(error)
            return True

        try:
            return self._repeated(work, patience, may_pass, stop)
        finally:
            self._stalls.pop(call, None)

    def _repeated[Result](
        self,
        work: Callable[[], Result],
        patience: float,
        may_pass: Callable[[ScoutfsError], bool],
        stop: threading.Event | None = None,
    ) -> Result:
        return retries.repeated(work, patience, may_pass, stop, lambda: self._recoveries)

    def recover(self) -> None:
        """Note that an outage has ended, so that all requests that are pausing are repeated at once."""
        self._recoveries += 1

    @property
    def stall(self) -> str:
        """The error that an upload is waiting out, or "" if there is none."""
        return min(self._stalls.copy().values(), default="")

    def retire(self) -> None:
        """Note that the archive has moved elsewhere, so that no upload needs to wait for this target."""
        self._is_retired = True

    def put_marker(self) -> None:
        """Write the marker object, unless there is one."""
        with suppress(ObjectExists):
            self.put(MARKER, [f"{self.archive}\n".encode()])

    def marker(self) -> str:
        """Return the text of the marker object, whose first word names the archive, or "" if there is none."""
        with suppress(NoSuchObject):
            return b"".join(self.get(MARKER, 0, 100)).decode(errors="replace").strip()
        return ""

    def check(self) -> None:
        """Raise TargetError unless the expected archive is here.  An unmounted share must not look like data loss."""
        found = self.marker()
        if not found:
            text = f"{self.url} has no file {MARKER}: mount the archive storage on this host"
            raise TargetError(f"{text}; if it has moved, use scoutfs archive set DIR target=TARGET", errno.ENODEV)
        if found != self.archive:
            raise TargetError(f"{self.url} holds another archive, or returns corrupt data", errno.ENODEV)

    def test(self) -> None:
        """Try each kind of request that the archiver needs.  Raises TargetError."""
        name = f"condemned/test-{secrets.token_hex(8)}"
        data = secrets.token_bytes(100)
        with suppress(ObjectExists):
            self.put(name, [data])
        try:
            with suppress(ObjectExists):
                self.put(name, [data])
                raise self._ignores_conditions()
            has_right_data = b"".join(self.get(name, 10, 20)) == data[10:30]
            if not has_right_data or name not in (each.name for each in self.list("condemned", name[:-1])):
                raise TargetError(f"{self.url} returned different data than was written", errno.EIO)
            self._test_own_requests(name)
        finally:
            self.delete(name)

    def _test_own_requests(self, name: str) -> None:
        """Try the requests that only this kind of target makes.  `name` is an object of the test."""
        return

    def _ignores_conditions(self) -> TargetError:
        return TargetError(f"{self.url} has replaced an object: {NEEDS_CONDITIONAL_WRITES}", errno.ENOSYS)


class DirectoryTarget(Target):
    """Target in a directory, which must be available at the same path on all hosts."""

    _was_checked = False
    """True once `check` has passed.  Before that, the marker object may be missing because `init` is still running."""

    def check(self) -> None:
        super().check()
        self._was_checked = True

    def put(self, name: str, chunks: Iterable[bytes], patience: float = 0.0) -> None:
        if name != MARKER:
            self.check()
        path = Path(self.url, name)
        temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
        with self._request("put", name):
            path.parent.mkdir(0o700, exist_ok=True)
            try:
                written = hashlib.sha256()
                stored = hashlib.sha256()
                fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
                with open(fd, "wb", CHUNK_SIZE) as file:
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
        """Do nothing, because a directory has no cold storage."""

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
        """Yield names in ascending order, rereading the directory for each batch of `NAMES_MAX`."""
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
        """Ignore FileNotFoundError, unless the cause is that the share was unmounted."""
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
    """Yield a byte range of a file, bypassing the page cache so that verification reads the actual storage."""
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), offset, length or 0, os.POSIX_FADV_DONTNEED)
        end = offset + (1 << 62 if length is None else length)
        while data := os.pread(file.fileno(), min(CHUNK_SIZE, end - offset), offset):
            offset += len(data)
            yield data
