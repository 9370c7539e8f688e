"""The leader's decisions on requests to change the members of a running cluster (spec 07 §4).  Pure.

Each decision is a single step.  The requester repeats its request until the answer is DONE or REFUSED.  The server
therefore keeps no state about a change, and after a failover the next server can complete it.
"""

import ipaddress
from collections.abc import Collection, Mapping
from typing import NamedTuple

from scoutfs.advice import confirm_dead_advice
from scoutfs.format.mark import MemberFeature
from scoutfs.format.members import MembersAction, MembersOutcome, MembersReply, MembersRequest
from scoutfs.format.quorum import Event, QuorumConfig, SlotAddress
from scoutfs.keys.ring import can_talk
from scoutfs.quorum.leaders import Blocks, named_successor, was_fenced_while_serving
from scoutfs.quorum.roster import Roster, marked_as_fenced
from scoutfs.quorum.slots import InvalidSlots, check_slots, usable_slots

type Slots = Mapping[int, SlotAddress]


class HandOver(NamedTuple):
    """A step that stops the server and hands leadership to the member in `slot`."""

    slot: int


class Commit(NamedTuple):
    """A step that commits the new `config`.

    Before the commit, the nodes in `dead` are confirmed dead, and empty quorum blocks are written for the slots in
    `added`.
    """

    config: QuorumConfig
    added: tuple[int, ...]
    dead: tuple[int, ...]


type Step = MembersReply | HandOver | Commit


class Situation(NamedTuple):
    """The state of the cluster as seen by the current leader, which holds `slot` in `term`.

    blocks: freshly read quorum blocks of all slots, including unconfigured ones
    connected: nodes that are connected as members, are renewing their leases, and have not asked to leave
    mounted: nodes recorded on the volume; the server fences any that stay absent
    dead: nodes that this server has fenced, or that are confirmed dead
    client_keys: (address, key IDs) for each node that is connected with a shared key
    """

    config: QuorumConfig
    slot: int
    term: int
    blocks: Blocks
    connected: Collection[int]
    mounted: Collection[int]
    dead: Collection[int] = ()
    is_recovering: bool = False
    client_keys: Collection[tuple[str, tuple[int, ...]]] = ()

    @property
    def used_blocks(self) -> Blocks:
        """Blocks of the configured slots."""
        return {slot: self.blocks[slot] for slot in self.config.slots}

    @property
    def running(self) -> list[int]:
        """The configured slots that have a connected member, in ascending order."""
        return [slot for slot in sorted(self.config.slots) if self.occupant(slot) in self.connected]

    def last_node(self, slot: int) -> int:
        """Return the rid that recorded BEGIN but not END in `slot`, or 0 if there is none."""
        block = self.blocks[slot]
        return block.event(Event.BEGIN).rid if block is not None and block.may_be_running else 0

    def occupant(self, slot: int) -> int:
        """Return the rid of the node that may still write the quorum block of `slot`, or 0 if there is none."""
        rid = self.last_node(slot)
        used = self.used_blocks
        is_gone = rid in {*self.dead, *marked_as_fenced(used)} or was_fenced_while_serving(used, slot, rid)
        return 0 if is_gone else rid


def next_step(situation: Situation, rid: int, request: MembersRequest) -> Step:
    """Return the next step toward fulfilling a MEMBERS request from node `rid`."""
    own = situation.blocks[situation.slot]
    # Wait until our FENCE is on disk.  After that, removing a slot cannot hide an unfenced earlier leader.
    if own is None or own.event(Event.FENCE).term != situation.term or situation.is_recovering:
        text = "the server is recovering locks, and will fence failed nodes"
        return _again(f"{text}; 'scoutfs status' on its host shows whether a fence has failed")
    if situation.slot not in situation.running:
        return _again("the leader's node is disconnected or leaving")
    if request.wish is MembersAction.LEAD:
        step = _lead(situation, request.slot)
    elif request.wish is MembersAction.RESIGN:
        step = _resign(situation, rid)
    else:
        step = _change(situation, request.config, force=request.force)
    if isinstance(step, HandOver) and request.stays:
        name = _listed(situation.config.slots, [step.slot])
        return _refused(f"{name} did not take over as leader: check the storage and the log of that host")
    return step


def without_moved(old: Slots, new: Slots) -> Slots:
    """Return `old` without the slots whose address changes.  Such a slot is first removed and then added again."""
    return {slot: address for slot, address in old.items() if new.get(slot, address) == address}


def moves_only_slot(old: Slots, new: Slots) -> bool:
    """Return True if the change moves the only slot to another valid address, which cannot be done online."""
    return len(old) == 1 and old.keys() == new.keys() and old != new and _invalid(old, new) is None


def change_in_progress(config: QuorumConfig, blocks: Blocks) -> str:
    """Describe the unfinished membership change that the quorum blocks show, or return "" if there is none."""
    named = named_successor(blocks)
    if named is not None:
        return f"leadership is being handed over to slot {named[1]}"
    unused = [slot for slot in sorted(config.slots) if (block := blocks.get(slot)) and not block.event(Event.BEGIN).rid]
    if config.version <= 1 or not unused:
        return ""
    return f"no member has mounted {_listed(config.slots, unused)} yet"


