"""IP addresses and host names in command lines (spec 07 §6.3).

A command resolves a name once and prints the result.  Volumes and mounts know only addresses.
"""

from __future__ import annotations

import ipaddress
import re
import socket
import sys
from collections.abc import Iterable, Sequence

from scoutfs.host.addresses import family_of
from scoutfs.quorum.slots import address_fault
from scoutfs.tools.arguments import BadValue

_NAME = re.compile(r"([\w-]+\.)*(?!(0x[0-9a-f]*|[0-9]+)\.?$)[\w-]+\.?", re.ASCII | re.IGNORECASE)
"""Host name; its last label is not a number, so that a mistyped address is never looked up."""
_LOOPBACK_NAME = re.compile(r"(.*[.-])?localhost[46]?(\.localdomain[46]?)?\.?|ip6-loopback", re.IGNORECASE)


def is_name(text: str) -> bool:
    """Return True if a text has the form of a host name."""
    return _NAME.fullmatch(text) is not None


def literal_address(text: str) -> str | None:
    """Return the usual form of an IP address, None if the text is none.  IPv6 may have brackets; a scope is dropped."""
    try:
        if ":" in text:
            bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
            return str(ipaddress.IPv6Address(ipaddress.IPv6Address(bare).packed))
        return str(ipaddress.IPv4Address(text))
    except ValueError:
        return None


def split_port(text: str) -> tuple[str, str | None]:
    """Return host and port of HOST, HOST:PORT, IPV6, [IPV6] or [IPV6]:PORT, unchecked; None for no port."""
    host, colon, port = text.rpartition(":")
    if colon and (":" not in host or host.endswith("]")):
        return host, port
    return text, None


def resolve(host: str, others: Iterable[str] = ()) -> str:
    """Return the one address of an IP address or a host name; see `addresses_of` and `choose`.  Raises BadValue."""
    return choose(host, addresses_of(host), others)


def addresses_of(host: str) -> list[str]:
    """Return an IP address, or the addresses of a name that other hosts can use; at least one.  Raises BadValue."""
    if address := literal_address(host):
        return [address]
    if not is_name(host):
        raise BadValue(f"'{host}' is neither an IP address nor a host name")
    try:
        answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "Name is too long"
        raise BadValue(f"cannot resolve the host name '{host}': {reason}: correct it, or give the address") from error
    found = sorted({str(literal_address(str(answer[4][0]))) for answer in answers})
    usable = [address for address in found if not address_fault(address)]
    if not _LOOPBACK_NAME.fullmatch(host):
        # /etc/hosts of Debian gives the name of the host itself the address 127.0.1.1
        usable = [address for address in usable if not ipaddress.ip_address(address).is_loopback]
    if not usable:
        text = f"the host name '{host}' resolves to {' and '.join(found)}, which other hosts cannot reach"
        raise BadValue(f"{text}: give the address, or correct /etc/hosts")
    return usable


def choose(host: str, addresses: Sequence[str], others: Iterable[str]) -> str:
    """Return the only one of the `addresses_of` a host, and print it to standard error if the host is a name.

    others: addresses of other hosts; their family is preferred
    Raises BadValue if several remain.
    """
    families = set(map(family_of, others))
    chosen, *more = [address for address in addresses if family_of(address) in families] or addresses
    if more:
        raise BadValue(f"the host name '{host}' has the addresses {' and '.join([chosen, *more])}: give one of them")
    if is_name(host):
        print(f"{host} resolves to {chosen}", file=sys.stderr)
    return chosen
