"""Network of simulated hosts on one machine: a network namespace for each, joined by a bridge.

The bridge is in a namespace of its own, so nothing is visible outside.  All namespaces share the files of the machine.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

from scoutfs.tools.cluster.programs import run

SMALL_PACKET = 300
"""Size in bytes of IP packets that pass a port which drops large ones: heartbeats and locks do, commits do not."""
CUT_OFF = "cut off"

_NAMESPACES = Path("/run/netns")
_MTU = 1500
_NO_HOST = "02:00:00:00:00:01"
"""Ethernet address that no host has."""


class IsolatedNetwork:
    """Network namespaces `NAME-0`, `NAME-1` and so on, and `NAME-switch` for the bridge.  Needs root and iproute2.

    Every method raises ScoutfsError if ip(8) fails.
    """

    def __init__(self, name: str, count: int, *, ipv6: bool = False) -> None:
        self.name = name
        self.count = count
        self.ipv6 = ipv6

    def create(self) -> None:
        """Create the network with all hosts switched off; `delete` also removes one that is incomplete."""
        run("ip", "netns", "add", self._name("switch"))
        self._ip("switch", "link add switch up type bridge")
        for nr in range(self.count):
            self.add_port(nr)

    def add_port(self, nr: int) -> None:
        """Create the port and the card of a host."""
        # segments that the kernel has joined would pass a port whatever its MTU is
        self._ip("switch", f"link add port{nr} up master switch type veth peer name card{nr} gso_max_segs 1")

    def address(self, nr: int) -> str:
        """Return the address of a host."""
        return f"fd77:7::{nr + 1}" if self.ipv6 else f"10.77.7.{nr + 1}"

    def namespace(self, nr: int) -> Path:
        """Return the file of the namespace of a host, which exists while the host is switched on."""
        return _NAMESPACES / self._name(nr)

    def switch_on(self, nr: int) -> None:
        """Give a host a new namespace, which knows no connection of an earlier one."""
        run("ip", "netns", "add", self._name(nr))
        self._ip("switch", f"link set card{nr} netns {self._name(nr)} name eth0")
        self._ip(nr, "link set lo up")
        self.set_card(nr, up=True)

    def switch_off(self, nr: int) -> None:
        """Delete the namespace of a host; its peers are not told that their connections have ended."""
        self._ip(nr, f"link set eth0 netns {self._name('switch')} name card{nr}")
        run("ip", "netns", "delete", self._name(nr))

    def set_card(self, nr: int, *, up: bool) -> None:
        """Start or stop the network card of a host."""
        self._ip(nr, f"link set eth0 {'up' if up else 'down'}")
        if up:
            # a card that stops loses its IPv6 addresses; nodad makes the address usable at once
            self._ip(nr, f"address replace {self.address(nr)}/{'64 nodad' if self.ipv6 else '24'} dev eth0")

    def disconnect(self, nr: int) -> None:
        """Cut a host off, as by an unplugged cable: it keeps its address."""
        self._ip("switch", f"link set port{nr} down")

    def drop_large_packets(self, nr: int) -> None:
        """Drop packets of more than `SMALL_PACKET` bytes from and to a host, as a switch with a wrong MTU does."""
        self._ip("switch", f"link set port{nr} mtu {SMALL_PACKET}")

    def deafen(self, nr: int) -> None:
        """Drop all packets to a host, but none from it."""
        for other in self._others(nr):
            self._ip(other, f"neighbour replace {self.address(nr)} lladdr {_NO_HOST} dev eth0 nud permanent")

    def connect(self, nr: int) -> None:
        """End all faults of the network of a host."""
        self._ip("switch", f"link set port{nr} up mtu {_MTU}")
        for other in self._others(nr):
            self._ip(other, f"neighbour flush to {self.address(nr)} nud permanent")

    def faults(self, nr: int) -> list[str]:
        """Return the faults of the port of a host, in words."""
        (link,) = json.loads(self._ip("switch", f"-json link show port{nr}"))
        found = {CUT_OFF: "UP" not in link["flags"], "large packets dropped": link["mtu"] < _MTU}
        return [text for text, is_there in found.items() if is_there]

    def delete(self) -> None:
        """Delete the namespaces that exist."""
        found = []
        with contextlib.suppress(FileNotFoundError):
            found = sorted(name for name in os.listdir(_NAMESPACES) if name.startswith(f"{self.name}-"))
        for name in found:
            run("ip", "netns", "delete", name)

    def _others(self, nr: int) -> list[int]:
        return [other for other in range(self.count) if other != nr and self.namespace(other).exists()]

    def _name(self, host: int | str) -> str:
        return f"{self.name}-{host}"

    def _ip(self, host: int | str, command: str) -> str:
        # `ip -n` would copy the table of mounts, and so keep every mount of the machine busy while it runs
        return run("nsenter", f"--net={_NAMESPACES / self._name(host)}", "ip", *command.split())
