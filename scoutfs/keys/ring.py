"""Shared keys and the key file format (spec 07 §7.1)."""

import base64
import binascii
import errno
import hmac
import re
import ssl
import textwrap
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cached_property

from scoutfs.errors import ScoutfsError
from scoutfs.format.mark import KEYS_MAX
from scoutfs.host import linux

TEXT_MAX = 16384
"""Maximum size of a key file in bytes."""

_PRIVATE = "PRIVATE KEY"
_CERTIFICATE = "CERTIFICATE"
_BLOCK = r"-----BEGIN {0}-----([A-Za-z0-9+/=\s]+)-----END {0}-----\s*"
_KEY = re.compile(_BLOCK.format(_PRIVATE) + _BLOCK.format(_CERTIFICATE), re.ASCII)


class KeyRefused(ScoutfsError):
    """A key file is unusable, or its keys do not match the cluster's (EKEYREJECTED)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EKEYREJECTED)


@dataclass(frozen=True)
class SharedKey:
    """A shared key: a private key (PKCS #8) and its self-signed certificate, both DER-encoded."""

    private: bytes = field(repr=False)
    certificate: bytes = field(repr=False)

    @cached_property
    def id(self) -> int:
        """The key's public 64-bit identifier, which is never 0."""
        return int.from_bytes(self._derived(b"scoutfs key id" + self.certificate)[:8], "little") or 1

    @cached_property
    def datagram_secret(self) -> bytes:
        """The HMAC key for authenticating datagrams."""
        return self._derived(b"scoutfs datagrams")

    @cached_property
    def client_context(self) -> ssl.SSLContext:
        """The TLS context for the client side.  Raises OSError, which includes SSLError."""
        return self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    @cached_property
    def server_context(self) -> ssl.SSLContext:
        """The TLS context for the server side.  Raises OSError, which includes SSLError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0
        return self._context(context)

    @property
    def text(self) -> str:
        """The key's text as it appears in a key file."""
        return f"# ScoutFS key {self.id:016x}\n{_pem(_PRIVATE, self.private)}{_pem(_CERTIFICATE, self.certificate)}"

    def _derived(self, purpose: bytes) -> bytes:
        return hmac.digest(self.private, purpose, "sha256")

    def _context(self, context: ssl.SSLContext) -> ssl.SSLContext:
        """Configure `context` to present our certificate, require the same one from the peer, and trust no other."""
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self.certificate)
        # The ssl module can load private keys only from files.
        with open(linux.memfd_create("scoutfs-key"), "w", encoding="ascii") as file:
            file.write(self.text)
            file.flush()
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        return context


@dataclass(frozen=True)
class KeyRing:
    """A node's shared keys, newest first.  The ring is empty if there is neither a key file nor a volume key."""

    keys: tuple[SharedKey, ...] = ()

    @cached_property
    def ids(self) -> tuple[int, ...]:
        """IDs of the keys."""
        return tuple(key.id for key in self.keys)

    @property
    def text(self) -> str:
        """The ring's keys as the text of a key file."""
        return "".join(key.text for key in self.keys)

    def first_of(self, ids: Collection[int]) -> SharedKey | None:
        """Return our newest key whose ID is in `ids`, or None."""
        return next((key for key in self.keys if key.id in ids), None)

    @classmethod
    def parse(cls, text: str) -> KeyRing:
        """Parse the text of a key file.  Raises KeyRefused."""
        body = re.sub(r"(?m)^#.*$", "", text).strip()
        found = _KEY.findall(body)
        if not found or _KEY.sub("", body):
            raise KeyRefused(
                "not a key file, or an incomplete one: copy it again, or create one with 'scoutfs key new FILE'"
            )
        if len(found) > KEYS_MAX:
            raise KeyRefused(f"it has {len(found)} keys, but at most {KEYS_MAX} are allowed: delete the others")
        try:
            keys = tuple(SharedKey(base64.b64decode(private), base64.b64decode(public)) for private, public in found)
            for key in keys:
                _ = key.client_context, key.server_context
        except (binascii.Error, ValueError, ssl.SSLError) as error:
            raise KeyRefused("a key in it is damaged: copy the file again") from error
        except OSError as error:
            raise KeyRefused(f"its keys cannot be loaded: {error.strerror}") from error
        return cls(tuple(dict.fromkeys(keys)))


def can_talk(ours: Collection[int], theirs: Collection[int]) -> bool:
    """Return True if nodes with these key IDs can communicate: they share a key, or neither has one."""
    return any(id in theirs for id in ours) or not (ours or theirs)


def ids_text(ids: Iterable[int]) -> str:
    """Format key IDs for a message as "no key", "key ID" or "keys ID and ID"."""
    names = [f"{id:016x}" for id in ids]
    if not names:
        return "no key"
    return f"key{'s' if len(names) > 1 else ''} {' and '.join(names)}"


def _pem(label: str, data: bytes) -> str:
    return f"-----BEGIN {label}-----\n{textwrap.fill(base64.b64encode(data).decode(), 64)}\n-----END {label}-----\n"
