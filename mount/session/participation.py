"""A node's role in the cluster: a client that may also be a member, or no role at all (`norecovery`)."""

import contextlib
import errno
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import trio

from scoutfs.advice import confirm_dead_advice
from scoutfs.client.connection.client import FENCED, Client
from scoutfs.client.connection.proofs import Proofs
from scoutfs.client.connection.renewals import Renewals
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.fencing.requests import FenceReason
from scoutfs.format.quorum import SlotAddress
from scoutfs.host.paths import mount_name
from scoutfs.host.workers import offload
from scoutfs.log import Log
from scoutfs.member.handle import MemberHandle
from scoutfs.member.orders import Order
from scoutfs.mount.cluster.detached_fences import serve_detached_fences
from scoutfs.mount.cluster.device_key import keep_key
from scoutfs.mount.cluster.duplicate_hosts import answer_questions
from scoutfs.mount.cluster.membership import Membership, WantedRole
from scoutfs.mount.cluster.shared_keys import NodeSharedKeys
from scoutfs.mount.control.health import ClusterHealth
from scoutfs.mount.control.running_options import RunningOptions
from scoutfs.mount.control.state import ShownParticipation
from scoutfs.mount.control.volume_options import LiveVolumeOptions
from scoutfs.mount.norecovery.offline_client import OfflineClient
from scoutfs.mount.session.preflight import lacks_fence_daemon
from scoutfs.mount.session.resources import NodeResources
from scoutfs.mount.session.steps import StepRunner, cancel_on
from scoutfs.network.connection import Connected, connect
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.volume import Volume
from scoutfs.waits import Waits

UNREACHED_TIMEOUT = 3.0
"""Seconds after which the member reports an elected leader whose server refuses connections."""
UNREACHED_INTERVAL = 0.4
"""Seconds between two such reports.  Leaders read the quorum blocks once a second."""

Say = Callable[[str], Awaitable[None]]
LeasedTasks = Callable[[Renewals], Awaitable[None]]
"""Tasks that only a node with a lease needs."""


