"""The kind of search that each seed runs."""

from __future__ import annotations

from collections import Counter

from tests.world import archive_search
from tests.world.archive_search import ArchiveSearch
from tests.world.daemon_search import DaemonSearch, ModuleSearch
from tests.world.search import Search
from tests.world.world import World

KINDS = (ArchiveSearch, Search, Search, ModuleSearch, ArchiveSearch, Search, Search, DaemonSearch, Search, ModuleSearch)
"""Kinds by the last digit of the seed."""


def has_intent_log(seed: int) -> bool:
    """Return True if the volume of a seed has intent logs: every other ten, but none with the kernel module."""
    return seed // len(KINDS) % 2 == 1 and KINDS[seed % len(KINDS)] is not ModuleSearch


def search(world: World) -> Counter[str]:
    """Run one search in a world; return the numbers of faults and commands by kind."""
    kind = KINDS[world.scheduler.seed % len(KINDS)]
    world.has_intent_log = has_intent_log(world.scheduler.seed)
    world.note(f"{kind.__name__}, with intent logs" if world.has_intent_log else kind.__name__)
    if kind is ArchiveSearch:
        return ArchiveSearch(world).run(archive_search.DURATION)
    return kind(world).run()
