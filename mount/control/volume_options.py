"""Options of the volume, as the control directory shows and changes them (spec 02 §9.1, spec 03 §8.10)."""

import errno
from collections.abc import Awaitable, Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command
from scoutfs.format.superblock import VolumeOptions
from scoutfs.host.workers import offload
from scoutfs.storage.volume import Volume

READ_TIMEOUT = 2.0
"""Seconds after which a read of the superblock is abandoned, and the last known value is shown."""

CHANGE_TIMEOUT = 5.0
"""Seconds in which a server has to respond to a change."""

_ZONE_BLOCKS_BIT = 1
"""Bit in `set_bits` of the volume options that marks `data_alloc_zone_blocks` as set."""


class LiveVolumeOptions:
    """Volume options as a running node reads and changes them.

    They are read from the superblock.  It has the same values that a server would return, and works without one.

    ask: sends a request to the server and returns the response; None for a mount without a cluster
    """

    def __init__(
        self,
        volume: Volume,
        ask: Callable[[Command, bytes], Awaitable[bytes]] | None,
    ) -> None:
        self._volume = volume
        self._ask = ask
        self._latest = volume.super.raw.volopt

    @property
    def zone_blocks(self) -> int | None:
        """Latest known `data_alloc_zone_blocks`, None if it is not set."""
        return int(self._latest.data_alloc_zone_blocks) if self._latest.set_bits & _ZONE_BLOCKS_BIT else None

    async def refresh(self) -> None:
        """Read the committed options.  Keeps the latest known ones if the device does not respond in time.

        Raises VolumeError or DeviceError.
        """
        with trio.move_on_after(READ_TIMEOUT):
            try:
                self._latest = (await offload(self._volume.read_super)).raw.volopt
            except FormatError as error:
                raise ScoutfsError(str(error), errno.EIO) from error

    async def set_zone_blocks(self, value: int | None) -> None:
        """Set `data_alloc_zone_blocks`, or clear it with None; the change is committed on return.

        Raises ScoutfsError: EINVAL if the server refuses the value, ETIMEDOUT if no server responds in time.
        """
        if self._ask is None:
            raise ScoutfsError("a mount without a cluster cannot change the volume", errno.EROFS)
        command = Command.CLEAR_VOLOPT if value is None else Command.SET_VOLOPT
        fields = {"set_bits": _ZONE_BLOCKS_BIT, "data_alloc_zone_blocks": value or 0, "future_expansion": [0] * 63}
        with trio.move_on_after(CHANGE_TIMEOUT):
            await self._ask(command, VolumeOptions.build(fields))
            return
        text = (
            f"no server responded within {CHANGE_TIMEOUT:.0f} s; read the file later to see whether the change took"
            " effect"
        )
        raise ScoutfsError(text, errno.ETIMEDOUT)