def _change(situation: Situation, wanted: QuorumConfig, *, force: bool) -> Step:
    config = situation.config
    running = situation.running
    if wanted.slots == config.slots:
        return _DONE
    if wanted.version != config.version:
        return _refused(f"the slots were changed concurrently, to version {config.version}: see 'scoutfs member list'")
    kept = [slot for slot, address in sorted(wanted.slots.items()) if config.slots.get(slot) == address]
    staying = [slot for slot in running if slot in kept]
    if not staying:
        return _refused("no running member would keep its slot: first add another slot, and mount it")
    objection = _invalid(config.slots, wanted.slots) or _foreign_member(situation, kept)
    if objection:
        return objection
    lacking = wanted.votes_needed - len(staying)
    if lacking > max(0, config.votes_needed - len(running)) and not force:
        absent = _listed(config.slots, [slot for slot in kept if slot not in staying])
        text = f"{len(wanted.slots)} slots need {wanted.votes_needed} running members, and {len(staying)} would run"
        remedy = f"first mount or remove {absent}" if absent else "add or replace one slot at a time, and mount it"
        return _refused(f"{text}: {remedy}; only if the volume may stop when its leader fails, use --force")
    for slot in sorted(wanted.slots.keys() - set(kept)):
        if objection := _still_in_use(situation, slot):
            return objection
    if situation.slot not in kept:  # the latest FENCE record must stay in a configured slot
        return _hand_over(situation, staying)
    rest = without_moved(config.slots, wanted.slots)
    slots = wanted.slots if rest == config.slots else rest
    removed = (slot for slot in sorted(config.slots) if slot not in slots and not situation.occupant(slot))
    dead = tuple(filter(None, map(situation.last_node, removed)))
    # The block of an added slot may hold records from old leaders, so it is emptied.
    added = tuple(sorted(slots.keys() - config.slots.keys()))
    return Commit(QuorumConfig(config.version + 1, slots), added, dead)


def _lead(situation: Situation, slot: int) -> Step:
    slots = situation.config.slots
    if slot == situation.slot:
        return _DONE
    if slot not in slots:
        return _refused(f"the volume has no slot {slot}, only {usable_slots(situation.config)}")
    if objection := _foreign_member(situation, slots, among=[slot]):
        return objection
    if slot not in situation.running:
        return _refused(f"no member is running in {_listed(slots, [slot])}: mount it first, or choose another slot")
    return _hand_over(situation, [slot])


def _resign(situation: Situation, rid: int) -> Step:
    if objection := _foreign_member(situation, situation.config.slots):
        return objection
    staying = [slot for slot in situation.running if situation.occupant(slot) != rid]
    if not staying:
        return _refused("this is the last running member: first mount another slot")
    if not Roster.of(situation.used_blocks).without([rid]).can_elect(situation.connected):
        return _again(_ABSENT)
    return _DONE if situation.slot in staying else _hand_over(situation, staying)


def _hand_over(situation: Situation, slots: Collection[int]) -> Step:
    """Choose as successor the first of `slots` that shares a key with every connected node.

    The new leader would fence any node with which it has no key in common.
    """
    if not Roster.of(situation.used_blocks).can_elect(situation.connected):
        return _again(_ABSENT)
    for slot in slots:
        block = situation.blocks[slot]
        ids = block.key_ids if block else ()
        lost = [address for address, theirs in situation.client_keys if not can_talk(ids, theirs)]
        if not lost:
            return HandOver(slot)
    return _refused(f"the node at {lost[0]} has no key in common with slot {slot}: remount it with the new key first")


def _invalid(old: Slots, new: Slots) -> MembersReply | None:
    try:
        check_slots(new)
    except InvalidSlots as error:
        return _refused(str(error))
    if not _loopback_slots(old) and (local := _loopback_slots(new)):
        return _refused(f"other hosts cannot reach {_listed(new, local)}: give an address of the host on their network")
    return None


def _loopback_slots(slots: Slots) -> list[int]:
    return [slot for slot, address in slots.items() if ipaddress.ip_address(address.address).is_loopback]


def _foreign_member(situation: Situation, kept: Collection[int], among: Collection[int] = ()) -> MembersReply | None:
    """Return an objection if any member cannot follow an online change, else None.

    An unreadable block might belong to such a member, so it causes an objection unless its slot is being removed.

    among: the slots whose members must follow the change; empty means all
    """
    for slot, block in sorted(situation.used_blocks.items()):
        name = _listed(situation.config.slots, [slot])
        if block is None and slot in kept:
            return _again(f"the quorum block of {name} cannot be read; if it is damaged, remove the slot")
        if among and slot not in among:
            continue
        if block is not None and (rid := situation.occupant(slot)) and not block.has(MemberFeature.CHANGES):
            text = f"the member in {name} runs the kernel module or an earlier version"
            return _refused(f"{text}: unmount it first; {confirm_dead_advice([rid], 'its host')}")
    return None


def _still_in_use(situation: Situation, slot: int) -> MembersReply | None:
    """Return an objection to reusing `slot` if its last node might still overwrite a later leader's record."""
    if situation.blocks[slot] is None:
        return _again(f"the quorum block of slot {slot} cannot be read; if it is damaged, add another slot instead")
    rid = situation.occupant(slot)
    if not rid or slot in situation.running:
        return None
    if rid in situation.mounted:
        return _again(f"node {rid:016x} of slot {slot} has neither given up its slot nor been fenced yet")
    text = f"node {rid:016x} of slot {slot} has not recorded its exit, and is not known to be dead"
    return _refused(f"{text}: use another slot; {confirm_dead_advice([rid], 'its host')}")


def _listed(slots: Slots, numbers: Collection[int]) -> str:
    return " and ".join(f"slot {slot} at {slots[slot]}" for slot in numbers)


def _again(text: str) -> MembersReply:
    return MembersReply(MembersOutcome.AGAIN, text)


def _refused(text: str) -> MembersReply:
    return MembersReply(MembersOutcome.REFUSED, text)


_DONE = MembersReply(MembersOutcome.DONE)
_ABSENT = "the running members cannot elect a leader until the absent ones are fenced"
