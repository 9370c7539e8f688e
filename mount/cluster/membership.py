"""Role of a running node (member or client), and its part in online membership changes (spec 07 §4)."""

import errno
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.connection.discovery import new_addresses_text, read_quorum
from scoutfs.errors import ScoutfsError
from scoutfs.format.members import MembersAction, MembersOutcome, MembersReply, MembersRequest
from scoutfs.format.message import MessageType
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.host.addresses import is_local
from scoutfs.host.workers import offload, run_in_thread
from scoutfs.log import Log
from scoutfs.member.handle import MemberHandle
from scoutfs.member.orders import Order, Verb
from scoutfs.mount.cluster.duplicate_hosts import check_slot_is_free
from scoutfs.mount.cluster.shared_keys import NodeSharedKeys
from scoutfs.mount.cluster.slots import check_no_other_member, check_writable, find_slot, move_only_slot
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.options import NOT_A_MEMBER
from scoutfs.network.connection import connect
from scoutfs.quorum.agent import bind_socket
from scoutfs.quorum.changes import moves_only_slot, without_moved
from scoutfs.quorum.preference import our_members
from scoutfs.quorum.slots import verify_slots
from scoutfs.storage.volume import Volume

RETRY_INTERVAL = 0.1
"""Seconds between attempts at a membership change."""

REPORT_TIMEOUT = 1.5
"""Seconds after which the reason for a delay is reported to the command."""

SLOTS_INTERVAL = 1.0
"""Seconds between two reads of the slots by a client that is waiting to take one."""

HAND_OVERS_MAX = 2
"""Maximum number of hand-overs per membership change.  Each pauses all nodes, and the new leader may fail too."""

Wait = Callable[[str], Awaitable[None]]
"""Function that pauses before the next attempt.  Its argument is the reason for the delay."""


@dataclass(slots=True)
class WantedRole:
    """Role that the mount options and later commands have requested for a node.  It still applies after a rejoin.

    finds_slot: take whichever slot has an address of this host (`quorum_slot_nr=auto`)
    slot: the last slot that was held
    address: address of that slot at the time; None if the node should be a client
    """

    finds_slot: bool
    slot: int = NOT_A_MEMBER
    address: SlotAddress | None = None


