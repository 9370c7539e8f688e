"""Addresses of the nodes that the server has recorded on disk as mounted."""

from scoutfs.format.keys import Key
from scoutfs.format.quorum import MountedClient, address_from_struct
from scoutfs.metadata.btree import Btree

NO_ADDRESS = "0.0.0.0"


def node_addresses(clients: Btree) -> dict[int, str]:
    """Return {rid: IP address} for a tree of mounted clients, with 0.0.0.0 if unknown.  Passes on `Btree` errors."""
    return {Key.from_sort_bytes(item.key).first: _address(bytes(item.value)) for item in clients.items()}


def of_other_hosts(mounts: dict[int, str], rid: int, address: str) -> set[int]:
    """Return the rids in `mounts` whose IP address shows that they are not on the same host as the node `rid`.

    address: IP address from which the node `rid` has connected
    """
    return {other for other, found in mounts.items() if found not in (address, mounts.get(rid), NO_ADDRESS)}


def _address(value: bytes) -> str:
    address = address_from_struct(MountedClient.parse(value).addr) if len(value) == MountedClient.sizeof() else None
    return NO_ADDRESS if address is None else address.address
