"""Checks for a twin: another host with the initiator name, host ID or address of this one (spec 07 §2.6, §11.1)."""

import contextlib
import errno
from collections.abc import Collection

import trio

from scoutfs.client.connection.discovery import has_left, new_addresses_text, read_quorum
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.quorum import Event
from scoutfs.host.addresses import is_local
from scoutfs.host.workers import offload
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.mounts import NO_ADDRESS, node_addresses
from scoutfs.quorum.leaders import fenced_rids
from scoutfs.quorum.roster import Roster
from scoutfs.storage import questions
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.reservations.reservations import NodeKey
from scoutfs.storage.volume import Volume

ANSWER_INTERVAL = 1.0
"""Seconds between checks of the disk for a liveness query from another node."""


def check_initiators(volume: Volume, key: NodeKey) -> set[int]:
    """Return the rids of the nodes that last used this host's initiator names.  Writes nothing.

    Raises ScoutfsError (EBUSY) if one of these nodes has another host's address and may still be writing.
    """
    uses = key.initiator_uses()
    for name, (rid, address) in uses.items():
        if _may_be_elsewhere(volume, rid, address) and (key.may_have_writes(rid) or not has_left(volume, rid)):
            words = key.initiators[name]
            remedy = f"set a unique one in {words.identity_file}"
            raise _shared_initiator(volume, rid, address, f"the {words.identity} {name}", remedy)
    return {use.rid for use in uses.values()}


def check_replaced_keys(volume: Volume, on_own_paths: Collection[int], others: Collection[int]) -> None:
    """Raise ScoutfsError (EBUSY) if a key that this host is about to remove belongs to a node that may be alive.

    on_own_paths: keys that are registered on this host's paths to the devices
    others: further keys that appear to belong to earlier nodes of this host
    """
    fencer = LocalFencer(fsid=volume.fsid, own_rid=0)
    unknown = [rid for rid in on_own_paths if not fencer.look(rid).dead]
    if unknown:
        addresses = _addresses(volume)
        for rid in unknown:
            address = addresses.get(rid, "")
            if _may_be_elsewhere(volume, rid, address):
                raise _shared_initiator(volume, rid, address, "the initiator or host ID", "give this host a unique one")
    # A cloned host has copies of its source's records.  If it also has the same address, it would conclude that it has
    # rebooted and that those nodes are dead.  So question every node whose death this boot has not witnessed.
    unproved = {rid for rid in {*on_own_paths, *others} if not fencer.look(rid).is_first_hand}
    members = _running_members(volume) if unproved else {}
    suspects = [rid for rid in unproved if rid in members.values() or not has_left(volume, rid)]
    _refuse_living(volume, suspects)


def check_slot_is_free(volume: Volume, slot: int, own_rid: int) -> None:
    """Raise ScoutfsError (EBUSY) if the member in a slot is alive on another host.

    The check writes to the metadata device, so register the reservation key first.
    """
    rid = _running_members(volume).get(slot, own_rid)
    if rid != own_rid and not LocalFencer(fsid=volume.fsid, own_rid=0).look(rid).dead:
        _refuse_living(volume, [rid])


async def answer_questions(volume: Volume, rid: int, ended: trio.Event) -> None:
    """Answer the on-disk liveness queries that new nodes address to the node `rid`, until `ended` is set."""
    while not ended.is_set():
        with contextlib.suppress(ScoutfsError):
            if await offload(questions.is_asked, volume.meta, rid) and not ended.is_set():
                await offload(questions.answer, volume.meta, rid)
        await trio.sleep(ANSWER_INTERVAL)


def _refuse_living(volume: Volume, rids: Collection[int]) -> None:
    """Raise ScoutfsError (EBUSY) if a node in `rids` answers a liveness query.

    A node that stays silent is fenced like any lost node.  If the path refuses the query, `NodeKey.join` repairs or
    reports that.
    """
    for rid, has_answered in questions.ask(volume.meta, rids).items():
        if has_answered:
            text = f"node {rid:016x} is alive on another host with the same address as this one"
            remedy = "give this host an address of its own, or unmount the volume on the other one"
            raise ScoutfsError(f"{volume.data_path}: {text}: {remedy}", errno.EBUSY)


def _running_members(volume: Volume) -> dict[int, int]:
    """Return {slot: rid} for the running members that can answer liveness queries.  The kernel module cannot."""
    blocks = read_quorum(volume).blocks
    running = Roster.of(blocks).rids - fenced_rids(blocks)
    begun = {slot: block.event(Event.BEGIN).rid for slot, block in blocks.items() if block and block.own_mark.features}
    return {slot: rid for slot, rid in begun.items() if rid in running}


def _addresses(volume: Volume) -> dict[int, str]:
    """Return {rid: IP address} for all nodes that are recorded on the volume."""
    members = {rid: volume.quorum_config.slots[slot].address for slot, rid in _running_members(volume).items()}
    clients = node_addresses(tree_of(volume, volume.read_super().raw.mounted_clients))
    return {rid: address for rid, address in clients.items() if address != NO_ADDRESS} | members


def _may_be_elsewhere(volume: Volume, rid: int, address: str) -> bool:
    """Return True if a node has another host's address, and is not known to be dead."""
    if not address or is_local(address) or LocalFencer(fsid=volume.fsid, own_rid=0).look(rid).dead:
        return False
    return not is_confirmed(volume.meta, volume.fsid, volume.quorum_config, rid)


def _shared_initiator(volume: Volume, rid: int, address: str, what: str, remedy: str) -> ScoutfsError:
    text = f"this host has {what} of node {rid:016x} at {address}, and the devices cannot tell the two apart"
    confirm = f"only if that host is off, or is this one: scoutfs confirm-dead -f -m {volume.metadata_path} {rid:016x}"
    renumbered = new_addresses_text(volume.quorum_config)
    return ScoutfsError(f"{volume.data_path}: {text}: {remedy}; {confirm}{renumbered}", errno.EBUSY)
