"""IP addresses of this host, and sockets of either family."""

from __future__ import annotations

import contextlib
import errno
import socket

_IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC = 72, 2
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL)
"""Errors for an address of another host, for a kernel without IPv6, and for a link-local address without its link."""


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def socket_for(address: str, kind: int) -> socket.socket:
    """Return a new socket that can bind or connect to an IP address.  Raises OSError.

    It avoids temporary IPv6 addresses as its source (RFC 8981): fence commands know a host by a lasting address.
    """
    sock = socket.socket(family_of(address), kind)
    if sock.family == socket.AF_INET6:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
    return sock


def is_local(address: str) -> bool:
    """Return False if no interface of this host has an address."""
    try:
        with socket_for(address, socket.SOCK_DGRAM) as sock:
            sock.bind((address, 0))
    except OSError as error:
        return error.errno not in _NOT_HERE
    return True


def source_for(address: str, port: int) -> str:
    """Return the address that packets of this host to a destination come from, empty without a route."""
    try:
        with socket_for(address, socket.SOCK_DGRAM) as sock:
            sock.connect((address, port))
            return str(sock.getsockname()[0])
    except OSError:
        return ""
