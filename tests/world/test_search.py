"""The search for broken guarantees, and its ability to replay a run."""

import time
from collections import Counter
from functools import partial
from unittest import mock

import pytest

from scoutfs.format.payloads import LockMode
from scoutfs.server.locks.parcel_store import ParcelStore
from tests.budget import SEED, budget, soak
from tests.world import steps
from tests.world.archive_search import ArchiveSearch
from tests.world.daemon_search import ModuleSearch
from tests.world.search import Search
from tests.world.search_kinds import search
from tests.world.world import World, simulate


@soak
@pytest.mark.parametrize("seed", [*range(SEED, SEED + budget(3, 500)), *budget([SEED + 10, SEED + 42], [])])
def test_guarantees_hold_under_random_faults_and_commands(seed: int) -> None:
    run = simulate(search, seed)
    assert not run.failure, run.report()


@pytest.mark.parametrize("seed", [2010, 103000, 107144])
def test_seeds_that_fill_the_volume(seed: int) -> None:
    run = simulate(search, seed)
    assert not run.failure, run.report()


def test_the_search_meets_parcels_for_readers_and_for_writers() -> None:
    def modes_of_parcels(world: World) -> Counter[LockMode]:
        world.has_intent_log = True
        with mock.patch.object(ParcelStore, "released", autospec=True, side_effect=ParcelStore.released) as released:
            Search(world).run(30.0)
        return Counter(mode for *_, mode, parcel in (call.args for call in released.mock_calls) if len(parcel) > 1)

    run = simulate(modes_of_parcels, 13)
    assert not run.failure, run.report()
    assert set(run.value) == {LockMode.READ, LockMode.NULL}


def short_search(world: World, kind: type[Search], seconds: float, garbage: int) -> None:
    keep = [object() for _ in range(garbage)]  # noqa: F841 - moves all later objects to other addresses
    kind(world).run(seconds)


@pytest.mark.parametrize(
    ("kind", "seconds", "seed"),
    [
        (Search, 10.0, SEED),
        (ArchiveSearch, 3.0, SEED),
        (ArchiveSearch, 3.0, SEED + 1),
        (ModuleSearch, 10.0, SEED),
    ],
)
def test_seed_determines_the_whole_run(kind: type[Search], seconds: float, seed: int) -> None:
    first, second = (
        simulate(partial(short_search, kind=kind, seconds=seconds, garbage=garbage), seed) for garbage in (0, 1001)
    )
    assert not first.failure, first.report()
    assert first.history == second.history
    assert first.digest == second.digest


def test_no_real_time_reaches_the_world() -> None:
    """The test above notices such a leak only by chance, as when a measured time has one digit more."""

    def measured_times(world: World) -> tuple[object, ...]:
        [host] = steps.start(world, 1)
        return host.metrics, time.thread_time(), time.process_time()

    first, second = (simulate(measured_times, SEED) for _ in range(2))
    assert not first.failure, first.report()
    assert first.value == second.value
