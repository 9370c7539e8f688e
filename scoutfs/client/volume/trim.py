"""Trim of a mounted volume: discard of free data blocks that the server lends to a transaction (spec 07 §3.7).

The lent blocks are in the `data_freed` tree of the open transaction.  Nothing allocates from that, and the server takes
them back only after the commit or a fence.  So `Transactions` runs the discards in the task that commits.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence

import trio

from scoutfs.client.connection.client import Client
from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.block import DATA_START_BLKNO, FormatError
from scoutfs.format.extent import Extent
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import LENT_EXTENTS_MAX, NetLend, NetLoan, parse_payload
from scoutfs.host.workers import is_cancelled, run_in_thread
from scoutfs.storage.device import Device

DISCARD_MAX = 32_768
"""Blocks of 4 KiB in one discard, for which a commit may have to wait: 128 MiB."""

TURN = 0.01
"""Seconds in which discards begin although a commit is wanted: frequent commits must not starve the trim."""

NO_EXTENSION = (
    "the leader runs the kernel module or an older version, which cannot trim a mounted volume: let another member"
    " lead ('scoutfs member lead SLOT'), or unmount the volume and run 'scoutfs trim DEVICES'"
)


class Trim:
    """Trim of the blocks of 4 KiB from `first` to before `end`, in free extents of at least `least` blocks.

    device: the data device, under the lease

    blocks: number of discarded blocks
    error: the failure that has ended it
    """

    def __init__(self, client: Client, device: Device, first: int, end: int, least: int) -> None:
        self._client, self._device, self._least = client, device, least
        self._next, self._end = max(first, DATA_START_BLKNO), min(end, device.size // BLOCK_SIZE)
        self._lent_end = 0
        """Block up to which the open transaction has all the extents to discard, 0 without a loan."""
        self._extents = LENT_EXTENTS_MAX
        self._scope, self._is_cancelled = trio.CancelScope(), False
        self.blocks = 0
        self.error: ScoutfsError | None = None

    @property
    def is_over(self) -> bool:
        """True if it is complete, has failed, or is cancelled."""
        return self._next >= self._end or self.error is not None or self._is_cancelled

    def cancel(self) -> None:
        """Begin no further discard."""
        self._is_cancelled = True
        self._scope.cancel()

    async def borrow(self, opened: bytes) -> bytes:
        """Return the `LogTrees` of an unused transaction with lent blocks, if the server gives any.

        Raises as `Client.ask` does; the caller has to request the transaction again then.
        """
        self._lent_end = 0
        if self.is_over or not self._client.connected:
            return opened
        seq = LogTrees.parse(opened).get_trans_seq
        wanted = {"seq": seq, "first": self._next, "end": self._end, "least": self._least, "extents": self._extents}
        try:
            response = await self._client.ask_if_shared(GreetingFlag.TRIM, Command.LEND, NetLend.build(wanted))
            if response is None:
                self.error = Unsupported(NO_EXTENSION)
                return opened
            loan = parse_payload(NetLoan, response, "LEND")
            if not self._next < loan.end <= self._end or LogTrees.parse(loan.trees).get_trans_seq != seq:
                raise FormatError("LEND: the response is for other blocks, or for another transaction")
        except FormatError as error:
            self.error = ScoutfsError(str(error), errno.EIO)
        except ScoutfsError as error:
            if error.errno != errno.ECONNABORTED:
                self.error = error
        else:
            self._lent_end = loan.end
            return bytes(loan.trees)
        # The server may have changed the trees, and a commit of the old roots would lose their blocks.
        return await self._client.ask(Command.GET_LOG_TREES, b"")

    async def discard(self, lent: Callable[[], Awaitable[Sequence[Extent]]], commit_wanted: trio.Event) -> None:
        """Discard the lent extents until a commit is wanted, but for a `TURN` at least.

        Returns only when no discard is in flight, even if it is cancelled.
        """
        if self._lent_end and not self.is_over:
            with trio.CancelScope() as self._scope:
                try:
                    await run_in_thread(self._discard, await lent(), commit_wanted.is_set)
                except ScoutfsError as error:
                    self.error = error

    def _discard(self, extents: Sequence[Extent], must_stop: Callable[[], bool]) -> None:
        count, end, turn_end = 0, self._lent_end, time.monotonic() + TURN
        for start, length in _pieces(extents, self._next, end):
            if is_cancelled() or (count and must_stop() and time.monotonic() > turn_end):
                end = start
                break
            self._device.discard(start * BLOCK_SIZE, length * BLOCK_SIZE)
            self.blocks, count = self.blocks + length, count + 1
        if count:
            self._device.flush()  # the next writer of these blocks may use another path to the device
        # to move extents that a commit takes back unused only slows the commits down
        self._extents = min(2 * (self._extents if end == self._lent_end else max(count, 1)), LENT_EXTENTS_MAX)
        self._next = end


def _pieces(extents: Sequence[Extent], first: int, end: int) -> Iterator[Extent]:
    """Yield the blocks of ascending extents from `first` to before `end`, in pieces for one discard each."""
    for extent in extents:
        stop = min(extent.start + extent.length, end)
        for start in range(max(extent.start, first), stop, DISCARD_MAX):
            yield Extent(start, min(DISCARD_MAX, stop - start))
