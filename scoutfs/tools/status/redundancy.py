"""Hosts that a cluster cannot lose, because the remaining quorum slots could not elect a leader.  Pure."""

import ipaddress
from collections.abc import Iterable

from scoutfs.format.quorum import QuorumConfig
from scoutfs.metadata.mounts import NO_ADDRESS

_LOOPBACK = "localhost"


def indispensable_hosts(config: QuorumConfig, clients: Iterable[str]) -> dict[str, int]:
    """Return {host: number of its slots} for each host whose loss would leave too few members to elect a leader.

    Hosts are identified by their addresses.  The result is empty if the whole cluster runs on a single host.

    clients: IP addresses of the nodes without a slot
    """
    slots = [_host(slot.address) for slot in config.slots.values()]
    hosts = {*slots, *(_host(address) for address in clients if address != NO_ADDRESS)}
    if len(hosts) < 2:
        return {}
    held = {host: slots.count(host) for host in slots}
    return {host: count for host, count in held.items() if len(slots) - count < config.votes_needed}


def _host(address: str) -> str:
    return _LOOPBACK if ipaddress.ip_address(address).is_loopback else address
