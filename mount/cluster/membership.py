"""Role of a running mount, and its part in live changes of the members (spec 07 §4)."""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.connection.discovery import read_quorum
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
from scoutfs.mount.cluster.device_key import needs_key
from scoutfs.mount.cluster.duplicate_hosts import check_slot_is_free
from scoutfs.mount.cluster.slots import check_no_other_member, check_writable, find_slot, move_only_slot
from scoutfs.mount.control.tree import RunningOptions
from scoutfs.mount.options import NOT_A_MEMBER
from scoutfs.network.connection import connect
from scoutfs.quorum.agent import bind_socket
from scoutfs.quorum.changes import moves_only_slot, without_moved
from scoutfs.quorum.preference import our_members
from scoutfs.quorum.slots import verify_slots
from scoutfs.storage.volume import Volume

RETRY_INTERVAL = 0.1
"""Seconds between two attempts of a change."""

REPORT_TIMEOUT = 1.5
"""Seconds after which a command is told what it waits for."""

SLOTS_INTERVAL = 1.0
"""Seconds between two reads of the slots by a client with `quorum_slot_nr=auto`."""

HAND_OVERS_MAX = 2
"""Number of hand-overs for one order: each pauses all mounts, and the successor may be unable to lead."""

Wait = Callable[[str], Awaitable[None]]
"""Function that pauses before the next attempt; it gets the reason."""


@dataclass(slots=True)
class WantedRole:
    """Role that options and orders have given a mount; it outlasts a fence.

    finds_slot: it takes the slot with an address of this host
    slot, address: its last slot as a member; `address` is None for a client
    """

    finds_slot: bool
    slot: int = NOT_A_MEMBER
    address: SlotAddress | None = None


