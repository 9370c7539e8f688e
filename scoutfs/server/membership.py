"""Online membership changes: the server's I/O shell around `scoutfs.quorum.changes` (spec 07 §4)."""

import logging
from collections.abc import Callable
from functools import partial

import trio

from scoutfs.format.block import QUORUM_MAX_SLOTS, FormatError
from scoutfs.format.confirmations import spare_slot
from scoutfs.format.members import MembersOutcome, MembersReply, MembersRequest
from scoutfs.format.quorum import QuorumBlock, QuorumConfig, QuorumConfigStruct, config_to_struct
from scoutfs.host.workers import run_in_thread
from scoutfs.keys.current import CurrentKeys
from scoutfs.log import Log
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.quorum.changes import Commit, HandOver, Situation, next_step
from scoutfs.quorum.leaders import Blocks
from scoutfs.server.clients import Clients
from scoutfs.server.fencing.earlier_leaders import LeaderIdentity
from scoutfs.storage.confirmations import confirm, confirmed
from scoutfs.storage.volume import Volume


class Slots:
    """The quorum slots as one server sees them.  Any thread may read them.

    watched: the slots to check for a later leader; a new slot is added here before the commit that creates it
    """

    def __init__(self, config: QuorumConfig) -> None:
        self.config = config
        self.watched = frozenset(config.slots)


class MembersHandler:
    """Handler for MEMBERS requests, which change the quorum slots or the leader.

    volume: the volume, with I/O guarded by the server's lease
    has_lapsed: returns True if a node has not renewed its lease in time
    on_reconfigured, on_hand_over: see `ServerThread`
    """

    def __init__(
        self,
        own: LeaderIdentity,
        slots: Slots,
        volume: Volume,
        commits: GroupCommit,
        clients: Clients,
        keys: CurrentKeys,
        has_lapsed: Callable[[int], bool],
        on_reconfigured: Callable[[QuorumConfig], None],
        on_hand_over: Callable[[int], None],
        log: Log,
    ) -> None:
        self._own = own
        self._slots = slots
        self._volume = volume
        self._commits = commits
        self._clients = clients
        self._has_lapsed = has_lapsed
        self._log = log
        self._on_reconfigured = on_reconfigured
        self._on_hand_over = on_hand_over
        self._superseded = frozenset(clients.refused)  # leaders older than the latest FENCE, which may be alive
        self._keys = keys
        self._turn = trio.Lock()
        self._handing_over: MembersReply | None = None

    async def answer(self, rid: int, payload: bytes, *, is_recovering: bool) -> bytes:
        """Carry out the next step of a node's MEMBERS request and return the response.  Raises ScoutfsError."""
        try:
            request = MembersRequest.parse(payload)
        except FormatError as error:
            return MembersReply(MembersOutcome.REFUSED, str(error)).build()
        async with self._turn:
            step = self._handing_over or next_step(await self._situation(is_recovering), rid, request)
            if isinstance(step, HandOver):
                self._on_hand_over(step.slot)
                step = MembersReply(MembersOutcome.HANDING_OVER, f"slot {step.slot} is taking over as leader")
                self._handing_over = step
            elif isinstance(step, Commit):
                await self._commit(step)
                is_complete = step.config.slots == request.config.slots
                step = MembersReply(MembersOutcome.DONE if is_complete else MembersOutcome.AGAIN)
        return step.build()

    async def _situation(self, is_recovering: bool) -> Situation:
        blocks, dead = await run_in_thread(self._read)
        clients = self._clients
        own = self._own
        connected = {rid for rid in clients.staying_members() if not self._has_lapsed(rid)}
        mounted = {*clients.clients, *clients.recorded}
        dead |= clients.refused - self._superseded - mounted
        keys = tuple(self._keys.clients.values())
        return Situation(self._slots.config, own.slot, own.term, blocks, connected, mounted, dead, is_recovering, keys)

    def _read(self) -> tuple[Blocks, set[int]]:
        volume = self._volume
        found = volume.read_quorum_blocks(range(QUORUM_MAX_SLOTS))
        blocks = {slot: block if isinstance(block, QuorumBlock) else None for slot, block in found.items()}
        return blocks, set(confirmed(volume.meta, volume.fsid, self._slots.config))

    async def _commit(self, step: Commit) -> None:
        slots = self._slots
        config = step.config
        await run_in_thread(self._prepare, step)
        slots.watched = slots.watched.union(step.added)
        await self._commits.change(partial(_set_config, config=config))
        slots.config = config
        slots.watched = frozenset(config.slots)
        self._clients.votes_needed = config.votes_needed
        self._on_reconfigured(config)
        listed = ", ".join(f"{slot} at {address}" for slot, address in sorted(config.slots.items()))
        self._log(logging.INFO, f"the quorum configuration is now at version {config.version}, with slots {listed}")

    def _prepare(self, step: Commit) -> None:
        volume = self._volume
        old = self._slots.config
        # Once a slot is removed, the marks stop listing its member as fenced.  The slot can only be reused if that fact
        # is still known, so write a confirmation.
        if step.dead and spare_slot(old) is not None:
            confirm(volume.meta, volume.fsid, old, step.dead)
        for slot in step.added:
            volume.write_quorum_block(QuorumBlock(volume.fsid, slot))


def _set_config(volume: ServerVolume, config: QuorumConfig) -> None:
    volume.qconf = QuorumConfigStruct.parse(QuorumConfigStruct.build(config_to_struct(config)))
