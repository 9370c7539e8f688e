"""An idle volume with the archive service: nothing is written, yet failures of the service show (spec 08 §1)."""

import pytest

from scoutfs.archive.catalog.catalog import CatalogKeeper
from scoutfs.archive.files.scanner import Scanner
from scoutfs.archive.jobs.status import ArchiveStatus, read_status
from tests.world import libc
from tests.world.commands import ArchiveService, init_archive, run_command
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.test_archive import let_module_lead
from tests.world.world import World, simulated

SILENT_AFTER = 8.0
NOTE_INTERVAL = 20.0


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.archive.jobs.heartbeat.SILENT_AFTER", SILENT_AFTER)
    monkeypatch.setattr("scoutfs.archive.jobs.status.COUNT_LATE", SILENT_AFTER)
    monkeypatch.setattr("scoutfs.archive.files.scanner.SAVE_INTERVAL", 2.0)
    monkeypatch.setattr("scoutfs.client.volume.transactions.COMMIT_INTERVAL", 2.0)
    monkeypatch.setattr("scoutfs.server.trees.idle_nodes.RENEWAL_INTERVAL", 2.0)


@pytest.fixture
def frequent_notes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.archive.jobs.heartbeat.NOTE_INTERVAL", NOTE_INTERVAL)


def status_on(host: Machine) -> ArchiveStatus:
    return libc.start(host, "status", lambda: read_status(str(host.mount_point))).result()


def serve(world: World, host: Machine) -> ArchiveService:
    init_archive(host, "copy-after=2s")
    run_command(host, "quota", "set", host.mount_point, "--user", 0, "1M")
    service = ArchiveService(host)
    world.wait_until(lambda: service.leads, "the jobs")
    return service


@simulated
def test_an_idle_volume_is_not_written_to_and_its_status_stays_fresh(world: World) -> None:
    world.has_intent_log = True
    leader, other = world.start(1, 1)
    serve(world, leader)
    ArchiveService(other)  # waits for the lock of the first one
    other.run(SystemCalls.write_file, "file", b"data")
    other.run(SystemCalls.syncfs)
    world.sleep(20)
    writes = world.storage.start_log()
    world.sleep(SILENT_AFTER + 2)
    status = status_on(other)
    assert (status.worker, status.files["copied"]) == ("host-0", 1)
    assert max(status.count_age, status.catalog_age) < SILENT_AFTER
    assert len(writes) == 0
    assert not leader.control("waiting"), "the standby service counts as a long wait"


@simulated
def test_hung_jobs_and_a_stopped_service_are_noticed_on_another_host(world: World) -> None:
    leader, other = world.start(1, 1)
    service = serve(world, leader)
    world.sleep(3)
    Scanner.run = CatalogKeeper.update = lambda _: world.sleep(1000)  # the process ends with the world
    world.sleep(SILENT_AFTER + 1)
    status = status_on(other)
    assert status.worker
    assert min(status.count_age, status.catalog_age) > SILENT_AFTER
    service.stop()
    world.sleep(SILENT_AFTER + 1)
    assert not status_on(other).worker


@pytest.mark.usefixtures("frequent_notes")
@simulated
def test_a_host_with_local_locks_relies_on_the_note(world: World) -> None:
    [leader] = world.start(1)
    local = world.add_host()
    local.mount("local_lock")
    service = serve(world, leader)
    for _ in range(2):
        world.sleep(NOTE_INTERVAL - 2)
        status = status_on(local)
        assert status.worker
        assert not any("scanned" in problem for problem in status.problems())
    service.stop()
    world.sleep(NOTE_INTERVAL)
    assert not status_on(local).worker


@simulated
def test_without_file_locks_each_heartbeat_is_a_note(world: World) -> None:
    leader, client = world.start(1, 1)
    service = serve(world, client)
    let_module_lead(world, leader, client)
    world.sleep(SILENT_AFTER + 1)
    assert status_on(client).worker
    service.stop()
    world.sleep(SILENT_AFTER + 1)
    assert not status_on(client).worker