class Membership:
    """Orders that one mount carries out.

    check_keys: raises ScoutfsError if the mount has no key in common with a member
    change_keys: makes the mount use the keys of a file; raises ScoutfsError
    role: the role that the mount has or wants
    """

    def __init__(
        self,
        volume: Volume,
        client: Client,
        member: MemberHandle,
        options: RunningOptions,
        check_keys: Callable[[], Awaitable[None]],
        change_keys: Callable[[str], Awaitable[None]],
        log: Log,
        role: WantedRole,
    ) -> None:
        self._check_keys, self._change_keys = check_keys, change_keys
        self._volume, self._client, self._member, self._options, self._log = volume, client, member, options, log
        self._role = role
        self._role_change = trio.Lock()
        member.on_change = self._show_role

    @property
    def wants_slot(self) -> bool:
        """True if the mount is a member, or is to be one again."""
        return self._role.address is not None

    async def take_wanted_slot(self) -> None:
        """Become a member again after a fence, or with `quorum_slot_nr=auto` when a slot is added; until cancelled."""
        failure = ""
        while not self._client.abandoned:
            try:
                async with self._role_change:
                    if self._member.slot is None and (slot := await self._wanted_slot()) is not None:
                        await self._join(slot)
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
        """Carry out an order; `say` gets the reasons for waiting.  Raises ScoutfsError and FormatError."""
        began, last = trio.current_time(), "no answer"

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
            else:
                async with self._role_change:
                    await (self._take_over(wait) if order.verb is Verb.TAKE_OVER else self._change_role(order, wait))
            return
        raise ScoutfsError(f"timed out after {order.timeout:g} s: {last}", errno.ETIMEDOUT)

    async def _ask_until_done(self, request: MembersRequest, wait: Wait) -> None:
        """Repeat a request, to one server after the other.  Raises ScoutfsError."""
        first = await self._read_config()
        halfway = QuorumConfig(first.version + 1, without_moved(first.slots, request.config.slots))
        handed_over: set[object] = set()
        while True:
            server = self._client.server
            reply = await self._ask(replace(request, stays=len(handed_over) >= HAND_OVERS_MAX))
            if reply.outcome is MembersOutcome.DONE:
                return
            if reply.outcome is MembersOutcome.HANDING_OVER:
                handed_over.add(server)
            # from the disk: the response to our own first commit may have been lost
            if request.config.version == first.version and await self._read_config() == halfway:
                request = replace(request, config=replace(request.config, version=halfway.version), force=True)
            elif reply.outcome is MembersOutcome.REFUSED:
                raise ScoutfsError(
                    f"{'the leader has stepped down, but ' * bool(handed_over)}{reply.text}", errno.EBUSY
                )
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

    # -- the own role ------------------------------------------------------------------------------------------------

    def _show_role(self) -> None:
        member = self._member
        if member.slot is None or member.alive:
            self._options.set("quorum_slot_nr", NOT_A_MEMBER if member.slot is None else member.slot)
            self._client.set_member(member.slot is not None)

    async def _change_role(self, order: Order, wait: Wait) -> None:
        member, finds_slot = self._member, order.verb is Verb.AUTO
        slot = (member.slot if member.alive else await self._own_slot()) if finds_slot else order.slot
        if slot != member.slot or (slot is not None and member.left is not None):
            if slot is not None and slot != member.slot:
                await self._check(slot)
            if member.alive:
                await self._ask_until_done(MembersRequest(MembersAction.RESIGN), wait)
            self._role.finds_slot, self._role.address, was_connected = False, None, self._client.connected
            await member.resign()
            if slot is not None:
                await self._join(slot)
            # the new role takes a new connection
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
        """Return True if the only slot has to get an address of this host, and no other mount serves this one."""
        is_here = all(is_local(address.address) for address in wanted.slots.values())
        is_alone = self._member.slot is not None or not self._client.connected
        return is_here and is_alone and moves_only_slot((await self._read_config()).slots, wanted.slots)

    async def _move(self, wanted: QuorumConfig, wait: Wait) -> None:
        """Change the address of the only slot.  That needs no server: there may be none at the old address."""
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
        """Return the address of a slot; raise ScoutfsError unless its member can run in this mount."""
        options = self._options.given.with_slot(slot)
        check_writable(self._volume, options)
        if needs_key(self._volume, options) and self._volume.key is None:
            text = "a member must write to the devices, but this read-only node has no reservation key"
            raise ScoutfsError(f"{text}: unmount it, and mount it with quorum_slot_nr={slot}", errno.EROFS)
        address = verify_slots(config, slot)
        bind_socket(slot, address).close()
        await self._check_keys()
        await offload(check_slot_is_free, self._volume, slot, self._client.rid)
        return address

    async def _check(self, slot: int) -> None:
        """Raise ScoutfsError unless this mount can be the member of a slot."""
        address = await self._check_host(slot, await self._read_config())
        # a member connects from the address of its slot, and would be fenced if that failed
        if (server := self._client.server) is not None:
            try:
                connected = await connect(server[0], self._client.keepalive_ms, source=address.address)
            except ConnectionRefusedError:
                return  # its server has just stopped
            except OSError as error:
                text = f"the leader at {server[0]} cannot be reached from {address.address}, the address of slot {slot}"
                remedy = f"check the network, or run 'scoutfs member replace {slot} ADDRESS'"
                raise ScoutfsError(f"{text}: {remedy}", errno.EHOSTUNREACH) from error
            await trio.aclose_forcefully(connected.stream)

    async def _join(self, slot: int) -> None:
        await self._check(slot)
        await self._member.join(slot)
        self._role.slot, self._role.address = slot, (await self._read_config()).slots.get(slot)

    async def _take_over(self, wait: Wait) -> None:
        """Make the member of this mount the leader, and wait until its server has recovered."""
        member, began = self._member, time.monotonic()
        if member.slot is None or not member.alive:
            text = "this node is not a member: use a host with a quorum slot, and mount it with quorum_slot_nr"
            raise ScoutfsError(text, errno.EINVAL)
        if member.is_leader:
            raise _leader_lives(member.slot, "it is this node")
        member.take_over(True)
        try:
            while not member.is_leader:
                if (status := member.status) is not None:
                    for slot, heard in status.last_recv.items():
                        if heard.type == MessageType.HEARTBEAT and heard.time > began:
                            raise _leader_lives(slot, "its heartbeats are arriving")
                    if status.unheard_leader >= 0:
                        raise _leader_lives(
                            status.unheard_leader, "it is still writing its quorum block; check the network"
                        )
                await wait("checking that no leader is alive")
        finally:
            member.take_over(False)
        await self._ask_until_done(MembersRequest(MembersAction.LEAD, slot=member.slot), wait)

    async def _read_config(self) -> QuorumConfig:
        return await offload(self._volume.read_later_config, self._volume.quorum_config)


def _leader_lives(slot: int, evidence: str) -> ScoutfsError:
    return ScoutfsError(
        f"the leader in slot {slot} is alive, so there is nothing to take over: {evidence}", errno.EBUSY
    )
