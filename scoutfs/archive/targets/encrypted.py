"""The layer that encrypts all objects of a target (spec 08 §10).  Above it, offsets and sizes are those of the data."""

import errno
import threading
from collections.abc import Callable, Iterable, Iterator

from scoutfs.archive.targets import cipher
from scoutfs.archive.targets.cipher import FORMAT, PLAIN_SIZE, STORED_SIZE, ArchiveKey, BadChunk, Decryption
from scoutfs.archive.targets.targets import ATTEMPTS, DamagedObject, StoredObject, Target, TargetError

KEY_IS_LOST = (
    "the volume has lost the key of its archive: put it back from the recovery key with scoutfs archive key DIR FILE"
)


class EncryptedTarget(Target):
    """Target that keeps its objects in `storage`, whose `archive` must be the result of `marker_of`."""

    def __init__(self, storage: Target, key: ArchiveKey) -> None:
        super().__init__(storage.url, key.archive)
        self.requests = storage.requests
        self._storage = storage
        self._key = key

    def put(self, name: str, chunks: Iterable[bytes], patience: float = 0.0) -> None:
        self._storage.put(name, cipher.encrypt(self._key, name, chunks), patience)

    def get(self, name: str, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Yield a range as `Target.get` does.  Raises DamagedObject, also if the range begins after the last chunk."""
        first, skipped = divmod(offset, PLAIN_SIZE)
        end = None if length is None else -(-(offset + length) // PLAIN_SIZE)
        left = 1 << 62 if length is None else length
        try:
            for chunk in decrypted(self._storage, name, Decryption(self._key, name, first, end)):
                if data := chunk[skipped : skipped + left]:
                    yield data
                skipped = 0
                left -= len(data)
        except DamagedObject:
            self.check()  # another archive in this place must not look like data loss
            raise

    def list(self, folder: str, after: str = "") -> Iterator[StoredObject]:
        return (each._replace(size=cipher.plain_size(each.size)) for each in self._storage.list(folder, after))

    def stored_size(self, size: int) -> int:
        return size + (size // PLAIN_SIZE + 1) * (STORED_SIZE - PLAIN_SIZE)

    def thaw(self, name: str) -> None:
        self._storage.thaw(name)

    def delete(self, name: str) -> None:
        self._storage.delete(name)

    def abort(self, name: str, upload: str) -> None:
        self._storage.abort(name, upload)

    def persist[Result](
        self, work: Callable[[], Result], patience: float, stop: threading.Event | None = None
    ) -> Result:
        return self._storage.persist(work, patience, stop)

    @property
    def stall(self) -> str:
        return self._storage.stall

    def recover(self) -> None:
        self._storage.recover()

    def retire(self) -> None:
        self._storage.retire()

    def marker(self) -> str:
        return self._storage.marker()

    def put_marker(self) -> None:
        self._storage.put_marker()

    def check(self) -> None:
        self._storage.check()

    def test(self) -> None:
        """Test the storage, which takes only random bytes."""
        self._storage.test()


def decrypted(storage: Target, name: str, decryption: Decryption) -> Iterator[bytes]:
    """Yield the data of each chunk, from one request if all are good.  Raises DamagedObject and TargetError."""
    for _ in range(ATTEMPTS):
        number, end = decryption.number, decryption.end
        length = None if end is None else (end - number) * STORED_SIZE
        try:
            yield from decryption.read(storage.get(name, number * STORED_SIZE, length))
        except BadChunk:
            continue
        return
    place = f"at byte {decryption.number * STORED_SIZE} or in the 64 KiB after it"
    raise DamagedObject(f"{storage.url}/{name} has been changed or truncated {place}", errno.EBADMSG)


def marker_of(archive: str) -> str:
    """Return the marker of an encrypted archive.  No release takes it for that of a plain one."""
    return f"{archive} {FORMAT}"


def check_key(url: str, marker: str, key: ArchiveKey | None) -> None:
    """Raise TargetError unless the archive with this marker has `key`, or is plain and there is no key."""
    name, _, kind = marker.partition(" ")
    if kind not in ("", FORMAT):
        raise TargetError(f"the archive in {url} is damaged, or needs a newer version of scoutfs", errno.EBADMSG)
    if key is None:
        if kind:
            raise TargetError(f"the archive in {url} is encrypted: add --recovery-key FILE", errno.ENOKEY)
    elif not kind:
        text = f"{url} holds an archive that is not encrypted, so it is not the archive of this key"
        raise TargetError(f"{text}: check the target, and whether it has been replaced", errno.EKEYREJECTED)
    elif name != key.archive:
        text = f"wrong key: it belongs to the archive {key.archive}, but {url} holds the archive {name!a}"
        raise TargetError(text, errno.EKEYREJECTED)
