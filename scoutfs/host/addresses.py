"""IPv4 addresses of this host."""

from __future__ import annotations

import errno
import socket


def is_local(address: str) -> bool:
    """Return False if no interface of this host has an address."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            sock.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def source_for(address: str, port: int) -> str:
    """Return the address that packets of this host to a destination come from, empty without a route."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            sock.connect((address, port))
            return str(sock.getsockname()[0])
    except OSError:
        return ""
