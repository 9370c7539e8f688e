"""Validation of the quorum slots of a volume (spec 02 §2.2, spec 07 §6).  Pure."""

import ipaddress
from collections.abc import Mapping

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.format.quorum import QuorumConfig, SlotAddress

PORT_MAX = 65534

_NOT_UNICAST = "is not a unicast address"
_UNUSABLE = tuple(
    (ipaddress.ip_network(network), fault)
    for network, fault in (
        ("0.0.0.0/8", _NOT_UNICAST),
        ("224.0.0.0/4", _NOT_UNICAST),
        ("255.255.255.255/32", _NOT_UNICAST),
        ("::/128", _NOT_UNICAST),
        ("ff00::/8", _NOT_UNICAST),
        ("fe80::/10", "is link-local: use a global or a unique local address"),
        ("::1/128", ""),
        ("::/96", "is an IPv4 address in IPv6 form: use the IPv4 address"),
        ("::ffff:0:0/96", "is an IPv4 address in IPv6 form: use the IPv4 address"),
    )
)
"""Networks that slots cannot use, each with the reason.  The first match wins; an empty reason means usable."""


class InvalidSlots(ScoutfsError):
    """The quorum slot configuration is unusable (EINVAL)."""


def check_slots(slots: Mapping[int, SlotAddress], *, port_max: int = PORT_MAX) -> None:
    """Raise InvalidSlots unless there is at least one slot and every slot is usable.

    Each slot is checked in order for a valid number, a usable address, a port from 1 to `port_max`, and no duplicate
    address and port.  Finally, all slots must use the same address family.
    """
    ordered = sorted(slots.items())
    for nr, address in ordered:
        if not 0 <= nr < QUORUM_MAX_SLOTS:
            raise InvalidSlots(f"quorum slot {nr} is not between 0 and {QUORUM_MAX_SLOTS - 1}")
        if fault := address_fault(address.address):
            raise InvalidSlots(f"quorum slot {nr} has the address {address.address}, which {fault}")
        if not 1 <= address.port <= port_max:
            raise InvalidSlots(
                f"quorum slot {nr} at {address} has port {address.port}, but the valid range is 1 to {port_max}"
            )
        for other, other_address in ordered:
            if other > nr and other_address == address:
                raise InvalidSlots(f"quorum slot nr {nr} and {other} have the same address {address}")
    first = {ipaddress.ip_address(address.address).version: nr for nr, address in reversed(ordered)}
    if len(first) > 1:
        text = " and ".join(f"slot {nr} at {slots[nr]} has IPv{version}" for version, nr in sorted(first.items()))
        raise InvalidSlots(f"quorum {text}: give all slots addresses of one family")
    if not slots:
        raise InvalidSlots(
            "the volume has no usable quorum slots: define some with 'scoutfs change-quorum-config --offline -Q"
            " NR,ADDRESS,PORT META-DEVICE'"
        )


def address_fault(address: str) -> str:
    """Return why a slot cannot use `address`, as a phrase such as "is not an IP address", or "" if it can."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return "is not an IP address"
    if fault := next((fault for network, fault in _UNUSABLE if ip in network), ""):
        return fault
    plain = str(ipaddress.ip_address(ip.packed))
    return "" if address == plain else f"must be written as {plain}"


def verify_slots(config: QuorumConfig, slot: int) -> SlotAddress:
    """Return the address of `slot`.  Raises InvalidSlots if it is not configured or `check_slots` fails."""
    check_slots(config.slots)
    if slot not in config.slots:
        raise InvalidSlots(f"quorum_slot_nr={slot} is not a slot of this volume, usable slots: {usable_slots(config)}")
    return config.slots[slot]


def usable_slots(config: QuorumConfig) -> str:
    """Return the configured slot numbers as a comma-separated string."""
    return ",".join(str(nr) for nr in sorted(config.slots))
