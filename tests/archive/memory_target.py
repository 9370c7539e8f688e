"""A target in memory, whose objects a test can damage, and whose requests it can make fail."""

import errno
from collections.abc import Callable, Iterable, Iterator

from scoutfs.archive.targets.targets import ColdObject, NoSuchObject, ObjectExists, StoredObject, Target, TargetError


class MemoryStore:
    """Objects at one URL.

    now: clock of the store
    step: called with a description before each request, and also after one that changes something
    """

    def __init__(self, now: Callable[[], float], step: Callable[[str], None]) -> None:
        self.now, self.step = now, step
        self.data: dict[str, bytes] = {}
        self.times: dict[str, float] = {}
        self.throttled: tuple[str, ...] = ()
        """Folders whose objects cannot be read at present."""
        self.are_packs_cold = False
        self.errors: dict[str, type[TargetError]] = {}
        """{object name: the error that reading it raises}."""
        self.thaws: list[str] = []
        """Names of the objects whose thaw was requested."""
        self.downloads: list[int] = []
        """Size of each range that was read from a pack."""

    def names(self, folder: str) -> list[str]:
        return sorted(name for name in self.data if name.startswith(f"{folder}/"))

    def flip(self, name: str, offset: int) -> None:
        """Invert one bit of an object, and keep its time."""
        self.data[name] = flipped(self.data[name], offset)

    def truncate(self, name: str, size: int) -> None:
        self.data[name] = self.data[name][:size]

    def lose(self, name: str) -> None:
        del self.data[name]


class MemoryTarget(Target):
    """Client of a `MemoryStore`."""

    def __init__(self, store: MemoryStore, url: str, archive: str) -> None:
        super().__init__(url, archive)
        self._store = store

    def put(self, name: str, chunks: Iterable[bytes], patience: float = 0.0) -> None:
        data = b"".join(chunks)
        self._request("put", name)
        if name in self._store.data:
            raise ObjectExists(f"{self.url} has {name} already", errno.EEXIST)
        self._store.data[name] = data
        self._store.times[name] = self._store.now()
        self._store.step(f"after put {name}")

    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        self._request("get", name)
        if name.startswith(self._store.throttled):
            raise TargetError(f"{self.url}: 503 SlowDown", errno.EIO)
        if name not in self._store.data:
            raise NoSuchObject(f"{self.url} has no {name}", errno.ENOENT)
        if name in self._store.errors:
            raise self._store.errors[name](f"{name} cannot be read", errno.EIO)
        data = self._store.data[name][offset : None if length is None else offset + length]
        if name.startswith("packs/"):
            if self._store.are_packs_cold:
                raise ColdObject(f"{name} is in cold storage", errno.EAGAIN)
            self._store.downloads.append(len(data))
        if data:
            yield data

    def thaw(self, name: str) -> None:
        """Note the request.  The test decides when it is done."""
        self._store.thaws.append(name)

    def delete(self, name: str) -> None:
        self._request("delete", name)
        self._store.data.pop(name, None)
        self._store.step(f"after delete {name}")

    def list(self, folder: str, after: str = "") -> Iterator[StoredObject]:
        self._request("list", folder)
        store = self._store
        yield from [StoredObject(it, len(store.data[it]), store.times[it]) for it in store.names(folder) if it > after]

    def _request(self, method: str, name: str) -> None:
        self.requests[method] += 1
        self._store.step(f"{method} {name}")


def flipped(data: bytes, offset: int) -> bytes:
    """Return bytes with one bit inverted."""
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