class Membership:
    """Handler of the orders, such as role changes, that administrative commands send to a node.

    change_keys: switches the node to the shared keys in a file; raises ScoutfsError
    role: the role that the node has or should take; updated in place
    """

    def __init__(
        self,
        volume: Volume,
        client: Client,
        member: MemberHandle,
        options: RunningOptions,
        keys: NodeSharedKeys,
        change_keys: Callable[[str], Awaitable[None]],
        log: Log,
        role: WantedRole,
    ) -> None:
        self._volume = volume
        self._client = client
        self._member = member
        self._options = options
        self._keys = keys
        self._change_keys = change_keys
        self._log = log
        self._role = role
        self._role_change = trio.Lock()
        """Lock that serializes changes of the node's role and of its shared keys."""
        self._is_returning = member.slot is None and self.wants_slot
        """True after a rejoin, until the node has a member again or no longer wants its slot."""
        member.on_change = self._show_role

    @property
    def wants_slot(self) -> bool:
        """True if the node is a member, or should become one again."""
        return self._role.address is not None

    @property
    def starting_slot(self) -> int | None:
        """The slot whose member is about to start, or has not reported its status yet; otherwise None."""
        if self._member.slot is None:
            return self._role.slot if self._is_returning and self.wants_slot else None
        return self._member.slot if self._member.status is None else None

    async def take_wanted_slot(self) -> None:
        """Take the wanted slot whenever that is possible, until cancelled.

        This makes the node a member again after a rejoin, and with `quorum_slot_nr=auto` once its slot is added.
        """
        failure = ""
        while not self._client.abandoned:
            try:
                async with self._role_change:
                    if self._member.slot is None and (slot := await self._wanted_slot()) is not None:
                        await self._join(slot)
                self._is_returning = False
                failure = ""
            except ScoutfsError as error:
                if failure != str(error):
                    self._log(logging.ERROR, f"this node stays a client: {error}")
                failure = str(error)
            await trio.sleep(SLOTS_INTERVAL)

    async def _wanted_slot(self) -> int | None:
        role = self._role
        if role.finds_slot:
            return await self._own_slot()
        if role.address is not None and (await self._read_config()).slots.get(role.slot) != role.address:
            role.address = None  # the slot was removed, or given to another host
        return None if role.address is None else role.slot

    # -- orders ------------------------------------------------------------------------------------------------------

    async def obey(self, order: Order, say: Callable[[str], Awaitable[None]]) -> None:
        """Carry out an order.  Raises ScoutfsError and FormatError.

        say: receives the reason for each delay
        """
        began = trio.current_time()
        last = "no answer"

        async def wait(reason: str) -> None:
            nonlocal last
            last = reason
            if trio.current_time() > began + REPORT_TIMEOUT:
                await say(f"waiting: {reason}")
            await trio.sleep(RETRY_INTERVAL)

        self._check_alive()
        with trio.move_on_after(order.timeout):
            if order.verb is Verb.SLOTS and await self._moves_here(order.config):
                async with self._role_change:
                    await self._move(order.config, wait)
            elif order.verb is Verb.SLOTS:
                await self._ask_until_done(MembersRequest(MembersAction.SLOTS, order.config, order.force), wait)
            elif order.verb is Verb.LEAD:
                await self._ask_until_done(MembersRequest(MembersAction.LEAD, slot=order.slot or 0), wait)
            elif order.verb is Verb.KEYS:
                async with self._role_change:
                    await self._change_keys(order.path)
            elif order.verb is Verb.ROTATE_KEY:
                await self._keys.rotate(self._client.leased(self._volume), wait)
            elif order.verb in (Verb.RECALL, Verb.NO_RECALL):
                self._options.given = replace(self._options.given, recall=order.verb is Verb.RECALL)
            elif order.verb is Verb.DISCARD_LOG:
                await self._discard_log(order.rid, wait)
            elif order.verb is Verb.TAKE_OVER:
                async with self._role_change:
                    await self._take_over(wait)
            else:
                async with self._role_change:
                    await self._change_role(order, wait)
            return
        raise ScoutfsError(f"timed out after {order.timeout:g} s: {last}", errno.ETIMEDOUT)

    async def _discard_log(self, rid: int, wait: Wait) -> None:
        """Let this node's server give up the intent log of a fenced node, and wait until it has done so."""

        def replay_error() -> str:
            return next((fence.replay_error for fence in self._member.fences if fence.rid == rid), "")

        if not replay_error():
            text = f"no replay of the intent log of node {rid:016x} has failed here"
            raise ScoutfsError(f"{text}: run 'scoutfs status' on the leader's host", errno.ENOENT)
        self._member.answer_fence(rid, "discard")
        while error := replay_error():
            await wait(error)
        if not self._member.is_leader:
            raise ScoutfsError("this node is no longer the leader: run 'scoutfs status' on the new one", errno.EAGAIN)

    async def _ask_until_done(self, request: MembersRequest, wait: Wait) -> None:
        """Repeat a request until a server has carried it out, across changes of leader.  Raises ScoutfsError."""
        first = await self._read_config()
        # A slot gets a new address in two commits: the first removes it, and the second adds it again.
        halfway = QuorumConfig(first.version + 1, without_moved(first.slots, request.config.slots))
        handed_over: set[object] = set()
        while True:
            server = self._client.server
            reply = await self._ask(replace(request, stays=len(handed_over) >= HAND_OVERS_MAX))
            if reply.outcome is MembersOutcome.DONE:
                return
            if reply.outcome is MembersOutcome.HANDING_OVER:
                handed_over.add(server)
            # Check the disk for the first of these commits, because the response to it may have been lost.
            if request.config.version == first.version and await self._read_config() == halfway:
                request = replace(request, config=replace(request.config, version=halfway.version), force=True)
            elif reply.outcome is MembersOutcome.REFUSED:
                prefix = "the leader has stepped down, but " if handed_over else ""
                raise ScoutfsError(f"{prefix}{reply.text}", errno.EBUSY)
            else:
                await wait(reply.text)

    def _check_alive(self) -> None:
        if self._client.abandoned:
            raise ScoutfsError(self._client.lease_text or "the node has shut down", errno.EIO)

    async def _ask(self, request: MembersRequest) -> MembersReply:
        client = self._client
        self._check_alive()
        if (server := client.server) is None:
            return MembersReply(MembersOutcome.AGAIN, client.waiting_for)
        try:
            response = await client.ask_if_shared(GreetingFlag.MEMBERS, Command.MEMBERS, request.build())
        except ScoutfsError as error:
            return MembersReply(MembersOutcome.AGAIN, f"the server has failed or changed: {error}")
        if response is not None:
            return MembersReply.parse(response)
        text = f"the leader at {server[0]} runs the kernel module or an earlier version"
        if request.wish is not MembersAction.LEAD:
            return MembersReply(MembersOutcome.REFUSED, f"{text}: unmount it first")
        if request.slot in our_members((await offload(read_quorum, self._volume)).blocks):
            return MembersReply(
                MembersOutcome.AGAIN, f"{text}; if slot {request.slot} does not replace it, see its log"
            )
        return MembersReply(
            MembersOutcome.REFUSED, f"{text}, and no user-space member is running in slot {request.slot}"
        )

    # -- the role of this node ---------------------------------------------------------------------------------------

    def _show_role(self) -> None:
        """Update the mount options and the client to reflect the member's current quorum slot."""
        member = self._member
        if member.slot is None or member.alive:
            self._options.set("quorum_slot_nr", NOT_A_MEMBER if member.slot is None else member.slot)
            self._client.set_member(member.slot is not None)

    async def _change_role(self, order: Order, wait: Wait) -> None:
        """Carry out a `Verb.BE` or `Verb.AUTO` order: resign the current slot, if any, and take the requested slot."""
        member = self._member
        finds_slot = order.verb is Verb.AUTO
        if not finds_slot:
            slot = order.slot
        elif member.alive:
            slot = member.slot
        else:
            slot = await self._own_slot()
        has_failed_in_slot = slot is not None and member.left is not None
        if slot != member.slot or has_failed_in_slot:
            if slot is not None and slot != member.slot:
                await self._check(slot)
            if member.alive:
                await self._ask_until_done(MembersRequest(MembersAction.RESIGN), wait)
            self._role.finds_slot = False
            self._role.address = None
            was_connected = self._client.connected
            await member.resign()
            if slot is not None:
                await self._join(slot)
            # The client reconnects in its new role.  Wait briefly for that, so that the node is usable on return.
            with trio.move_on_after(REPORT_TIMEOUT if was_connected else 0):
                await trio.sleep(RETRY_INTERVAL)
                await self._client.wait_usable()
        self._role.finds_slot = finds_slot
        if slot is None:
            self._role.address = None

    async def _own_slot(self) -> int | None:
        slot = find_slot(await self._read_config(), lambda text: None)
        return None if slot == NOT_A_MEMBER else slot

    async def _moves_here(self, wanted: QuorumConfig) -> bool:
        """Return True if `wanted` moves the volume's only quorum slot to this host, and this node can make the change.

        The node must either hold the slot or have no connection to a server.
        """
        is_here = all(is_local(address.address) for address in wanted.slots.values())
        is_alone = self._member.slot is not None or not self._client.connected
        return is_here and is_alone and moves_only_slot((await self._read_config()).slots, wanted.slots)

    async def _move(self, wanted: QuorumConfig, wait: Wait) -> None:
        """Change the address of the volume's only quorum slot directly on disk.

        This bypasses the server, because it may be impossible to run a server at the old address.
        """
        [slot] = wanted.slots
        takes_slot = self._member.slot is not None or self._role.finds_slot
        await self._check_host(slot, wanted)
        await offload(check_no_other_member, self._volume, slot, self._client.rid)
        await self._member.resign()
        await run_in_thread(move_only_slot, self._volume, wanted, self._client.rid)
        self._log(logging.INFO, f"quorum slot {slot} now has the address {wanted.slots[slot]}")
        if takes_slot:
            await self._join(slot)
            await self._ask_until_done(MembersRequest(MembersAction.LEAD, slot=slot), wait)

    async def _check_host(self, slot: int, config: QuorumConfig) -> SlotAddress:
        """Return the address of a slot.  Raises ScoutfsError unless this node can run the member of that slot."""
        check_writable(self._volume)
        address = verify_slots(config, slot)
        bind_socket(slot, address).close()
        await self._keys.check()
        await offload(check_slot_is_free, self._volume, slot, self._client.rid)
        return address

    async def _check(self, slot: int) -> None:
        """Raise ScoutfsError unless this node can run the member of a slot, and reach the server from its address."""
        address = await self._check_host(slot, await self._read_config())
        # A member connects from the address of its slot.  If that did not work, it would be fenced.
        if (server := self._client.server) is not None:
            try:
                connected = await connect(server[0], self._client.keepalive_ms, source=address.address)
            except ConnectionRefusedError:
                return  # the host is reachable; its server has just stopped
            except OSError as error:
                text = f"the leader at {server[0]} cannot be reached from {address.address}, the address of slot {slot}"
                remedy = f"check the network, or run 'scoutfs member replace {slot} ADDRESS'"
                raise ScoutfsError(f"{text}: {remedy}", errno.EHOSTUNREACH) from error
            await trio.aclose_forcefully(connected.stream)

    async def _join(self, slot: int) -> None:
        await self._check(slot)
        await self._member.join(slot)
        config = await self._read_config()
        self._role.slot = slot
        self._role.address = config.slots.get(slot)

    async def _take_over(self, wait: Wait) -> None:
        """Make this node's member the leader without a majority, and wait until its server has finished recovery."""
        member = self._member
        began = time.monotonic()
        if member.slot is None or not member.alive:
            text = "this node is not a member: use a host with a quorum slot, and mount it with quorum_slot_nr"
            raise ScoutfsError(text + new_addresses_text(self._volume.quorum_config), errno.EINVAL)
        if member.is_leader:
            raise _leader_is_alive(member.slot, "it is this node")
        member.take_over(True)
        try:
            while not member.is_leader:
                if (status := member.status) is not None:
                    for slot, heard in status.last_recv.items():
                        if heard.type == MessageType.HEARTBEAT and heard.time > began:
                            raise _leader_is_alive(slot, "its heartbeats are arriving")
                    if status.unheard_leader >= 0:
                        evidence = "it is still writing its quorum block; check the network"
                        raise _leader_is_alive(status.unheard_leader, evidence)
                await wait("checking that no leader is alive")
        finally:
            member.take_over(False)
        await self._ask_until_done(MembersRequest(MembersAction.LEAD, slot=member.slot), wait)

    async def _read_config(self) -> QuorumConfig:
        return await offload(self._volume.read_later_config, self._volume.quorum_config)


def _leader_is_alive(slot: int, evidence: str) -> ScoutfsError:
    return ScoutfsError(
        f"the leader in slot {slot} is alive, so there is nothing to take over: {evidence}", errno.EBUSY
    )
