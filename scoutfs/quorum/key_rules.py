"""Checks that keep nodes with no key in common from using a volume together (spec 07 §7.5).

Such nodes cannot communicate, so each would consider the other dead and have it fenced.  The checks use the key IDs in
the quorum block marks, and may block on device I/O.
"""

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.block import FormatError
from scoutfs.format.mark import MemberFeature
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.ring import can_talk, ids_text
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.mounts import node_addresses
from scoutfs.quorum.leaders import Blocks, fenced_rids, find_server
from scoutfs.quorum.roster import Roster
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.volume import Volume


def has_foreign_leader(blocks: Blocks, keys: CurrentKeys) -> bool:
    """Return True if the blocks show a leader that a node with `keys` cannot talk to.  Does not block."""
    block = _block_of_leader(blocks)
    return block is not None and not keys.can_talk_to(block)


def leader_refusal(volume: Volume, blocks: Blocks, keys: CurrentKeys) -> str:
    """Return the error message about a leader with no key in common, or "" if that leader is known to be dead."""
    block = _block_of_leader(blocks)
    if block is None or _is_dead(volume, _rid(block)):
        return ""
    if block.is_of_module:
        return _module_leads(block)
    return mismatch_text(f"the leader in slot {block.slot} has", block, keys)


def refusal(volume: Volume, blocks: Blocks, keys: CurrentKeys) -> str:
    """Return the reason why a node with `keys` cannot join the other nodes, or "" if it can.

    Raises ScoutfsError or FormatError if the volume cannot be read.
    """
    ids = keys.ring.ids
    if ids and volume.read_super().has_kernel_hosts:
        text = "the volume is shared with the kernel module, which cannot use a key"
        remedy = (
            "if no host uses the module any longer, unmount the volume on all hosts, and run 'scoutfs"
            " change-kernel-hosts no META-DEVICE'"
        )
        return f"{text}: {remedy}; otherwise mount without key_file"
    readable = [block for block in blocks.values() if block is not None]
    if all(keys.can_talk_to(block) for block in readable):
        return ""
    running = Roster.of(blocks).rids - fenced_rids(blocks)
    members = [block for block in readable if _rid(block) in running and not _is_dead(volume, _rid(block))]
    leader = _block_of_leader(blocks)
    if leader is not None and leader in members:
        if ids and leader.is_of_module:
            return _module_leads(leader)
        # A member that cannot talk to the leader, such as one running the kernel module, is not part of the cluster.
        members = [block for block in members if _are_peers(leader, block)]
    elif ids:
        # Ignore members that run the kernel module.  They may only have been waiting for a server that has a key; if
        # they ever had a server, the volume has a record of them.
        members = [block for block in members if not block.is_of_module]
    others = [block for block in members if not keys.can_talk_to(block)]
    if others:
        text = mismatch_text(f"the member in slot {others[0].slot} has", others[0], keys)
        return f"{text}; {_if_crashed([_rid(block) for block in others])}"
    # Even with no member running, clients of the last leader may still be waiting for a server.
    last = max(readable, key=lambda block: block.event(Event.FENCE).term)
    if members or not last.event(Event.FENCE).term or keys.can_talk_to(last):
        return ""
    recorded = node_addresses(tree_of(volume, volume.read_super().raw.mounted_clients))
    clients = [rid for rid in recorded if not _is_dead(volume, rid)]
    if clients:
        return f"{mismatch_text('the volume is still mounted with', last, keys)}; {_if_crashed(clients)}"
    return ""


def mismatch_text(start: str, block: QuorumBlock, keys: CurrentKeys) -> str:
    """Return the error message for a member with no key in common, including advice on how to fix it.

    start: the phrase that precedes the member's key IDs in the message
    """
    theirs = block.key_ids
    ours = keys.ring.ids
    if not theirs and keys.follows_volume:
        remedy = "that node ignores the volume's key: unmount it, and upgrade its host"
    elif not theirs:
        remedy = "unmount the volume on all hosts before the first mount with a key, or mount without key_file"
    elif block.has(MemberFeature.VOLUME_KEY):
        remedy = "the cluster uses the volume's key: mount without key_file, or first unmount the volume on all hosts"
    else:
        remedy = f"set key_file to a copy of the key file of {'the cluster' if keys.follows_volume else 'that node'}"
    return f"no common key: {start} {ids_text(theirs)}, and this node has {ids_text(ours)}: {remedy}"


def _are_peers(one: QuorumBlock, other: QuorumBlock) -> bool:
    follow_volume = one.has(MemberFeature.VOLUME_KEY) and other.has(MemberFeature.VOLUME_KEY)
    return follow_volume or can_talk(one.key_ids, other.key_ids)


def _module_leads(block: QuorumBlock) -> str:
    text = f"no common key: the leader in slot {block.slot} runs the kernel module, which cannot use a key"
    return f"{text}: unmount the volume on all hosts with the module; {_if_crashed([_rid(block)])}"


def _block_of_leader(blocks: Blocks) -> QuorumBlock | None:
    leader = find_server(blocks)
    return None if leader is None else blocks[leader.slot]


def _rid(block: QuorumBlock) -> int:
    return block.event(Event.BEGIN).rid


def _is_dead(volume: Volume, rid: int) -> bool:
    """Return True if this host has proof or a confirmation that a node is dead."""
    if LocalFencer(fsid=volume.fsid, own_rid=0).look(rid).dead:
        return True
    try:
        return is_confirmed(volume.meta, volume.fsid, volume.read_super().quorum_config, rid)
    except ScoutfsError, FormatError:
        return False


def _if_crashed(rids: list[int]) -> str:
    names = " ".join(f"{rid:016x}" for rid in rids)
    return f"only if all nodes with other keys have crashed, run: scoutfs confirm-dead -m DEVICE {names}"