class Participation(ShownParticipation, Protocol):
    """A node's role in the cluster: `ClusterParticipation` or `NoParticipation`."""

    @property
    def client(self) -> Client | OfflineClient:
        """Connection to the server, or its stand-in."""

    @property
    def wants_slot(self) -> bool:
        """True if the node is a member, or its successor is to become one."""

    @property
    def is_only_member(self) -> bool:
        """True if the node has the only quorum slot, so that its election depends on no other host."""

    async def wait_for_obstacle(self) -> str:
        """Wait until the member reports something that keeps its server from starting, and return a description."""

    def waits(self) -> Waits:
        """Return the waits of the member, its server and the connection."""

    async def obey(self, order: Order, say: Say, /) -> None:
        """Carry out an order from an administrative command; see `Membership.obey`."""

    def option_changed(self, name: str, value: int, /) -> None:
        """Apply the new value of a mount option."""

    async def run(
        self, leased_tasks: LeasedTasks, report_delay: Callable[[str], None], /, *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Run the client and the link to the member, until cancelled."""

    async def serve_detached_fences(self, is_detached: Callable[[], bool]) -> None:
        """Show the leader's fence requests to the daemon once `.scoutfs` is gone, until cancelled."""

    async def stop_member(self) -> bool:
        """Stop the quorum member cleanly.  Return False if the member could not record its shutdown."""

    def kill_member(self) -> None:
        """Kill the member, so that it sends and writes nothing more."""

    async def await_writers(self) -> None:
        """Wait after a fence until the member process has exited and the reservation key is removed."""

    async def remove_key(self) -> None:
        """Remove the reservation key after the last write, if the node has one."""


class NoParticipation:
    """Implementation of `Participation` for a mount that reads the volume as it is on the devices."""

    member = None
    starting_slot = None
    wants_slot = False
    is_only_member = False

    def __init__(self, volume: Volume) -> None:
        self.client = OfflineClient(volume)
        self.volume_options = LiveVolumeOptions(volume, None)

    async def wait_for_obstacle(self) -> str:
        return "a norecovery mount runs no server"

    def waits(self) -> Waits:
        return {}

    def waiting_text(self) -> str:
        return ""

    def pids(self) -> dict[str, int]:
        return {}

    async def refresh_health(self) -> None:
        pass

    def metrics(self, fences: dict[str, Any]) -> dict[str, Any]:
        return {}

    async def obey(self, order: Order, say: Say) -> None:
        raise ScoutfsError("a norecovery mount accepts no cluster commands", errno.EOPNOTSUPP)

    def option_changed(self, name: str, value: int) -> None:
        pass

    async def run(
        self, leased_tasks: LeasedTasks, report_delay: Callable[[str], None], *, task_status: trio.TaskStatus[None]
    ) -> None:
        task_status.started()

    async def serve_detached_fences(self, is_detached: Callable[[], bool]) -> None:
        pass

    async def stop_member(self) -> bool:
        return True

    def kill_member(self) -> None:
        pass

    async def await_writers(self) -> None:
        pass

    async def remove_key(self) -> None:
        pass


class ClusterParticipation:
    """Implementation of `Participation` for a client, which may also be a member.

    handle: handle of the supervisor, which runs a member process while the node has a quorum slot
    key_file_changed: called with the new path after a remount has changed the shared keys
    fence_text: see `Frontends.waiting_text`
    record_fence: see `Frontend.record_fence`
    """

    def __init__(
        self,
        resources: NodeResources,
        handle: MemberHandle,
        options: RunningOptions,
        role: WantedRole,
        steps: StepRunner,
        counters: Counters,
        key_file_changed: Callable[[str], None],
        fence_text: Callable[[], str],
        record_fence: Callable[[str], str],
        log: Log,
    ) -> None:
        volume = resources.prepared.volume
        rid = resources.rid
        first_options = resources.prepared.request.options
        self._resources = resources
        self._volume = volume
        self._handle = handle
        self._options = options
        self._steps = steps
        self._key_file_changed = key_file_changed
        self._fence_text = fence_text
        self._log = log
        self._source_address = self._address_of(first_options.slot)
        """IP address of the quorum slot when the node took it.  Fence commands use the address to find the host."""
        self._keeping_key = trio.CancelScope()
        self._key_check: dict[str, float] = {}
        """Start time of the running check of the reservation key, by its description."""
        self._key_removed = trio.Event()
        self._shared_keys = NodeSharedKeys(resources.shared_keys, volume, rid, self._connect, log)
        proofs = Proofs(LocalFencer(fsid=volume.fsid, own_rid=rid), volume) if first_options.local_fencing else None
        self.client = Client(
            volume,
            rid,
            member=first_options.is_member,
            keepalive_ms=options["tcp_keepalive_timeout_ms"],
            log=log,
            counters=counters,
            dial=self._shared_keys.dial,
            proofs=proofs,
            is_confirmed_dead=self._is_confirmed_dead,
            on_end=record_fence,
        )
        self._membership = Membership(
            volume, self.client, handle, options, self._shared_keys, self._change_keys, log, role
        )
        self.obey = self._membership.obey
        self.volume_options = LiveVolumeOptions(volume, self.client.ask)
        self._health = ClusterHealth(self.client, self._member_runs, self._lacks_fencing)
        self.refresh_health = self._health.refresh

    # -- state ---------------------------------------------------------------------------------------------------------

    @property
    def member(self) -> MemberHandle | None:
        return None if self._handle.slot is None else self._handle

    @property
    def wants_slot(self) -> bool:
        return self._membership.wants_slot

    @property
    def starting_slot(self) -> int | None:
        return self._membership.starting_slot

    @property
    def is_only_member(self) -> bool:
        return self.member is not None and len(self._volume.quorum_config.slots) == 1

    async def wait_for_obstacle(self) -> str:
        while not self._handle.last_error:
            # The member publishes an open request only if it cannot fence the node by itself.
            for fence in self._handle.fences:
                if fence.reason == FenceReason.QUORUM_BLOCK_LEADER and not fence.fenced:
                    text = f"node {fence.rid:016x} at {fence.address} led before, and scoutfs-fenced must fence it"
                    return f"{text}; {confirm_dead_advice([fence.rid], 'the host of that node')}"
            await self._handle.changed()
        return self._handle.last_error

    def waits(self) -> Waits:
        key_check = {what: trio.current_time() - began for what, began in self._key_check.items()}
        return key_check | (self._handle.waits if self._handle.alive else {}) | self.client.waits()

    def waiting_text(self) -> str:
        client = self.client
        if client.ended.is_set():
            return self._fence_text() + self._steps.rejoining_text
        return "; ".join(filter(None, (self._fence_text(), self._server_text())))

    def _server_text(self) -> str:
        client = self.client
        if client.lease_text:
            return client.lease_text
        if client.waiting_since is None:
            return ""
        seconds = max(0.0, time.monotonic() - client.waiting_since)
        reasons = [reason for reason in (client.waiting_for, self._election_text()) if reason]
        return f"waiting for a server for {seconds:.1f} s: {'; '.join(reasons)}"

    def pids(self) -> dict[str, int]:
        handle = self._handle
        pids = {"member": handle.pid if handle.alive else 0, "supervisor": handle.supervisor}
        return {role: pid for role, pid in pids.items() if pid}

    def metrics(self, fences: dict[str, Any]) -> dict[str, Any]:
        return self._health.groups() | {"fenced": fences}

    def _election_text(self) -> str:
        """Return the member's view of the election; empty if the node is not a member."""
        if self.member is None:
            return ""
        if not self.member.alive:
            return f"the member process of this node is gone ({self.member.left})"
        status = self.member.status
        if status is None:
            return ""
        if status.unheard_leader >= 0:
            return f"the leader in slot {status.unheard_leader} is alive, but unreachable: check the network"
        role = f"this member is {status.role.name.lower()} in term {status.term}"
        if status.votes:
            return f"{role} with {status.votes.bit_count()} of {self._volume.quorum_config.votes_needed} votes needed"
        return role

    def _member_runs(self) -> bool | None:
        return None if self.member is None else self.member.alive

    def _lacks_fencing(self) -> bool:
        options = self._options.current
        has_key = self._resources.prepared.needs_key and options.local_fencing
        return not has_key and lacks_fence_daemon(self._volume, options)

    def _is_confirmed_dead(self) -> bool:
        volume = self._volume
        return is_confirmed(volume.meta, volume.fsid, volume.quorum_config, self._resources.rid)

    # -- options -------------------------------------------------------------------------------------------------------

    def option_changed(self, name: str, value: int) -> None:
        if name != "quorum_slot_nr":
            self._handle.set_option(name, value)
            return
        self._source_address = self._address_of(value)
        if self._resources.registration is not None:
            with contextlib.suppress(OSError):
                self._resources.registration.set_slot(value, self._source_address)

    def _address_of(self, slot: int) -> str:
        address = self._volume.quorum_config.slots.get(slot)
        return "" if address is None else address.address

    async def _connect(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        return await connect(address, keepalive_ms, source=self._source_address)

    async def _change_keys(self, path: str) -> None:
        to_member = self._handle.set_keys if self._handle.alive else None
        await self._shared_keys.change(path, to_member, lambda: self.client.connected)
        self._key_file_changed(path)

    # -- tasks ---------------------------------------------------------------------------------------------------------

    async def run(
        self, leased_tasks: LeasedTasks, report_delay: Callable[[str], None], *, task_status: trio.TaskStatus[None]
    ) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self._handle.run, self._log)
            nursery.start_soon(self._report_unreached_server)
            nursery.start_soon(self._end_if_member_is_fenced)
            nursery.start_soon(self._leave_if_refused, report_delay)
            await nursery.start(self.client.run)
            nursery.start_soon(leased_tasks, self.client.renewals)
            nursery.start_soon(self._keep_key)
            nursery.start_soon(self._keep_membership)
            task_status.started()

    async def _report_unreached_server(self) -> None:
        """Make the member write its quorum block while the server is unreachable, so that the leader resigns."""
        while True:
            await trio.sleep(UNREACHED_INTERVAL)
            since = self.client.unreached_since
            if since is not None and trio.current_time() - since >= UNREACHED_TIMEOUT:
                self._handle.report_unreachable_server()

    async def _end_if_member_is_fenced(self) -> None:
        """Stop the node when its member learns from a quorum block that the node was fenced.

        A server that runs the kernel module does not notify the nodes that it fences.
        """
        await self._handle.found_fenced.wait()
        self.client.end(FENCED)

    async def _leave_if_refused(self, report_delay: Callable[[str], None]) -> None:
        """Leave the cluster if a device is a copy or the leader is too old.  The node has done no I/O by then."""
        client = self.client
        # On a copy, one member of two elects itself immediately.  Its server would fence the hosts of the real cluster.
        await client.tried.wait()
        if not client.connected and await self._shared_keys.is_device_outdated(client.keepalive_ms):
            text = "the running cluster has a later key than this device, so it is an earlier copy, such as a snapshot"
            client.refuse(f"{self._volume.metadata_path}: {text}: mount the current device")
        if not client.refusal:
            self._handle.let_serve()
        await client.refused.wait()
        self._log(logging.ERROR, f"leaving the cluster: {client.refusal}")
        await client.farewell(report_delay)
        await self._handle.leave()
        client.end(client.refusal)

    async def _keep_key(self) -> None:
        if self._volume.key is not None:
            with self._keeping_key:
                await keep_key(self._volume.key, self._key_check, self._log, self.client.ended, self.client.end)
        self._key_removed.set()

    async def _keep_membership(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._membership.take_wanted_slot)
            nursery.start_soon(self._shared_keys.follow_volume, self.client.ended)
            nursery.start_soon(answer_questions, self._volume, self._resources.rid, self.client.ended)
            await cancel_on(self._steps.ending, nursery.cancel_scope)

    # -- the end -------------------------------------------------------------------------------------------------------

    async def serve_detached_fences(self, is_detached: Callable[[], bool]) -> None:
        await serve_detached_fences(
            self._handle, mount_name(self._volume.fsid, self._resources.rid), is_detached, self._log
        )

    async def stop_member(self) -> bool:
        await self._handle.leave()
        if self.member is None or self.member.left is None:
            return True
        self._log(logging.WARNING, f"the member did not leave cleanly: {self.member.left}")
        return False

    def kill_member(self) -> None:
        self._handle.kill()

    async def await_writers(self) -> None:
        await self._handle.leave()
        await self._key_removed.wait()

    async def remove_key(self) -> None:
        if (key := self._volume.key) is not None:
            self._keeping_key.cancel()  # the next check would mistake the missing key for a fence
            await offload(key.leave)
