"""Role of a running mount, and its part in live changes of the members (spec 07 §4)."""

from __future__ import annotations

import contextlib
import errno
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace

import trio

from scoutfs.client.connection.client import Client
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.members import MembersReply, MembersRequest, Outcome, Wish
from scoutfs.format.message import MessageType
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.quorum import QuorumConfig
from scoutfs.host.waiting import Offload
from scoutfs.log import Log
from scoutfs.member.handle import MemberHandle
from scoutfs.member.orders import Order, Verb, line
from scoutfs.mount.control.tree import RunningOptions
from scoutfs.mount.options import NOT_A_MEMBER
from scoutfs.mount.session.device_key import needs_key
from scoutfs.mount.session.preflight import check_writable, find_slot
from scoutfs.mount.session.umount_socket import may_ask
from scoutfs.network.connection import connect
from scoutfs.quorum.agent import bind_socket
from scoutfs.quorum.changes import without_moved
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

_ORDER_MAX = 65536

Wait = Callable[[str], Awaitable[None]]
"""Function that pauses before the next attempt; it gets the reason."""


class Membership:
    """Orders that one mount carries out.

    check_keys: raises ScoutfsError if the mount has no key in common with a member
    change_keys: makes the mount use the keys of a file; raises ScoutfsError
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
    ) -> None:
        self._check_keys, self._change_keys = check_keys, change_keys
        self._volume, self._client, self._member, self._options, self._log = volume, client, member, options, log
        self._finds_slot = options.given.finds_slot
        self._offload = Offload()
        self._role_change = trio.Lock()
        member.on_change = self._show_role

    async def run(self, orders: socket.socket | None) -> None:
        """Serve the commands that connect to `orders`, and take a slot that is added for this host; until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take_added_slot)
            if orders is not None:
                listener = trio.SocketListener(trio.socket.from_stdlib_socket(orders))
                await trio.serve_listeners(self._serve, [listener])

    def _show_role(self) -> None:
        member = self._member
        if member.slot is None or member.alive:
            self._options.set("quorum_slot_nr", NOT_A_MEMBER if member.slot is None else member.slot)
            self._client.set_member(member.slot is not None)

    async def _take_added_slot(self) -> None:
        failure = ""
        while True:
            await trio.sleep(SLOTS_INTERVAL)
            if not self._finds_slot or self._member.slot is not None or self._client.abandoned:
                continue
            try:
                async with self._role_change:
                    if self._finds_slot and (slot := await self._own_slot()) is not None:
                        await self._join(slot)
                failure = ""
            except ScoutfsError as error:
                if failure != str(error):
                    self._log(logging.ERROR, f"this mount stays a client: {error}")
                failure = str(error)

    # -- orders ------------------------------------------------------------------------------------------------------

    async def _serve(self, stream: trio.SocketStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError):
            async with stream:
                if not may_ask(stream):
                    return
                data = b""
                while not data.endswith(b"\n") and len(data) < _ORDER_MAX and (more := await stream.receive_some()):
                    data += more
                try:
                    await self._obey_in_time(Order.parse(data), stream)
                except (ScoutfsError, FormatError) as error:
                    await stream.send_all(line({"refused": str(error), "errno": getattr(error, "errno", errno.EINVAL)}))
                else:
                    await stream.send_all(line({"done": True}))

    async def _obey_in_time(self, order: Order, stream: trio.SocketStream) -> None:
        began, last = trio.current_time(), "no answer"

        async def wait(reason: str) -> None:
            nonlocal last
            last = reason
            if trio.current_time() > began + REPORT_TIMEOUT:
                await stream.send_all(line({"say": f"waiting: {reason}"}))
            await trio.sleep(RETRY_INTERVAL)

        self._check_alive()
        with trio.move_on_after(order.timeout):
            if order.verb is Verb.SLOTS:
                await self._ask_until_done(MembersRequest(Wish.SLOTS, order.config, order.force), wait)
            elif order.verb is Verb.LEAD:
                await self._ask_until_done(MembersRequest(Wish.LEAD, slot=order.slot or 0), wait)
            elif order.verb is Verb.KEYS:
                async with self._role_change:
                    await self._change_keys(order.path)
            else:
                async with self._role_change:
                    await (self._take_over(wait) if order.verb is Verb.TAKE_OVER else self._change_role(order, wait))
            return
        raise ScoutfsError(f"not done within {order.timeout:g} s: {last}", errno.ETIMEDOUT)

    async def _ask_until_done(self, request: MembersRequest, wait: Wait) -> None:
        """Repeat a request, to one server after the other.  Raises ScoutfsError."""
        first = await self._read_config()
        halfway = QuorumConfig(first.version + 1, without_moved(first.slots, request.config.slots))
        handed_over: set[object] = set()
        while True:
            server = self._client.server
            reply = await self._ask(replace(request, stays=len(handed_over) >= HAND_OVERS_MAX))
            if reply.outcome is Outcome.DONE:
                return
            if reply.outcome is Outcome.HANDING_OVER:
                handed_over.add(server)
            # from the disk: the response to our own first commit may have been lost
            if request.config.version == first.version and await self._read_config() == halfway:
                request = replace(request, config=replace(request.config, version=halfway.version), force=True)
            elif reply.outcome is Outcome.REFUSED:
                raise ScoutfsError(
                    f"{'the leader has stepped down, but ' * bool(handed_over)}{reply.text}", errno.EBUSY
                )
            else:
                await wait(reply.text)

    def _check_alive(self) -> None:
        if self._client.abandoned:
            raise ScoutfsError(self._client.lease_text or "the mount has ended", errno.EIO)

    async def _ask(self, request: MembersRequest) -> MembersReply:
        client = self._client
        self._check_alive()
        if not client.connected:
            return MembersReply(Outcome.AGAIN, client.waiting_for)
        try:
            response = await client.ask_if_shared(GreetingFlag.MEMBERS, Command.MEMBERS, request.build())
        except ScoutfsError as error:
            return MembersReply(Outcome.AGAIN, f"the server has failed or changed: {error}")
        if response is None:
            text = "is a mount of the kernel module or of an earlier version: unmount it first"
            return MembersReply(Outcome.REFUSED, f"the leader at {client.server and client.server[0]} {text}")
        return MembersReply.parse(response)

    # -- the own role ------------------------------------------------------------------------------------------------

    async def _change_role(self, order: Order, wait: Wait) -> None:
        member, finds_slot = self._member, order.verb is Verb.AUTO
        slot = (member.slot if member.alive else await self._own_slot()) if finds_slot else order.slot
        if slot != member.slot or (slot is not None and member.left is not None):
            if slot is not None and slot != member.slot:
                await self._check(slot)
            if member.alive:
                await self._ask_until_done(MembersRequest(Wish.RESIGN), wait)
            self._finds_slot, was_connected = False, self._client.connected
            await member.resign()
            if slot is not None:
                await self._join(slot)
            # the new role takes a new connection
            with trio.move_on_after(REPORT_TIMEOUT if was_connected else 0):
                await trio.sleep(RETRY_INTERVAL)
                await self._client.wait_usable()
        self._finds_slot = finds_slot

    async def _own_slot(self) -> int | None:
        slot = find_slot(await self._read_config(), lambda text: None)
        return None if slot == NOT_A_MEMBER else slot

    async def _check(self, slot: int) -> None:
        """Raise ScoutfsError unless this mount can be the member of a slot."""
        options = self._options.given.with_slot(slot)
        check_writable(self._volume, options)
        if needs_key(self._volume, options) and self._volume.key is None:
            text = "a member writes to the devices, and this read-only mount has no key on them"
            raise ScoutfsError(f"{text}: unmount it, and mount it with quorum_slot_nr={slot}", errno.EROFS)
        address = verify_slots(await self._read_config(), slot)
        bind_socket(slot, address).close()
        await self._check_keys()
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

    async def _take_over(self, wait: Wait) -> None:
        """Make the member of this mount the leader, and wait until its server has recovered."""
        member, began = self._member, time.monotonic()
        if member.slot is None or not member.alive:
            text = "this mount is not a member: use a host with a quorum slot, and mount it with quorum_slot_nr"
            raise ScoutfsError(text, errno.EINVAL)
        if member.is_leader:
            raise _leader_lives(member.slot, "it is this mount")
        member.take_over(True)
        try:
            while not member.is_leader:
                if (status := member.status) is not None:
                    for slot, heard in status.last_recv.items():
                        if heard.type == MessageType.HEARTBEAT and heard.time > began:
                            raise _leader_lives(slot, "its heartbeats arrive")
                    if status.unheard_leader >= 0:
                        raise _leader_lives(status.unheard_leader, "it writes its quorum block; check the network")
                await wait("making sure that no leader lives")
        finally:
            member.take_over(False)
        await self._ask_until_done(MembersRequest(Wish.LEAD, slot=member.slot), wait)

    async def _read_config(self) -> QuorumConfig:
        return await self._offload(self._volume.read_later_config, self._volume.quorum_config)


def _leader_lives(slot: int, evidence: str) -> ScoutfsError:
    return ScoutfsError(f"the leader in slot {slot} lives, so there is nothing to take over: {evidence}", errno.EBUSY)
