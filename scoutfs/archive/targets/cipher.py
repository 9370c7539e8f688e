"""The key of an encrypted archive, and the format of its objects (spec 08 §10).  Pure."""

import errno
import re
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from scoutfs.api import ScoutfsError

FORMAT = "scoutfs-encrypted-1"
KEY_SIZE, SALT_SIZE, TAG_SIZE = 32, 32, 16
PLAIN_SIZE = 64 << 10
"""Bytes of an object in each *chunk*.  The last chunk, and only that, has fewer, so a reader needs no object size."""
STORED_SIZE = SALT_SIZE + PLAIN_SIZE + TAG_SIZE

_RECOVERY_KEY = re.compile(rf"{FORMAT}(?P<archive>[0-9a-f]{{16}})(?P<secret>[0-9a-f]{{64}})")


class BadChunk(Exception):
    """Error for a chunk that is missing, or fails its authentication."""


@dataclass(frozen=True)
class ArchiveKey:
    """Master key of an archive."""

    secret: bytes = field(repr=False)

    @classmethod
    def new(cls) -> ArchiveKey:
        """Return a random key."""
        return cls(secrets.token_bytes(KEY_SIZE))

    @classmethod
    def parse(cls, text: str) -> ArchiveKey:
        """Decode a recovery key, whatever its case, blanks and line breaks are.  Raises ScoutfsError."""
        # A comment also ends where the key begins, because password managers join the lines.
        found = _RECOVERY_KEY.fullmatch(re.sub(rf"#(?:(?!{FORMAT})[^\r\n])*|\s", "", text.lower()))
        if found is None:
            expected = f"the word {FORMAT} and 80 hexadecimal digits"
            raise ScoutfsError(f"this is not the recovery key of an archive, which has {expected}", errno.EINVAL)
        key = cls(bytes.fromhex(found["secret"]))
        if key.archive != found["archive"]:
            raise ScoutfsError("the recovery key is damaged or mistyped: compare it with another copy", errno.EINVAL)
        return key

    def build(self) -> str:
        """Encode the recovery key."""
        warning = "# Recovery key of a ScoutFS archive.  Keep it secret.  Without it, a lost volume cannot be restored."
        return f"{warning}\n{FORMAT} {self.archive}\n{self.secret.hex(' ', 4)}\n"

    @property
    def archive(self) -> str:
        """Name of the archive.  It is derived from the key, so it tells a wrong key from a damaged object."""
        return self.derive(b"", "name")[:8].hex()

    def derive(self, salt: bytes, purpose: str) -> bytes:
        """Return a subkey."""
        return HKDF(SHA256(), KEY_SIZE, salt, f"{FORMAT} {purpose}".encode()).derive(self.secret)


def encrypt(key: ArchiveKey, name: str, data: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the stored form of an object.  Each call has its own subkey, because a name can be used again."""
    salt = secrets.token_bytes(SALT_SIZE)
    cipher = _cipher(key, name, salt)
    for number, chunk in enumerate(_chunks(data, PLAIN_SIZE)):
        yield salt + cipher.encrypt(_nonce(number, len(chunk) < PLAIN_SIZE), chunk, None)


class Decryption:
    """Reader of the chunks of one object, from the chunk `number` up to `end` or to the last one."""

    def __init__(self, key: ArchiveKey, name: str, number: int = 0, end: int | None = None) -> None:
        self.number = number
        """The next chunk to be read."""
        self.end = end
        self._key = key
        self._name = name
        self._proven: AESGCM | None = None
        """Cipher of the first good chunk.  All others must fit it, or two versions of an object could be mixed."""
        self._salt = b""

    def read(self, stored: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the data of each chunk in `stored`, which begins at chunk `number`.

        Raises BadChunk, after which it may be called again.
        """
        for chunk in _chunks(stored, STORED_SIZE):
            if self.number != self.end:
                data = self._decrypt(chunk)
                self.number += 1
                yield data

    def _decrypt(self, chunk: memoryview) -> bytes:
        salt = bytes(chunk[:SALT_SIZE])
        if self._proven and salt != self._salt:
            raise BadChunk
        cipher = self._proven or _cipher(self._key, self._name, salt)
        try:
            data = cipher.decrypt(_nonce(self.number, len(chunk) < STORED_SIZE), chunk[SALT_SIZE:], None)
        except InvalidTag as error:
            raise BadChunk from error
        self._proven, self._salt = cipher, salt
        return data


def plain_size(stored: int) -> int:
    """Return the size of an object, given that of its stored form."""
    return max(stored - (stored // STORED_SIZE + 1) * (SALT_SIZE + TAG_SIZE), 0)


def _cipher(key: ArchiveKey, name: str, salt: bytes) -> AESGCM:
    return AESGCM(key.derive(salt, f"object {key.archive} {name}"))


def _nonce(number: int, is_last: bool) -> bytes:
    return (number << 8 | is_last).to_bytes(12)


def _chunks(data: Iterable[bytes], size: int) -> Iterator[memoryview]:
    """Yield the same bytes in chunks of `size`, and then one shorter chunk, which may be empty."""
    rest = bytearray()
    for each in data:
        part = memoryview(each)
        missing = size - len(rest)
        rest += part[:missing]
        if len(rest) == size:
            starts = range(missing, len(part) - size + 1, size)
            yield memoryview(rest)
            yield from (part[start : start + size] for start in starts)
            rest = bytearray(part[missing + len(starts) * size :])
    yield memoryview(rest)
