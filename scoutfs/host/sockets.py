"""Unix sockets for local connections to a node, with no limit on the length of their paths."""

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path


def listening_socket(path: Path) -> socket.socket:
    """Return a Unix socket listening at `path`, accessible only to its owner and root.  Raises OSError.

    It is bound through a descriptor for the directory, because `path` may be too long for a socket address.
    """
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        with _short_path(path) as short:
            sock.bind(short)
            os.chmod(short, 0o600)
        sock.listen(16)
    except OSError:
        sock.close()
        raise
    return sock


def connected_socket(path: Path, timeout: float) -> socket.socket:
    """Connect to the Unix socket at `path`, and return the connection.  Raises OSError.

    timeout: limit in seconds for each operation on the socket
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        sock.settimeout(timeout)
        with _short_path(path) as short:
            sock.connect(short)
    except OSError:
        sock.close()
        raise
    return sock


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{fd}/{path.name}"
    finally:
        os.close(fd)
