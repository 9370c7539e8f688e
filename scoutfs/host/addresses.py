"""The IP addresses of this host, and sockets for both IPv4 and IPv6."""

import contextlib
import errno
import socket

_IPV6_ADDR_PREFERENCES = 72
_IPV6_PREFER_SRC_PUBLIC = 2
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL)
"""Errors that mean an address is not local: it is another host's, IPv6 is disabled, or it lacks a link scope."""


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def socket_for(address: str, kind: int) -> socket.socket:
    """Return a new socket that can bind or connect to an IP address.  Raises OSError.

    The socket avoids temporary IPv6 source addresses (RFC 8981), because fence commands identify a host by a stable
    address.
    """
    sock = socket.socket(family_of(address), kind)
    if sock.family == socket.AF_INET6:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
    return sock


def is_local(address: str) -> bool:
    """Return True unless `address` is known not to belong to any interface of this host."""
    try:
        with socket_for(address, socket.SOCK_DGRAM) as sock:
            sock.bind((address, 0))
    except OSError as error:
        return error.errno not in _NOT_HERE
    return True


def source_for(address: str, port: int) -> str:
    """Return the source address that this host would use to reach a destination; empty if there is no route."""
    try:
        with socket_for(address, socket.SOCK_DGRAM) as sock:
            sock.connect((address, port))
            return str(sock.getsockname()[0])
    except OSError:
        return ""
