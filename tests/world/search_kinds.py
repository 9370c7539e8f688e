"""The kind of search that each seed runs."""

from collections import Counter

from tests.world import archive_search
from tests.world.archive_search import ArchiveSearch
from tests.world.daemon_search import DaemonSearch, ModuleSearch
from tests.world.ingest_search import IngestSearch
from tests.world.search import FullMetadataSearch, Search
from tests.world.world import World

KINDS = (ArchiveSearch, Search, Search, ModuleSearch, ArchiveSearch, Search, Search, DaemonSearch, Search, ModuleSearch)
"""Kinds by the last digit of the seed."""
LASTING_KINDS = (Search, Search, Search, DaemonSearch, Search, Search, Search, DaemonSearch, Search, Search)
"""The same for runs with a lasting fault.  The kernel module promises no bound, and the archiver takes too long."""


def has_lasting_fault(seed: int) -> bool:
    """Return True if a seed has a fault that lasts forever.  Such runs are short, so they get 60 of each 100 seeds."""
    return seed % 100 >= 40


def has_intent_log(seed: int) -> bool:
    """Return True if the volume of a seed has intent logs: every other ten, but none with the kernel module."""
    return seed // len(KINDS) % 2 == 1 and _kind(seed) is not ModuleSearch


def search(world: World) -> Counter[str]:
    """Run one search in a world; return the numbers of faults and commands by kind."""
    kind = _kind(world.scheduler.seed)
    world.has_intent_log = has_intent_log(world.scheduler.seed)
    world.note(f"{kind.__name__}, with intent logs" if world.has_intent_log else kind.__name__)
    if has_lasting_fault(world.scheduler.seed):
        return kind(world, has_lasting_fault=True).run()
    if kind is ArchiveSearch:
        return ArchiveSearch(world).run(archive_search.DURATION)
    return kind(world).run()


def _kind(seed: int) -> type[Search | IngestSearch]:
    if seed % 100 in (8, 18, 28, 38):
        return IngestSearch
    if seed % 100 in (89, 99):  # few, because filling takes long
        return FullMetadataSearch
    return (LASTING_KINDS if has_lasting_fault(seed) else KINDS)[seed % len(KINDS)]
