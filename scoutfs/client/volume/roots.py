"""Refreshing of the B-tree roots after lock grants (spec 04 §7.6, 05 §4.2)."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from scoutfs.client.volume.item_cache import ItemCache, RootsNeeded
from scoutfs.client.volume.lock_client import LockClient
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.errors import ScoutfsError
from scoutfs.metadata.blocks import DamagedBlock, StaleBlockError
from scoutfs.metadata.snapshot import Roots, parse_roots


class _Moment(NamedTuple):
    """What roots are known to include, because the server has read them afterwards.

    number: position among all roots that this node has requested or been given
    gen, barrier: see `ItemCache.install`
    """

    number: int
    gen: int
    barrier: int


class RootsRefresher:
    """Helper that installs new roots in the item cache after a lock is granted.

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
        self._moments = 0
        """Number of the latest `_Moment`."""
        self._installed = 0
        """Number of the moment of the installed roots."""
        self._given: tuple[bytes, _Moment] | None = None
        """Encoded roots from the latest grant, until a reader needs them."""

    def given(self, payload: bytes) -> None:
        """Keep the roots that came with the grant that `LockClient` has just processed (spec 07 §3.16)."""
        self._given = payload, self._now()

    def check(self, starts: Sequence[bytes]) -> None:
        """Raise RootsNeeded unless the installed roots were fetched after all the locks in `starts` were granted."""
        known = self._cache.known_gen
        if self._cache.roots is None or any(self._locks.granted_gen(start) > known for start in starts):
            raise RootsNeeded

    async def renew(self, error: ScoutfsError) -> None:
        """Install newer roots after a RootsNeeded or StaleBlockError.  The caller then tries again.

        Raises DamagedBlock if even the server's latest roots lead to a stale block, and passes on errors from `fetch`.
        """
        failed = self._cache.roots if isinstance(error, StaleBlockError) else None
        given, self._given = self._given, None
        if given is not None and failed is None:
            roots, moment = parse_roots(given[0]), given[1]
        else:
            moment = self._now()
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
            if moment.number > self._installed:
                self._installed = moment.number
                self._cache.install(roots, moment.gen, moment.barrier)

    def _now(self) -> _Moment:
        self._moments += 1
        return _Moment(self._moments, self._locks.last_gen, self._cache.barrier)
