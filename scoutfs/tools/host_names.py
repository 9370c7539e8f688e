"""Parsing of IP addresses and host names on the command line (spec 07 §6.3).

A command resolves each name once and prints the result.  Volumes and nodes deal only in addresses.
"""

import ipaddress
import re
import socket
import sys
from collections.abc import Iterable, Sequence

from scoutfs.errors import BadValue
from scoutfs.host.addresses import family_of
from scoutfs.quorum.slots import address_fault

_NAME = re.compile(r"([\w-]+\.)*(?!(0x[0-9a-f]*|[0-9]+)\.?$)[\w-]+\.?", re.ASCII | re.IGNORECASE)
"""The syntax of a host name.  The last label must not be numeric, so that a mistyped address is never looked up."""
_LOOPBACK_NAME = re.compile(r"(.*[.-])?localhost[46]?(\.localdomain[46]?)?\.?|ip6-loopback", re.IGNORECASE)


def is_name(text: str) -> bool:
    """Return True if `text` is syntactically a host name."""
    return _NAME.fullmatch(text) is not None


def literal_address(text: str) -> str | None:
    """Return the canonical form of an IP address, or None if `text` is not one.

    An IPv6 address may be in brackets, and its scope is dropped.
    """
    try:
        if ":" in text:
            bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
            return str(ipaddress.IPv6Address(ipaddress.IPv6Address(bare).packed))
        return str(ipaddress.IPv4Address(text))
    except ValueError:
        return None


def address_advice(text: str) -> str:
    """Return how to write an IPv4 address that has leading zeros or lacks a part, or "" for any other text.

    inet_aton(3), and so most programs, would take 10.9.0.010 for 10.9.0.8, and 10.9.1 for 10.9.0.1.
    """
    if not re.fullmatch(r"[0-9]{1,4}(\.[0-9]{1,4}){1,3}", text) or literal_address(text):
        return ""
    if plain := literal_address(".".join(str(int(part)) for part in text.split("."))):
        return f"a leading 0 can mean octal, so write {plain}"
    return "write four numbers up to 255, as in 192.168.1.1"


def check_url(text: str) -> str:
    """Return a URL unchanged.  Raises BadValue if the resolver would misread its address; see `address_advice`."""
    host = re.match(r"\w+://(?:[^/@]*@)?([^/:]*)", text)
    if host and (advice := address_advice(host[1])):
        raise BadValue(f"invalid address '{host[1]}': {advice}")
    return text


def split_port(text: str) -> tuple[str, str | None]:
    """Split HOST, HOST:PORT, IPV6, [IPV6] or [IPV6]:PORT into (host, port or None), without validating either."""
    host, colon, port = text.rpartition(":")
    if colon and (":" not in host or host.endswith("]")):
        return host, port
    return text, None


def resolve(host: str, others: Iterable[str] = ()) -> str:
    """Resolve an IP address or host name to a single address; see `addresses_of` and `choose`.  Raises BadValue."""
    return choose(host, addresses_of(host), others)


def addresses_of(host: str) -> list[str]:
    """Return the addresses at which other hosts can reach `host`, which is a name or an IP address.

    Raises BadValue if there are none.
    """
    if address := literal_address(host):
        return [address]
    if not is_name(host):
        advice = address_advice(host)
        raise BadValue(f"'{host}' is neither an IP address nor a host name" + (advice and f": {advice}"))
    try:
        answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "Name is too long"
        raise BadValue(f"cannot resolve the host name '{host}': {reason}: correct it, or give the address") from error
    found = sorted({str(literal_address(str(answer[4][0]))) for answer in answers})
    usable = [address for address in found if not address_fault(address)]
    if not _LOOPBACK_NAME.fullmatch(host):
        # Debian's /etc/hosts maps the host's own name to 127.0.1.1.
        usable = [address for address in usable if not ipaddress.ip_address(address).is_loopback]
    if not usable:
        text = f"the host name '{host}' resolves to {' and '.join(found)}, which other hosts cannot reach"
        raise BadValue(f"{text}: give the address, or correct /etc/hosts")
    return usable


def choose(host: str, addresses: Sequence[str], others: Iterable[str]) -> str:
    """Pick one of a host's `addresses`, and print the choice to standard error if `host` is a name.

    others: the addresses of the other hosts, whose address family is preferred

    Raises BadValue if the choice is still ambiguous.
    """
    families = set(map(family_of, others))
    chosen, *more = [address for address in addresses if family_of(address) in families] or addresses
    if more:
        raise BadValue(f"the host name '{host}' has the addresses {' and '.join([chosen, *more])}: give one of them")
    if is_name(host):
        print(f"{host} resolves to {chosen}", file=sys.stderr)
    return chosen
