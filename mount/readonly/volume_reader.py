"""Queries of the files of a volume from an event loop.

Queries that the cache can answer run immediately; the others run in a worker thread, one at a time.  The roots are
polled once a second if a query needs them, and after reads of file data: from a server, or from the super block for a
mount without one.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, TypeVar

import trio

from scoutfs.files.filesystem import Filesystem
from scoutfs.log import Log
from scoutfs.metadata.blocks import NotCached
from scoutfs.metadata.snapshot import Roots
from scoutfs.mount.host.signals import interruptible
from scoutfs.storage.volume import Volume

LOOK_INTERVAL = 1.0
"""Maximum age in seconds of the roots, and the timeout of replies that may change."""

UNCHANGING_TIMEOUT = 3600.0
"""Timeout in seconds of replies if no mount is expected to write the volume."""

SOON = 0.2
"""Seconds in which a working server responds, even under load."""

DATA_THREADS = 16
"""Maximum number of concurrent reads of file data."""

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

    `interrupted` returns True if a thread has a signal to act on; its blocked queries end with OSError (EINTR).
    With `tolerant`, damaged blocks are logged and skipped, see `Filesystem`.
    """

    def __init__(
        self,
        volume: Volume,
        source: RootsSource,
        log: Log,
        interrupted: Callable[[int], bool],
        *,
        tolerant: bool = False,
    ) -> None:
        self.files = Filesystem(
            volume,
            get_roots=self._roots_for_forest,
            cache_bytes=CACHE_BYTES,
            report_damage=self._log_damage if tolerant else None,
        )
        self.generation = 0
        """Number of changes of the roots: data that was read in an earlier generation may be stale."""
        self.data_threads = trio.CapacityLimiter(DATA_THREADS)
        """Threads for file data, separate because a data device that hangs must not use up those for metadata."""
        self._source, self._log, self._interrupted = source, log, interrupted
        self._unchanging = source.unchanging
        self._roots: Roots | None = None
        self._given: Roots | None = None
        self._poll_at = 0.0
        self._fetches = 0
        """Number of requests for roots that were begun."""
        self._answered = 0
        """Value of `_fetches` for the latest request that was answered."""
        self._inline = False
        self._asker = 0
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

    async def ask(self, pid: int, question: Callable[..., _Result], *arguments: Any) -> _Result:
        """Return the result of `question`, a query of `self.files`, or raise its exception.

        `pid` is the calling thread.

        `question` may be called twice, and in another thread.  Also raises OSError (EINTR).  If the caller is
        cancelled, the thread continues, and the next query waits for its end.
        """
        if trio.current_time() >= self._poll_at:
            await self._renew(pid)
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
            return await self._ask_in_thread(pid, question, *arguments)
        # the running query may be blocked on a server
        return await interruptible(pid, partial(self._ask_in_thread, pid, question, *arguments), self._interrupted)

    async def _ask_in_thread(self, pid: int, question: Callable[..., _Result], *arguments: Any) -> _Result:
        """Wait until no other query runs, then run `question` in a thread.

        The thread keeps its turn until it ends, even if the caller is cancelled.
        """

        def run() -> _Result:
            self._use_latest_roots()
            self._asker = pid
            return question(*arguments)

        return await trio.to_thread.run_sync(run, limiter=self._turn, abandon_on_cancel=True)

    async def ask_soon(self, pid: int, question: Callable[..., _Result], *arguments: Any) -> _Result | None:
        """Return the result of `ask`, or None if there is no server or it is slow."""
        if not self._source.connected and trio.current_time() >= self._poll_at:
            return None
        with trio.move_on_after(SOON):
            return await self.ask(pid, question, *arguments)
        return None

    async def fresh(self, pid: int) -> int:
        """Poll the roots if that is due; return the generation."""
        if trio.current_time() >= self._poll_at:
            await self._renew(pid)
        return self.generation

    async def latest(self) -> int:
        """Return the generation of roots that were requested after this call; concurrent callers share a request."""
        begun = self._fetches
        async with self._polling:
            if self._answered <= begun:
                await self._fetch()
        return self.generation

    async def wait_for_change(self, pid: int, generation: int) -> None:
        """Wait until the generation is no longer `generation`.  Raises OSError (EINTR)."""

        async def look() -> None:
            while self.generation == generation:
                await trio.sleep_until(self._poll_at)
                await self._fetch_if_due()

        await interruptible(pid, look, self._interrupted)

    def _log_damage(self, text: str, lost: bool) -> None:
        self._log(logging.ERROR if lost else logging.WARNING, text)

    # -- roots ---------------------------------------------------------------------------------------------------------

    async def _renew(self, pid: int) -> None:
        """Fetch the roots; concurrent callers share one request."""
        await interruptible(pid, self._fetch_if_due, self._interrupted)

    async def _fetch_if_due(self) -> None:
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
            text = "another mount writes the volume: reads may mix data of different times"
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
            ask: Callable[[], Awaitable[Roots]] = partial(interruptible, self._asker, self._fetch, self._interrupted)
            self._given = trio.from_thread.run(ask)
        else:
            self._given = self._roots
        return self._given
