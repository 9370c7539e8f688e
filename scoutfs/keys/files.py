"""Key generation, and blocking I/O on key files: permission-checked reads and atomic writes (spec 07 §7.1)."""

import datetime
import errno
import os
import stat
import tempfile

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
lazy from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from scoutfs.errors import ScoutfsError
from scoutfs.host.paths import sync_directory
from scoutfs.keys.ring import TEXT_MAX, KeyRefused, KeyRing, SharedKey


def read_key_file(path: str) -> KeyRing:
    """Read a key file, which must be accessible only to root or this user.  Raises KeyRefused."""
    try:
        # O_NONBLOCK keeps the open from hanging if the path is a FIFO.
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            _check_access(path, os.fstat(file.fileno()))
            return KeyRing.parse(file.read(TEXT_MAX).decode("utf-8-sig", "replace"))
    except OSError as error:
        raise KeyRefused(f"key file {path}: {error.strerror}: copy it from another host of the volume") from error
    except KeyRefused as error:
        raise KeyRefused(f"key file {path}: {error}") from error


def write_key_file(path: str, ring: KeyRing, *, replace: bool) -> None:
    """Write a key file atomically and durably, with mode 0600.  Raises ScoutfsError.

    replace: True to replace an existing file and keep its owner; False to fail if the file exists
    """
    target = os.path.realpath(path)
    directory = os.path.dirname(target)
    try:
        with tempfile.TemporaryDirectory(dir=directory, prefix=".scoutfs-key-") as private:
            with open(os.open(f"{private}/key", os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="ascii") as file:
                if replace:
                    os.fchown(file.fileno(), os.stat(target).st_uid, -1)
                file.write(ring.text)
                file.flush()
                os.fsync(file.fileno())
            if replace:
                os.replace(f"{private}/key", target)
            else:
                os.link(f"{private}/key", target)  # fails if the target exists
        sync_directory(directory)
    except FileExistsError as error:
        text = f"{path} exists: choose another name, or rotate its key with 'scoutfs key add FILE'"
        raise ScoutfsError(text, errno.EEXIST) from error
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}", error.errno or errno.EIO) from error


def new_key() -> SharedKey:
    """Return a random key."""
    key = Ed25519PrivateKey.from_private_bytes(os.urandom(32))
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "scoutfs")])
    # Make the certificate valid at all times, so that the hosts' clocks do not matter.
    times = datetime.datetime(1950, 1, 1), datetime.datetime(9999, 12, 31)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *times).sign(key, None)
    private = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    return SharedKey(private, certificate.public_bytes(Encoding.DER))


def _check_access(path: str, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeyRefused("not a regular file: specify a file created by 'scoutfs key new FILE'")
    if status.st_uid not in (0, os.geteuid()):
        raise KeyRefused(f"it belongs to user {status.st_uid}: run 'chown {os.geteuid()} {path}'")
    if status.st_mode & 0o077:
        mode = stat.S_IMODE(status.st_mode)
        raise KeyRefused(f"other users have access to it (mode {mode:04o}): run 'chmod 600 {path}'")
