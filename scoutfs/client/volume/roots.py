"""Refreshing of the B-tree roots after lock grants (spec 04 §7.6, 05 §4.2)."""

from collections.abc import Awaitable, Callable, Sequence

from scoutfs.client.volume.item_cache import ItemCache, RootsNeeded
from scoutfs.client.volume.lock_client import LockClient
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.errors import ScoutfsError
from scoutfs.metadata.blocks import DamagedBlock, StaleBlockError
from scoutfs.metadata.snapshot import Roots


class RootsRefresher:
    """Helper that fetches new roots after a lock is granted, and installs them in the item cache.

    fetch: requests the current roots from the server
    """

    def __init__(
        self, cache: ItemCache, locks: LockClient, mutex: MetadataMutex, fetch: Callable[[], Awaitable[Roots]]
    ) -> None:
        self._cache = cache
        self._locks = locks
        self._mutex = mutex
        self._fetch = fetch
        self._stale: Roots | None = None
        """Roots that were in use when the most recent stale block was found."""
        self._asked = 0
        """Number of fetches started so far."""
        self._installed = 0
        """Sequence number of the fetch that returned the installed roots."""

    def check(self, starts: Sequence[bytes]) -> None:
        """Raise RootsNeeded unless the installed roots were fetched after all the locks in `starts` were granted."""
        known = self._cache.known_gen
        if self._cache.roots is None or any(self._locks.granted_gen(start) > known for start in starts):
            raise RootsNeeded

    async def renew(self, error: ScoutfsError) -> None:
        """Fetch and install new roots after a RootsNeeded or StaleBlockError.

        Raises DamagedBlock if even the server's latest roots lead to a stale block, and passes on errors from `fetch`.
        """
        failed = self._cache.roots if isinstance(error, StaleBlockError) else None
        gen = self._locks.last_gen
        barrier = self._cache.barrier
        self._asked += 1
        asked = self._asked
        roots = await self._fetch()
        if failed is not None and failed == self._stale == roots:
            raise DamagedBlock(str(error)) from error
        if failed is not None:
            self._stale = failed
        async with self._mutex.lock():
            if failed is not None and failed == self._cache.roots:
                self._cache.outdated()
            # A later fetch may have finished first, and the cache may have dropped committed items because those roots
            # include them.  Installing our older roots would make those items disappear.
            if asked > self._installed:
                self._installed = asked
                self._cache.install(roots, gen, barrier)
