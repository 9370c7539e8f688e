"""Asynchronous, lock-free queries of a volume's files, for ioctls and for `norecovery` mounts.

A query that the block cache can answer runs immediately in the event loop.  The others wait for their blocks
concurrently (see `scoutfs.metadata.fetches`), or else run in a worker thread, one at a time.  The tree roots come from
the server, or from the superblock if there is no cluster.  They are polled at most twice a second.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import trio

from scoutfs.files.data.extent_map import Piece, spans_of
from scoutfs.files.filesystem import Filesystem
from scoutfs.host.workers import event_loop, offload
from scoutfs.log import Log
from scoutfs.metadata.blocks import NotCached, NotFetched
from scoutfs.metadata.fetches import FETCHES_MAX, BlockFetcher
from scoutfs.metadata.snapshot import Roots
from scoutfs.storage.transfers import Transfer, Transfers
from scoutfs.storage.volume import Volume

LOOK_INTERVAL = 0.5
"""Maximum age of the roots, in seconds.  It is also the timeout of replies once the volume has changed."""

UNCHANGING_TIMEOUT = 3600.0
"""Timeout of replies, in seconds, if no node is expected to write to the volume."""


class RootsSource(Protocol):
    """Source of the tree roots.

    unchanging: no node is expected to write to the volume; a message is logged if one does
    """

    @property
    def unchanging(self) -> bool: ...
    async def roots(self) -> Roots: ...


class VolumeReader:
    """Reader of the files on `volume`, as of the roots that `source` supplies.  Use it from a single event loop.

    tolerant: log and skip corrupt blocks instead of failing; see `Filesystem`
    """

    def __init__(self, volume: Volume, source: RootsSource, log: Log, *, tolerant: bool = False) -> None:
        # First, because `Filesystem` reports a lost superblock while it is being constructed.
        self._log = log
        self.files = Filesystem(
            volume,
            get_roots=self._roots_for_forest,
            report_damage=self._log_damage if tolerant else None,
        )
        self.generation = 0
        """Number of times that the roots have changed.  Data that was read in an earlier generation may be stale."""
        self._transfers = Transfers(volume.data)
        self._fetcher = BlockFetcher(self.files.blocks)
        self._source = source
        self._unchanging = source.unchanging
        self._roots: Roots | None = None
        """Most recently fetched roots."""
        self._given: Roots | None = None
        """Roots that `files` is currently using."""
        self._poll_at = 0.0
        """Time at which the roots are due to be fetched again."""
        self._fetches = 0
        """Number of requests for roots that have been started."""
        self._answered = 0
        """Sequence number, as counted by `_fetches`, of the latest request that has been answered."""
        self._inline = False
        """True while a query is running in the event loop, where it must not block."""
        self._turn = trio.CapacityLimiter(1)
        self._polling = trio.Semaphore(1)

    @property
    def unchanging(self) -> bool:
        """True if no node has changed the volume since it was mounted, and none is expected to."""
        return self._unchanging

    @property
    def timeout(self) -> float:
        """Timeout in seconds for replies to the kernel."""
        return UNCHANGING_TIMEOUT if self._unchanging else LOOK_INTERVAL

    async def ask[Result](self, question: Callable[..., Result], *arguments: Any, fetches: int = FETCHES_MAX) -> Result:
        """Call `question`, a query of `self.files`, with the given arguments, and return its result.

        `question` may be called several times, the last time in a worker thread.  If the caller is cancelled, that
        thread keeps running, and the next query waits for it to finish.

        fetches: number of missing blocks to fetch before a thread is used; 0 for a query that is expensive to repeat
        """
        if trio.current_time() >= self._poll_at:
            await self._fetch_if_due()
        while True:
            try:
                if self._turn.available_tokens:
                    return self._ask_inline(question, arguments)
                # Do not follow the current query into a thread: under load, the queue would never become empty again.
                async with self._turn:
                    return self._ask_inline(question, arguments)
            except NotFetched as missing:
                if not fetches:
                    break
                fetches = await self._fetcher.fetch(missing.ref, fetches)
            except NotCached:
                break
        return await self.ask_in_thread(question, *arguments)

    async def ask_in_thread[Result](self, question: Callable[..., Result], *arguments: Any) -> Result:
        """Run a query as `ask` does, but always in a worker thread, and without polling for newer roots."""

        def run() -> Result:
            self._use_latest_roots()
            return question(*arguments)

        # The thread holds the limiter until it finishes, even if the caller is cancelled.
        return await offload(run, limiter=self._turn)

    def read(self, pieces: Sequence[Piece], buffer: memoryview) -> Transfer:
        """Start reading consecutive pieces of a file into `buffer`, whose size must equal their total size."""
        return self._transfers.read(spans_of(pieces, buffer))

    async def fresh(self) -> int:
        """Fetch the roots if they are older than `LOOK_INTERVAL`; return the current generation."""
        if trio.current_time() >= self._poll_at:
            await self._fetch_if_due()
        return self.generation

    async def latest(self) -> int:
        """Fetch roots that are no older than this call, and return their generation.  Callers may share a request."""
        begun = self._fetches
        async with self._polling:
            if self._answered <= begun:
                await self._fetch()
        return self.generation

    def _ask_inline[Result](self, question: Callable[..., Result], arguments: tuple[Any, ...]) -> Result:
        """Run a query in the event loop, while no thread is running one.  Raises NotCached if it would block."""
        self._use_latest_roots()
        self._inline = True
        try:
            with self.files.blocks.only_cached():
                return question(*arguments)
        finally:
            self._inline = False

    def _log_damage(self, text: str, lost: bool) -> None:
        self._log(logging.ERROR if lost else logging.WARNING, text)

    # -- roots ---------------------------------------------------------------------------------------------------------

    async def _fetch_if_due(self) -> None:
        """Fetch the roots, unless a concurrent caller has just done so."""
        async with self._polling:
            if trio.current_time() >= self._poll_at:
                await self._fetch()

    async def _fetch(self) -> Roots:
        self._fetches += 1
        number = self._fetches
        roots = await self._source.roots()
        self._answered = max(self._answered, number)
        self._poll_at = trio.current_time() + LOOK_INTERVAL
        if self._roots is None:
            self._roots = roots
        elif roots != self._roots:
            self._roots = roots
            self.generation += 1
            self._note_change()
        return self._roots

    def _note_change(self) -> None:
        if self._unchanging:
            self._unchanging = False
            text = "another node is writing to the volume, so this mount follows its commits without caching"
            self._log(logging.INFO, f"{text}; a mount without norecovery is faster, and sees changes at once")

    def _use_latest_roots(self) -> None:
        """Make the next query use the latest roots.  Call this only while no query is running."""
        if self._given is not None and self._given is not self._roots:
            self.files.refresh()

    def _roots_for_forest(self) -> Roots:
        """Return the tree roots when `self.files` asks for them.

        If `self.files` already has the latest known roots, newer ones are fetched.  Fetching blocks, so a call from the
        event loop raises NotCached instead.
        """
        if self._roots is None or self._given is self._roots:
            if self._inline:
                raise NotCached
            self._given = trio.from_thread.run(self._fetch, trio_token=event_loop())
        else:
            self._given = self._roots
        return self._given
