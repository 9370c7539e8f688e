"""The network of the simulated hosts: one network namespace per host, connected by a bridge.

The bridge has its own namespace, so the network is invisible from outside.  All hosts share the machine's files.
"""

import contextlib
import json
import os
from pathlib import Path

from scoutfs.tools.cluster.programs import run

SMALL_PACKET = 300
"""Largest IP packet, in bytes, that survives `drop_large_packets`.  Heartbeats and lock messages fit; commits don't."""
CUT_OFF = "cut off"

_NAMESPACES = Path("/run/netns")
_MTU = 1500
_NO_HOST = "02:00:00:00:00:01"
"""An Ethernet address that belongs to no host, so packets sent to it are lost."""


class IsolatedNetwork:
    """The network namespaces `NAME-0`, `NAME-1` and so on, and `NAME-switch` for the bridge.  Needs root and iproute2.

    Every method raises ScoutfsError if ip(8) fails.
    """

    def __init__(self, name: str, count: int, *, ipv6: bool = False) -> None:
        self.name = name
        self.count = count
        self.ipv6 = ipv6

    def create(self) -> None:
        """Create the network, with all hosts switched off.  If this fails, `delete` still cleans up."""
        run("ip", "netns", "add", self._name("switch"))
        self._ip("switch", "link add switch up type bridge")
        for nr in range(self.count):
            self.add_port(nr)

    def add_port(self, nr: int) -> None:
        """Create a host's network card and the bridge port that it is plugged into."""
        # Disable segmentation offload: segments that the kernel has merged would pass a port regardless of its MTU.
        self._ip("switch", f"link add port{nr} up master switch type veth peer name card{nr} gso_max_segs 1")

    def address(self, nr: int) -> str:
        """Return the IP address of host `nr`."""
        return f"fd77:7::{nr + 1}" if self.ipv6 else f"10.77.7.{nr + 1}"

    def namespace(self, nr: int) -> Path:
        """Return the path of a host's namespace file, which exists only while the host is switched on."""
        return _NAMESPACES / self._name(nr)

    def switch_on(self, nr: int) -> None:
        """Give a host a fresh namespace, with no connections left over from its previous boot."""
        run("ip", "netns", "add", self._name(nr))
        self._ip("switch", f"link set card{nr} netns {self._name(nr)} name eth0")
        self._ip(nr, "link set lo up")
        self.set_card(nr, up=True)

    def switch_off(self, nr: int) -> None:
        """Delete a host's namespace, without notifying its peers that their connections are gone."""
        self._ip(nr, f"link set eth0 netns {self._name('switch')} name card{nr}")
        run("ip", "netns", "delete", self._name(nr))

    def set_card(self, nr: int, *, up: bool) -> None:
        """Bring a host's network card up or down."""
        self._ip(nr, f"link set eth0 {'up' if up else 'down'}")
        if up:
            # A card loses its IPv6 addresses when it goes down.  `nodad` makes the address usable immediately.
            self._ip(nr, f"address replace {self.address(nr)}/{'64 nodad' if self.ipv6 else '24'} dev eth0")

    def disconnect(self, nr: int) -> None:
        """Disconnect a host as if its cable were unplugged.  It keeps its address."""
        self._ip("switch", f"link set port{nr} down")

    def drop_large_packets(self, nr: int) -> None:
        """Drop a host's packets larger than `SMALL_PACKET`, in both directions, like a switch with the wrong MTU."""
        self._ip("switch", f"link set port{nr} mtu {SMALL_PACKET}")

    def deafen(self, nr: int) -> None:
        """Drop all of a host's incoming packets, but let outgoing ones through."""
        for other in self._others(nr):
            self._ip(other, f"neighbour replace {self.address(nr)} lladdr {_NO_HOST} dev eth0 nud permanent")

    def connect(self, nr: int) -> None:
        """Clear all network faults of a host."""
        self._ip("switch", f"link set port{nr} up mtu {_MTU}")
        for other in self._others(nr):
            self._ip(other, f"neighbour flush to {self.address(nr)} nud permanent")

    def faults(self, nr: int) -> list[str]:
        """Return a short description of each fault on a host's bridge port."""
        (link,) = json.loads(self._ip("switch", f"-json link show port{nr}"))
        found = {CUT_OFF: "UP" not in link["flags"], "large packets dropped": link["mtu"] < _MTU}
        return [text for text, is_there in found.items() if is_there]

    def delete(self) -> None:
        """Delete whichever of this network's namespaces exist."""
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
        # `ip -n` would copy the mount table, which keeps every mount on the machine busy while it runs.
        return run("nsenter", f"--net={_NAMESPACES / self._name(host)}", "ip", *command.split())
