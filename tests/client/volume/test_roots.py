"""Refresh of the tree roots after lock grants."""

from types import SimpleNamespace

import trio
from trio.testing import MockClock

from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.roots import RootsRefresher
from scoutfs.format.block import Ref
from scoutfs.metadata.btree import Root
from scoutfs.metadata.snapshot import Roots, build_roots


async def test_older_roots_never_replace_newer_ones(autojump_clock: MockClock) -> None:
    """Two tasks fetch roots, with a commit in between, and the first task gets its response last."""
    installed = []
    cache = SimpleNamespace(roots=None, barrier=0, known_gen=-1)
    cache.install = lambda roots, gen, barrier: installed.append((roots, barrier))

    async def fetch() -> str:
        roots = f"roots of commit {cache.barrier}"
        await trio.sleep(2 - cache.barrier)
        return roots

    renewed = RootsRefresher(cache, SimpleNamespace(last_gen=1), MetadataMutex(SimpleNamespace()), fetch)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(renewed.renew, RootsNeeded())
        await trio.sleep(0.5)
        cache.barrier = 1
        nursery.start_soon(renewed.renew, RootsNeeded())
    assert installed == [("roots of commit 1", 1)]


async def test_the_roots_of_a_grant_do_not_count_for_later_grants_or_commits() -> None:
    installed = []
    cache = SimpleNamespace(roots=None, barrier=0, known_gen=-1, install=lambda *given: installed.append(given))
    locks = SimpleNamespace(last_gen=1)
    roots = Roots(Root(Ref(5, 6), 1))
    renewed = RootsRefresher(cache, locks, MetadataMutex(SimpleNamespace()), trio.sleep_forever)
    renewed.given(build_roots(roots))
    cache.barrier, locks.last_gen = 1, 2
    await renewed.renew(RootsNeeded())
    assert installed == [(roots, 1, 0)]
