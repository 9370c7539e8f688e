"""Live changes of the members: the shell of the server around `scoutfs.quorum.changes` (spec 07 §4)."""

from __future__ import annotations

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
from scoutfs.quorum.changes import Commit, HandOver, Situation, next_step
from scoutfs.quorum.leaders import Blocks
from scoutfs.server.clients import Clients
from scoutfs.server.fencing.earlier_leaders import LeaderIdentity
from scoutfs.server.trees.group_commit import GroupCommit
from scoutfs.server.trees.volume import ServerVolume
from scoutfs.storage.confirmations import confirm, confirmed
from scoutfs.storage.volume import Volume


class Slots:
    """Quorum slots of one server; any thread may read them.

    watched: slots that may have a later leader; an added one is among them before its commit begins
    """

    def __init__(self, config: QuorumConfig) -> None:
        self.config, self.watched = config, frozenset(config.slots)


class MembersHandler:
    """Handler of MEMBERS.

    volume: the volume under the lease of the server
    has_lapsed: returns True if a mount has not renewed its lease in time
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
        self._own, self._slots, self._volume, self._commits = own, slots, volume, commits
        self._clients, self._has_lapsed, self._log = clients, has_lapsed, log
        self._on_reconfigured, self._on_hand_over = on_reconfigured, on_hand_over
        self._superseded = frozenset(clients.refused)  # leaders below the greatest FENCE, which may be alive
        self._keys = keys
        self._turn = trio.Lock()
        self._handing_over: MembersReply | None = None

    async def answer(self, rid: int, payload: bytes, *, is_recovering: bool) -> bytes:
        """Take one step for the request of a mount, and return the response.  Raises ScoutfsError."""
        try:
            request = MembersRequest.parse(payload)
        except FormatError as error:
            return MembersReply(MembersOutcome.REFUSED, str(error)).build()
        async with self._turn:
            step = self._handing_over or next_step(await self._situation(is_recovering), rid, request)
            if isinstance(step, HandOver):
                self._on_hand_over(step.slot)
                step = self._handing_over = MembersReply(
                    MembersOutcome.HANDING_OVER, f"slot {step.slot} is taking over as leader"
                )
            elif isinstance(step, Commit):
                await self._commit(step)
                step = MembersReply(
                    MembersOutcome.DONE if step.config.slots == request.config.slots else MembersOutcome.AGAIN
                )
        return step.build()

    async def _situation(self, is_recovering: bool) -> Situation:
        blocks, dead = await run_in_thread(self._read)
        clients, own = self._clients, self._own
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
        slots, config = self._slots, step.config
        await run_in_thread(self._prepare, step)
        slots.watched = slots.watched.union(step.added)
        await self._commits.change(partial(_set_config, config=config))
        slots.config, slots.watched = config, frozenset(config.slots)
        self._clients.votes_needed = config.votes_needed
        self._on_reconfigured(config)
        listed = ", ".join(f"{slot} at {address}" for slot, address in sorted(config.slots.items()))
        self._log(logging.INFO, f"the quorum configuration is now at version {config.version}, with slots {listed}")

    def _prepare(self, step: Commit) -> None:
        volume, old = self._volume, self._slots.config
        # the marks forget a fenced member with its slot, but the slot can be used again only if that stays known
        if step.dead and spare_slot(old) is not None:
            confirm(volume.meta, volume.fsid, old, step.dead)
        for slot in step.added:
            volume.write_quorum_block(QuorumBlock(volume.fsid, slot))


def _set_config(volume: ServerVolume, config: QuorumConfig) -> None:
    volume.qconf = QuorumConfigStruct.parse(QuorumConfigStruct.build(config_to_struct(config)))
