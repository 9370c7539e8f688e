"""Queries of the files of a volume from an event loop.

Queries that the cache can answer run immediately; the others run in a worker thread, one at a time.  The roots are
polled once a second if a query needs them, and after reads of file data: from a server, or from the super block for a
mount without one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

import trio

from scoutfs.files.data.extent_map import Piece, spans_of
from scoutfs.files.filesystem import Filesystem
from scoutfs.host.workers import event_loop, offload
from scoutfs.log import Log
from scoutfs.metadata.blocks import NotCached
from scoutfs.metadata.snapshot import Roots
from scoutfs.storage.transfers import Transfer, Transfers
from scoutfs.storage.volume import Volume

LOOK_INTERVAL = 1.0
"""Maximum age in seconds of the roots, and the timeout of replies that may change."""

UNCHANGING_TIMEOUT = 3600.0
"""Timeout in seconds of replies if no mount is expected to write the volume."""

CACHE_BYTES = 48 << 20
"""Size in bytes of a mount's metadata cache."""

_Result = TypeVar("_Result")


class RootsSource(Protocol):
    """Source of the tree roots.

    unchanging: no mount is expected to write the volume; if one does, that is logged
    connected: a response can be expected soon
    """

    @property
    def unchanging(self) -> bool: ...
    @property
    def connected(self) -> bool: ...
    async def roots(self) -> Roots: ...


class VolumeReader:
    """The files of `volume` with the roots of `source`.  To be used in one event loop.

    With `tolerant`, damaged blocks are logged and skipped, see `Filesystem`.
    """

    def __init__(self, volume: Volume, source: RootsSource, log: Log, *, tolerant: bool = False) -> None:
        self.files = Filesystem(
            volume,
            get_roots=self._roots_for_forest,
            cache_bytes=CACHE_BYTES,
            report_damage=self._log_damage if tolerant else None,
        )
        self.generation = 0
        """Number of changes of the roots: data that was read in an earlier generation may be stale."""
        self._transfers = Transfers(volume.data)
        self._source, self._log = source, log
        self._unchanging = source.unchanging
        self._roots: Roots | None = None
        self._given: Roots | None = None
        self._poll_at = 0.0
        self._fetches = 0
        """Number of requests for roots that were begun."""
        self._answered = 0
        """Value of `_fetches` for the latest request that was answered."""
        self._inline = False
        self._turn = trio.CapacityLimiter(1)
        self._polling = trio.Semaphore(1)

    @property
    def unchanging(self) -> bool:
        """True if no mount has changed the volume, and none is expected to."""
        return self._unchanging

    @property
    def timeout(self) -> float:
        """Timeout in seconds for replies to the kernel."""
        return UNCHANGING_TIMEOUT if self._unchanging else LOOK_INTERVAL

    @property
    def is_responsive(self) -> bool:
        """False if a query has to wait until there is a server again."""
        return self._source.connected or trio.current_time() < self._poll_at

    async def ask(self, question: Callable[..., _Result], *arguments: Any) -> _Result:
        """Return the result of `question`, a query of `self.files`, or raise its exception.

        `question` may be called twice, and in another thread.  If the caller is cancelled, the thread continues, and
        the next query waits for its end.
        """
        if trio.current_time() >= self._poll_at:
            await self._fetch_if_due()
        if self._turn.available_tokens:
            self._use_latest_roots()
            self._inline = True
            try:
                with self.files.blocks.only_cached():
                    return question(*arguments)
            except NotCached:
                pass
            finally:
                self._inline = False
        return await self.ask_in_thread(question, *arguments)

    async def ask_in_thread(self, question: Callable[..., _Result], *arguments: Any) -> _Result:
        """Do as `ask` with the roots that are known, never in the event loop."""

        def run() -> _Result:
            self._use_latest_roots()
            return question(*arguments)

        # the thread keeps its turn until it ends
        return await offload(run, limiter=self._turn)

    def read(self, pieces: Sequence[Piece], buffer: memoryview) -> Transfer:
        """Start to fill `buffer` with consecutive pieces of a file, which must have the same total size."""
        return self._transfers.read(spans_of(pieces, buffer))

    async def fresh(self) -> int:
        """Poll the roots if that is due; return the generation."""
        if trio.current_time() >= self._poll_at:
            await self._fetch_if_due()
        return self.generation

    async def latest(self) -> int:
        """Return the generation of roots that were requested after this call; concurrent callers share a request."""
        begun = self._fetches
        async with self._polling:
            if self._answered <= begun:
                await self._fetch()
        return self.generation

    def _log_damage(self, text: str, lost: bool) -> None:
        self._log(logging.ERROR if lost else logging.WARNING, text)

    # -- roots ---------------------------------------------------------------------------------------------------------

    async def _fetch_if_due(self) -> None:
        """Fetch the roots; concurrent callers share one request."""
        async with self._polling:
            if trio.current_time() >= self._poll_at:
                await self._fetch()

    async def _fetch(self) -> Roots:
        self._fetches = number = self._fetches + 1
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
            text = "another node is writing to the volume: reads may mix old and new data"
            cached = f"names and attributes in the kernel's cache may be stale for up to {UNCHANGING_TIMEOUT:.0f} s"
            self._log(logging.WARNING, f"{text}, and {cached}")

    def _use_latest_roots(self) -> None:
        """Use the latest roots for the next query.  Call this only while no query runs."""
        if self._given is not None and self._given is not self._roots:
            self.files.refresh()

    def _roots_for_forest(self) -> Roots:
        """Return the current roots.

        A second call for the same roots fetches newer ones, from within a worker thread.
        """
        if self._roots is None or self._given is self._roots:
            if self._inline:
                raise NotCached
            self._given = trio.from_thread.run(self._fetch, trio_token=event_loop())
        else:
            self._given = self._roots
        return self._given
