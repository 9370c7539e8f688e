"""The real archive service and quotas, through failures of their hosts (docs/guarantees.md#archive and #quotas)."""

import errno
import math
import os
import random
import re
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from scoutfs.api import MountedVolume, QuotaSource
from scoutfs.archive.files import quotas
from scoutfs.archive.files.scanner import FileMarker
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.targets import DirectoryTarget
from tests.mount.requests import Failed
from tests.server.module_server import imitate_module
from tests.world import libc
from tests.world.commands import EAGER, SERVICE, ArchiveService, are_offline, init_archive, run_command, start_command
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

USER = 1000
LIMIT = 1 << 20
CHUNK = 32 << 10
COUNTING_DELAY = 20.0
"""Seconds within which all nodes learn of a user's writes (docs/how-to/quotas.md#how-exact-a-limit-is)."""

FAULTS: dict[str, Callable[[Machine], None]] = {
    "power off": Machine.power_off,
    "freeze": Machine.freeze,
    "kill": lambda host: host.kill(SERVICE),
}


def write_files(host: Machine) -> dict[str, bytes]:
    """Create a few synced files, and return their contents by name."""
    files = {f"file{size}": random.randbytes(size) for size in (1, 4096, 10_000, 70_000)}
    for name, data in files.items():
        host.run(SystemCalls.write_file, name, data, syncs=True)
    return files


