"""Reporting of earlier nodes on this host that are provably dead (docs/internals/design.md#proof-of-death)."""

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable

import trio

from scoutfs.client.connection.discovery import Quorum, has_left, read_quorum
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.host.addresses import is_local
from scoutfs.host.workers import offload
from scoutfs.quorum.leaders import greatest_term, may_name, previous_leaders
from scoutfs.storage.confirmations import confirm
from scoutfs.storage.volume import Volume

LOOK_INTERVAL = 1.0
"""Seconds between scans of this host's records for dead nodes."""

FORGET_INTERVAL = 5.0
"""Seconds between checks of whether the records of dead nodes are still needed."""


class Proofs:
    """Service that notifies the server of the volume's dead nodes, based on the records kept on this host."""

    def __init__(self, fencer: LocalFencer, volume: Volume) -> None:
        self._fencer = fencer
        self._volume = volume
        self._confirm_at = -math.inf
        """Earliest time at which `confirm_dead_leaders` checks again."""

    async def offer(self, tell: Callable[[int], Awaitable[None]]) -> None:
        """Report each dead node to the server once, until cancelled.  Call this for every new connection.

        tell: sends a dead node's rid to the server, if the server supports that; raises ScoutfsError
        """
        reported: set[int] = set()
        forget_at = -math.inf
        while True:
            with contextlib.suppress(ScoutfsError):  # the next round tries again
                dead = await offload(self._fencer.dead_nodes)
                for rid in sorted(dead - reported):
                    await tell(rid)
                    reported.add(rid)
                # Forget nodes only after reporting them.  Until then, the server may still process a dead node's last
                # greeting and record the node, and we would have thrown away the proof.
                if dead and trio.current_time() >= forget_at:
                    forget_at = trio.current_time() + FORGET_INTERVAL
                    await offload(self._forget_unneeded, dead)
            await trio.sleep(LOOK_INTERVAL)

    async def confirm_dead_leaders(self, quorum: Quorum) -> None:
        """Write confirmations to the metadata device for earlier leaders that ran on this host and are dead.

        They cannot be reported over the network, because no server listens until they are fenced.  This matters if
        the dead leader's slot is not mounted again and the new server runs on another host.  Call this repeatedly
        while there is no server.
        """
        if trio.current_time() >= self._confirm_at:
            self._confirm_at = trio.current_time() + LOOK_INTERVAL
            with contextlib.suppress(ScoutfsError):
                await offload(self._confirm_dead_leaders, quorum)

    def _confirm_dead_leaders(self, quorum: Quorum) -> None:
        if all(is_local(slot.address) for slot in quorum.config.slots.values()):
            return
        leaders = previous_leaders(quorum.blocks, 0, greatest_term(quorum.blocks))
        dead = [leader.rid for leader in leaders if self._fencer.look(leader.rid).dead]
        if dead:
            confirm(self._volume.meta, self._volume.fsid, quorum.config, dead)

    def _forget_unneeded(self, dead: Iterable[int]) -> None:
        volume = self._volume
        blocks = read_quorum(volume).blocks
        for rid in dead:
            if not may_name(blocks, rid) and has_left(volume, rid):
                self._fencer.forget(rid, (volume.meta.place, volume.data.place))
