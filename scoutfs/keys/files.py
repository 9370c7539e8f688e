"""Key generation, and blocking I/O on key files: permission-checked reads and atomic writes (spec 07 §7.1)."""

import datetime
import errno
import os
import stat
import sys
import tempfile

from scoutfs.errors import ScoutfsError
from scoutfs.host.paths import sync_directory
from scoutfs.keys.ring import TEXT_MAX, KeyRefused, KeyRing, SharedKey

KEY_FILE = "/etc/scoutfs/key"
"""The usual place of a host's key.  No mount uses it unasked, because the other hosts may not have it yet."""


def has_usual_key() -> bool:
    """Return True if this host has a `KEY_FILE`, even one that cannot be used as it is."""
    return os.path.lexists(KEY_FILE)


def unused_key_text(*, has_kernel_hosts: bool) -> str:
    """Return why a node without keys does not use this host's `KEY_FILE`, and what to do about it."""
    text = f"{KEY_FILE} is not used, so cluster traffic is unauthenticated"
    if has_kernel_hosts:
        reason = "the volume is shared with the kernel module, which cannot use a key"
        return f"{text}: {reason}: use a firewall, and rename the file"
    remedy = (
        f"copy it to all hosts, add key_file={KEY_FILE} there, run systemctl daemon-reload,"
        " unmount on all of them, and only then mount again"
    )
    return f"{text}: the option key_file is missing: {remedy}; if the key is for another volume, rename the file"


def read_key_file(path: str) -> KeyRing:
    """Read a key file, which must be accessible only to root or this user.  Raises KeyRefused."""
    try:
        # O_NONBLOCK keeps the open from hanging if the path is a FIFO.
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            _check_access(path, os.fstat(file.fileno()))
            return KeyRing.parse(file.read(TEXT_MAX).decode("ascii", "replace"))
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
    """Return a random key.  Raises ScoutfsError if the package `cryptography` is missing."""
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    except ImportError as error:
        text = f"creating keys requires the cryptography package: run `{sys.executable} -m pip install cryptography`"
        raise ScoutfsError(text, errno.ENOPKG) from error
    key = Ed25519PrivateKey.generate()
    serial = x509.random_serial_number()
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "scoutfs")])
    # Make the certificate valid at all times, so that the hosts' clocks do not matter.
    times = datetime.datetime(1950, 1, 1), datetime.datetime(9999, 12, 31)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), serial, *times).sign(key, None)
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