def assert_contents(host: Machine, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        assert host.run(SystemCalls.read_file, name) == data, f"{name} on {host}"


def start_services(world: World, first: Machine, second: Machine) -> tuple[ArchiveService, ArchiveService]:
    """Start the service on two hosts, so that the first one runs the background jobs."""
    leading = ArchiveService(first)
    world.wait_until(lambda: leading.leads, "the service")
    return leading, ArchiveService(second)


def strike(world: World, fault: Callable[[], None], kind: type, method: str, is_due: Callable[..., bool]) -> list[bool]:
    """Inject a fault before the first call of a method for whose arguments `is_due` returns True.

    The returned list is empty until then.  The method stays replaced, because the process ends with the world.
    """
    real = getattr(kind, method)
    struck: list[bool] = []

    def call(self: object, *arguments: Any) -> Any:
        if not struck and is_due(*arguments):
            struck.append(True)
            fault()
            world.sleep(0.0)  # a killed or stopped process gets no further than this
        return real(self, *arguments)

    setattr(kind, method, call)
    return struck


@pytest.mark.parametrize("options", ["rw", "ro"])
@simulated
def test_file_is_copied_released_and_recalled_for_a_reader_on_another_host(world: World, options: str) -> None:
    leader, reader = world.create(1, 1)
    leader.mount("quorum_slot_nr=0")
    target = init_archive(leader, *EAGER)
    ArchiveService(leader)
    files = write_files(leader)
    world.wait_until(lambda: are_offline(leader, *files), "the release")
    assert any((target / "packs").iterdir())
    reader.mount(options)
    world.wait_until(lambda: are_offline(reader, *files), "the commit")
    assert_contents(reader, files)
    reader.unmount()
    leader.unmount()
    assert leader.node.has_left, "the service must not keep the mount busy"
    world.check()


@simulated
def test_deleted_file_is_recalled_for_a_reader_on_another_host(world: World) -> None:
    leader, reader = world.create(1, 1)
    leader.mount("quorum_slot_nr=0")
    reader.mount("ro")
    init_archive(leader, *EAGER)
    ArchiveService(leader)
    data = random.randbytes(10_000)
    leader.run(SystemCalls.write_file, "file", data, syncs=True)
    world.wait_until(lambda: are_offline(leader, "file"), "the release")
    shell = reader.shell()
    file = shell.call("open", "file")
    leader.run(SystemCalls.unlink, "file")
    assert shell.call("read", file, 0, len(data)) == data


@simulated
def test_commands_release_and_recall_without_the_service(world: World) -> None:
    leader, client = world.start(1, 1)
    init_archive(leader)
    files = write_files(leader)
    run_command(client, "archive", "release", *(client.mount_point / name for name in files))
    assert are_offline(leader, *files)
    run_command(client, "archive", "recall", *(client.mount_point / name for name in files))
    assert_contents(leader, files)


@pytest.mark.parametrize(
    ("step", "fault"),
    [("upload", "freeze"), ("upload", "kill"), ("catalog", "power off"), ("catalog", "freeze"), ("release", "freeze")],
)
@simulated
def test_files_survive_a_failure_of_the_service_in_the_middle_of_its_work(world: World, step: str, fault: str) -> None:
    """After a freeze, the old service continues with what it had decided before the files were overwritten."""
    failing, other = world.start(2)
    target = init_archive(failing)
    files = write_files(other)
    last = other.run(SystemCalls.open, "file70000").inode.ino

    def follows_pack(name: str, *_: object) -> bool:
        return name.startswith("catalog/") and any(target.glob("packs/*"))

    steps = {
        "upload": (DirectoryTarget, "put", lambda name, *_: name.startswith("packs/")),
        "catalog": (DirectoryTarget, "put", follows_pack),
        "release": (ArchivedVolume, "release", lambda ino, *_: ino == last),
    }
    struck = strike(world, lambda: FAULTS[fault](failing), *steps[step])
    services = start_services(world, failing, other)
    world.sleep(2.0)  # the second service is waiting for its turn
    run_command(other, "archive", "set", other.mount_point, *EAGER)
    world.wait_until(lambda: struck, f"the {step}")
    for name in ("file4096", "file70000"):
        files[name] = random.randbytes(len(files[name]))
        other.run(SystemCalls.write_file, name, files[name], syncs=True)
    world.wait_until(lambda: services[1].leads, "the takeover")
    failing.heal()
    if not failing.has_mount:
        failing.mount("quorum_slot_nr=auto")
    world.wait_until(lambda: failing.is_usable and are_offline(other, *files), "the release")
    world.sleep(3.0)
    assert not services[0].leads
    assert_contents(failing, files)
    run_command(other, "archive", "verify", other.mount_point)
    world.check()


@simulated
def test_reader_gets_its_data_if_the_host_that_recalls_it_loses_power(world: World) -> None:
    leader, failing, reader = world.start(1, 2)
    init_archive(leader, *EAGER)
    files = write_files(leader)
    ArchiveService(failing)
    world.wait_until(lambda: are_offline(leader, *files), "the release")
    struck = strike(world, failing.power_off, ArchivedVolume, "stage", lambda *_: True)
    reading = reader.start(SystemCalls.read_file, "file70000")
    world.wait_until(lambda: struck, "the recall")
    ArchiveService(leader)
    assert reading.result() == files["file70000"]


@simulated
def test_service_closes_its_files_while_its_node_is_leaving(world: World) -> None:
    leader, client = world.start(1, 1)
    init_archive(client)
    service = ArchiveService(client)
    world.wait_until(lambda: service.leads, "the service")
    leader.pause()  # delays the farewell until the service has been killed
    client.start_unmount()
    world.sleep(3.0)
    leader.heal()
    world.wait_until(lambda: not client.has_mount, "the unmount")
    assert not [line for line in client.log if "internal error" in line]


def write_until(calls: SystemCalls, world: World, path: str, is_done: Callable[[], bool]) -> int:
    """Append to a new file of `USER` at full speed, and keep trying at the limit.  Return the bytes written."""
    written = 0
    with calls.opened(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as file:
        calls.chown(file, USER)
        while True:
            try:
                calls.write(file, 0, b"x" * CHUNK)
                written += CHUNK
                assert written <= LIMIT, f"{written} bytes were let through"
            except Failed as failed:
                if failed.errno != errno.EDQUOT:
                    raise
                if is_done():
                    return written
                world.sleep(0.2)


@simulated
def test_quota_holds_against_a_fast_writer_through_a_failover(world: World) -> None:
    leader, other, client = world.start(2, 1)
    run_command(leader, "quota", "set", leader.mount_point, "--user", USER, LIMIT)
    _, successor = start_services(world, leader, other)
    end = float("inf")
    writer = client.start(write_until, world, "file", lambda: world.now > end)
    world.sleep(0.01)
    assert client.run(SystemCalls.size, "file") < LIMIT, "the failover must begin before the limit is reached"
    leader.power_off()
    world.wait_until(lambda: successor.leads, "the takeover")
    end = world.now + COUNTING_DELAY
    assert writer.result() > LIMIT - 2 * CHUNK
    assert other.run(write_until, world, "second", lambda: True) == 0


@simulated
def test_metadata_that_the_service_has_counted_binds_every_node(world: World) -> None:
    leader, other = world.start(1, 1)
    run_command(leader, "quota", "set", leader.mount_point, "--user", USER, "64K")
    with_attribute = 2048 + 64 + len("user.x") + 40_000
    ArchiveService(leader)

    def create(calls: SystemCalls, name: str) -> None:
        with calls.opened(name, os.O_WRONLY | os.O_CREAT) as file:
            calls.chown(file, USER)

    def fits(host: Machine, name: str, size: int) -> bool:
        def attempt() -> bool:
            try:
                os.setxattr(host.mount_point / name, b"user.x", bytes(size))
            except OSError as error:
                if error.errno != errno.EDQUOT:
                    raise
                return False
            return True

        return libc.start(host, "setfattr", attempt).result()

    def reported() -> list[int]:
        with MountedVolume(other.mount_point) as volume:
            return [usage.metadata_bytes for usage in quotas.report(volume) if usage.id == USER]

    leader.run(create, "first")
    other.run(create, "second")
    assert fits(leader, "first", 40_000)
    world.sleep(COUNTING_DELAY)
    assert libc.start(other, "report", reported).result() == [with_attribute + 2048]
    assert not fits(other, "second", 40_000)
    assert fits(leader, "first", 60_000), "what the total includes must not count twice"
    assert fits(other, "first", 0)
    assert fits(other, "second", 40_000), "freed metadata can be used at once"


@simulated
def test_limits_are_listed_again_only_after_a_change_on_any_node(world: World) -> None:
    leader, other = world.start(1, 1)

    def watch() -> None:
        with (
            ArchivedVolume(str(other.mount_point)) as volume,
            mock.patch.object(volume, "quota_rules", wraps=volume.quota_rules) as listing,
        ):
            assert volume.limits().kinds == ()
            run_command(leader, "quota", "set", leader.mount_point, "--user", USER, LIMIT)
            assert volume.limits().kinds == (QuotaSource.UID,)
            run_command(other, "quota", "set", other.mount_point, "--group", USER, LIMIT)
            assert volume.limits().kinds == (QuotaSource.UID, QuotaSource.GID)
            # The first write takes the quota lock from the node that changed a rule.
            leader.run(SystemCalls.write_file, "first", b"data", syncs=True)
            volume.limits()
            listing.reset_mock()
            leader.run(SystemCalls.write_file, "second", b"data", syncs=True)
            FileMarker(volume)
            listing.assert_not_called()

    libc.start(other, "watch", watch).result()


def let_module_lead(world: World, leader: Machine, client: Machine) -> None:
    """Restart the only member with the kernel module's server."""
    assert client.metrics["cluster"]["leader_is_module"] is False
    leader.unmount()
    imitate_module()
    leader.mount("quorum_slot_nr=auto")
    world.wait_until(lambda: client.metrics["cluster"]["leader_is_module"], "the next leader")


def output_of_failing(world: World, host: Machine, *words: object) -> str:
    """Return what a command prints, which must exit with 1."""
    world.take_new_lines()
    assert start_command(host, *words, host.mount_point).result() == 1
    return "\n".join(line for line in world.take_new_lines() if f"scoutfs {words[0]}: " in line)


@pytest.fixture
def timeless_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept a service's report of any age, because its file has a real timestamp."""
    monkeypatch.setattr("scoutfs.archive.jobs.status.LOCAL_SILENT_AFTER", math.inf)


@pytest.mark.usefixtures("timeless_reports")
@pytest.mark.parametrize("command", [("archive", "status"), ("quota", "report")], ids=" ".join)
@simulated
def test_a_kernel_module_leader_is_named_as_the_reason_why_no_job_runs(world: World, command: tuple[str, str]) -> None:
    leader, client = world.start(1, 1)
    run_command(client, "quota", "set", "--user", USER, client.mount_point, LIMIT)
    if command[0] == "archive":
        init_archive(client)
    let_module_lead(world, leader, client)
    ArchiveService(client)
    world.sleep(5)
    stopped = "the archiver's jobs and the quota totals have stopped"
    assert sum(f"{stopped}: the leader runs the kernel module" in line for line in world.history) == 1
    shown = output_of_failing(world, client, *command)
    assert f"{stopped}, because the leader runs the kernel module" in shown
    assert "systemctl enable" not in shown


@pytest.mark.usefixtures("timeless_reports")
@simulated
def test_jobs_that_were_running_name_a_kernel_module_leader_too(world: World) -> None:
    leader, client = world.start(1, 1)
    init_archive(client, *EAGER)
    service = ArchiveService(client)
    world.wait_until(lambda: service.leads, "the jobs")
    let_module_lead(world, leader, client)
    write_files(client)
    failure = re.compile("copying is failing: .*the leader runs the kernel module")
    world.wait_until(lambda: any(map(failure.search, world.history)), "the message")
    assert "jobs have stopped, because the leader runs the" in output_of_failing(world, client, "archive", "status")


@simulated
def test_a_standby_host_that_unmounts_does_not_report_stopped_jobs(world: World) -> None:
    leader, standby = world.start(1, 1)
    init_archive(leader)
    service = ArchiveService(leader)
    world.wait_until(lambda: service.leads, "the jobs")
    ArchiveService(standby)
    world.sleep(3)
    standby.unmount()
    world.sleep(3)
    assert service.leads
    assert not any("have stopped" in line for line in world.history)


@pytest.mark.usefixtures("timeless_reports")
@simulated
def test_a_running_service_is_not_to_be_started(world: World) -> None:
    [host] = world.start(1)
    run_command(host, "quota", "set", "--user", USER, host.mount_point, LIMIT)
    host.unmount()
    host.mount("quorum_slot_nr=0,local_lock")
    assert "systemctl enable" in output_of_failing(world, host, "quota", "report")
    ArchiveService(host)
    world.sleep(5)
    shown = output_of_failing(world, host, "quota", "report")
    assert "mount one host without local_lock" in shown
    assert "systemctl enable" not in shown
