"""Online trim, which discards free data blocks that the server lends to this node's transactions (spec 07 §3.7).

The server puts the lent blocks into the `data_freed` tree of the open transaction.  Nothing allocates from that tree,
and the server takes the blocks back only after a commit or a fence.  `Transactions` runs the discards in the same task
as the commits, so no discard can still be in flight when the blocks are returned.
"""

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
"""Maximum number of 4 KiB blocks in one discard (128 MiB).  A commit may have to wait for one discard to finish."""

TURN = 0.01
"""Seconds for which discards continue even if a commit is waiting, so that frequent commits cannot starve the trim."""

NO_EXTENSION = (
    "the leader runs the kernel module or an older version, which cannot trim a mounted volume: let another member"
    " lead ('scoutfs member lead SLOT'), or unmount the volume and run 'scoutfs trim DEVICES'"
)


class Trim:
    """Trim of the 4 KiB blocks in the range [first, end), limited to free extents of at least `least` blocks.

    device: the data device, with its I/O guarded by the lease

    blocks: number of blocks discarded so far
    error: the error that ended the trim, if any
    """

    def __init__(self, client: Client, device: Device, first: int, end: int, least: int) -> None:
        self._client = client
        self._device = device
        self._least = least
        self._next = max(first, DATA_START_BLKNO)
        """First block that has not been trimmed yet."""
        self._end = min(end, device.size // BLOCK_SIZE)
        self._lent_end = 0
        """End of the block range from which the server has lent extents to this trim, or 0 if none are lent."""
        self._extents = LENT_EXTENTS_MAX
        """Number of extents to borrow from the server with the next transaction."""
        self._scope = trio.CancelScope()
        self._is_cancelled = False
        self.blocks = 0
        self.error: ScoutfsError | None = None

    @property
    def is_over(self) -> bool:
        """True once the trim has completed, failed or been cancelled."""
        return self._next >= self._end or self.error is not None or self._is_cancelled

    def cancel(self) -> None:
        """Cancel the trim.  A discard that is already in flight still completes."""
        self._is_cancelled = True
        self._scope.cancel()

    async def borrow(self, opened: bytes) -> bytes:
        """Ask the server to lend free extents to a newly opened transaction, and return its updated `LogTrees`.

        Raises the same errors as `Client.ask`, after which the caller must request the transaction again.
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
        # The server may have changed the trees despite the error.  Committing the old roots would leak blocks.
        return await self._client.ask(Command.GET_LOG_TREES, b"")

    async def discard(self, lent: Callable[[], Awaitable[Sequence[Extent]]], commit_wanted: trio.Event) -> None:
        """Discard the lent extents.  Stop early if a commit is wanted, but not before `TURN` seconds have passed.

        Never returns while a discard is in flight, even if the task is cancelled.
        """
        if self._lent_end and not self.is_over:
            with trio.CancelScope() as self._scope:
                try:
                    await run_in_thread(self._discard, await lent(), commit_wanted.is_set)
                except ScoutfsError as error:
                    self.error = error

    def _discard(self, extents: Sequence[Extent], must_stop: Callable[[], bool]) -> None:
        count = 0
        end = self._lent_end
        turn_end = time.monotonic() + TURN
        for start, length in _pieces(extents, self._next, end):
            if is_cancelled() or (count and must_stop() and time.monotonic() > turn_end):
                end = start
                break
            self._device.discard(start * BLOCK_SIZE, length * BLOCK_SIZE)
            self.blocks += length
            count += 1
        if count:
            self._device.flush()  # the next writer of these blocks may use another path to the device
        # Size the next loan by how much of this one was used.  Extents that go back unused only slow down the commits.
        used_extents = self._extents if end == self._lent_end else max(count, 1)
        self._extents = min(2 * used_extents, LENT_EXTENTS_MAX)
        self._next = end


def _pieces(extents: Sequence[Extent], first: int, end: int) -> Iterator[Extent]:
    """Clip sorted extents to the block range [first, end), and split them into pieces of at most DISCARD_MAX blocks."""
    for extent in extents:
        stop = min(extent.start + extent.length, end)
        for start in range(max(extent.start, first), stop, DISCARD_MAX):
            yield Extent(start, min(DISCARD_MAX, stop - start))
