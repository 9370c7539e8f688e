"""Proofs that earlier mounts of this host are dead, on their way to the server (docs/design.md#proof-of-death)."""

from __future__ import annotations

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
"""Seconds between two looks at the records of this host."""

FORGET_INTERVAL = 5.0
"""Seconds between two checks whether the volume still needs the records of dead mounts."""


class Proofs:
    """Records of the dead mounts of a volume on this host."""

    def __init__(self, fencer: LocalFencer, volume: Volume) -> None:
        self._fencer, self._volume = fencer, volume
        self._confirm_at = -math.inf

    async def offer(self, tell: Callable[[int], Awaitable[None]]) -> None:
        """Pass the rid of each dead mount to `tell` once, until cancelled.  Call this for each connection.

        tell: returns when the server knows, or cannot be told; raises ScoutfsError
        """
        told: set[int] = set()
        forget_at = -math.inf
        while True:
            with contextlib.suppress(ScoutfsError):  # the next round tries again
                dead = await offload(self._fencer.dead_mounts)
                for rid in sorted(dead - told):
                    await tell(rid)
                    told.add(rid)
                # only now: until the server knows, it may still record a mount for its last greeting
                if dead and trio.current_time() >= forget_at:
                    forget_at = trio.current_time() + FORGET_INTERVAL
                    await offload(self._forget_unneeded, dead)
            await trio.sleep(LOOK_INTERVAL)

    async def confirm_dead_leaders(self, quorum: Quorum) -> None:
        """Confirm the death of leaders of this host on the device, since no server listens before they are fenced.

        Call this often while there is no server.  It is for a leader whose slot is not mounted again, and for servers
        on other hosts.
        """
        if trio.current_time() >= self._confirm_at:
            self._confirm_at = trio.current_time() + LOOK_INTERVAL
            with contextlib.suppress(ScoutfsError):
                await offload(self._confirm_dead_leaders, quorum)

    def _confirm_dead_leaders(self, quorum: Quorum) -> None:
        if all(is_local(slot.address) for slot in quorum.config.slots.values()):
            return
        leaders = previous_leaders(quorum.blocks, 0, greatest_term(quorum.blocks))
        if dead := [leader.rid for leader in leaders if self._fencer.look(leader.rid).dead]:
            confirm(self._volume.meta, self._volume.fsid, quorum.config, dead)

    def _forget_unneeded(self, dead: Iterable[int]) -> None:
        volume = self._volume
        blocks = read_quorum(volume).blocks
        for rid in dead:
            if not may_name(blocks, rid) and has_left(volume, rid):
                self._fencer.forget(rid, (volume.meta.place, volume.data.place))
