"""Parsing of quorum slots on the command line, and their formatting in summaries (spec 01 §6.1)."""

import argparse
import re
from collections.abc import Mapping, Sequence

from scoutfs.errors import BadValue, UsageError
from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.format.quorum import SlotAddress
from scoutfs.host.addresses import family_of
from scoutfs.host.amounts import parse_number
from scoutfs.quorum.slots import PORT_MAX, InvalidSlots, address_fault, check_slots
from scoutfs.tools.host_names import address_advice, addresses_of, choose, is_name, literal_address, resolve, split_port

_PORT_LIMIT = 65535


def parse_address(text: str, slots: Mapping[int, SlotAddress]) -> SlotAddress:
    """Parse HOST[:PORT] or [IPV6]:PORT as the address of an additional quorum slot.  Raises BadValue.

    A host name is resolved, and the result is printed to standard error.  The caller must check the new set of slots
    with `scoutfs.quorum.slots.check_slots`.

    slots: the existing slots, which determine the preferred address family and, if they share one, the default port
    """
    host, port = split_port(text)
    ports = {slot.port for slot in slots.values()}
    if port is None and len(ports) != 1:
        example = SlotAddress(literal_address(host) or host, min(ports, default=6000))
        raise BadValue(f"'{text}' has no port, and the slots have no common one: give it as in {example}")
    number = ports.pop() if port is None else _number(port, "port", f"in '{text}'", 1, PORT_MAX)
    address = resolve(host, [slot.address for slot in slots.values()])
    if fault := address_fault(address):
        raise BadValue(f"members refuse the address '{host}': it {fault}")
    return SlotAddress(address, number)


def parse_slot(text: str) -> tuple[int, SlotAddress]:
    """Parse NR,ADDR,PORT or NR,ADDR:PORT into (slot number, address), leaving a host name for `resolve_slots`.

    Port 65535 is accepted because existing volumes may use it, although nodes refuse it; see `slot_warnings`.
    Raises BadValue.
    """
    words = [word.strip() for word in text.split(",")]
    if len(words) == 2:  # as the commands print an address
        words[1:] = [part or "" for part in split_port(words[1])]
    if len(words) != 3 or not all(words):
        raise BadValue(f"quorum slot '{text}' is not in the form NR,ADDRESS,PORT, such as 0,192.168.1.1,23450")
    where = f"in quorum slot '{text}'"
    host = words[1]
    if is_name(host):
        kind = ""
    elif host.count(":") > 1:
        kind = "ipv6 "
    else:
        kind = "ipv4 "
    nr = _number(words[0], "nr", where, 0, QUORUM_MAX_SLOTS - 1)
    port = _number(words[2], f"{kind}port", where, 1, _PORT_LIMIT)
    if is_name(host):
        return nr, SlotAddress(host, port)
    address = literal_address(host)
    invalid = f"invalid {kind}address '{host}' {where}"
    if address is None and (advice := address_advice(host)):
        raise BadValue(f"{invalid}: {advice}")
    if address is None or address in ("0.0.0.0", "255.255.255.255"):
        raise BadValue(invalid if split_port(host)[1] is None else f"{invalid}: give only one port")
    if fault := address_fault(address):
        raise BadValue(f"{invalid}, members refuse it: it {fault}")
    return nr, SlotAddress(address, port)


def add_slots(parser: argparse.ArgumentParser) -> None:
    """Add the option `-Q`, which collects its values in `args.slots` for `resolve_slots`."""
    text = "a quorum slot, 0 to 14, and the address and port of its member: IPv4, IPv6, or a name that is resolved now"
    parser.add_argument(
        "-Q", "--quorum-slot", dest="slots", metavar="NR,ADDRESS,PORT", action="append", default=[], help=text
    )


def resolve_slots(texts: Sequence[str]) -> dict[int, SlotAddress]:
    """Parse the values of `-Q`, resolve their host names, and validate the result.  Raises UsageError.

    Each name's address is printed to standard error.  If a host has both IPv4 and IPv6 addresses, the family is decided
    by the hosts that have only one.
    """
    typed: dict[int, SlotAddress] = {}
    for text in texts:
        nr, address = parse_slot(text)
        if nr in typed:
            raise UsageError(f"Quorum slot {nr} already specified before slot '{text}'")
        typed[nr] = address
    if not typed:
        text = "hint: -Q 0,127.0.0.1,23450 is enough for a volume that only this host uses"
        raise UsageError(f"must specify at least one quorum slot with --quorum-slot|-Q\n{text}")
    found = {host: addresses_of(host) for host in dict.fromkeys(slot.address for slot in typed.values())}
    decided = [addresses[0] for addresses in found.values() if len(set(map(family_of, addresses))) == 1]
    chosen = {host: choose(host, addresses, decided) for host, addresses in found.items()}
    slots = {nr: SlotAddress(chosen[slot.address], slot.port) for nr, slot in typed.items()}
    try:
        check_slots(slots, port_max=_PORT_LIMIT)
    except InvalidSlots as error:
        raise UsageError(str(error)) from error
    return slots


def slot_warnings(slots: Mapping[int, SlotAddress]) -> list[str]:
    """Return a warning for each slot whose port a node would refuse when it mounts."""
    return [
        f"warning: quorum slot {nr} at {address}: members refuse port {address.port} when they mount"
        for nr, address in sorted(slots.items())
        if address.port > PORT_MAX
    ]


def slot_lines(slots: Mapping[int, SlotAddress]) -> str:
    """Format the slots for a command's summary, one per line."""
    return "\n".join(
        f"{'' if index else '  quorum slots:':26}{nr}: {address}"
        for index, (nr, address) in enumerate(sorted(slots.items()))
    )


def _number(word: str, what: str, where: str, least: int, greatest: int) -> int:
    try:
        return parse_number(word, least, greatest)
    except BadValue as error:
        zeros = ", without leading zeros" if re.match("0[0-9]", word) else ""
        raise BadValue(f"invalid {what} '{word}' {where}, must be between {least} and {greatest}{zeros}") from error
