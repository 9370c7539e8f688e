"""`scoutfs check-fencing` on two hosts, against a model of SCSI's reservations with faults."""

import hashlib
import io
import itertools
import json
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.storage import Device, Sharing, SystemIO
from scoutfs.storage.reservations.reservation_rules import Reserved
from scoutfs.tools.offline import check_fencing
from tests import reservation_model
from tests.reservation_model import TARGETS, Disk, Initiator, Traits, describe_linux_target
from tests.storage.test_reservations import Mount, Storage


class SeparateInitiator(Initiator):
    """Host whose locks on the files mean nothing to the other one."""

    def lock(self, fd: int, *, exclusive: bool) -> None:
        pass

    def lock_bytes(self, fd: int, offset: int, size: int, *, exclusive: bool) -> None:
        pass


@pytest.fixture
def storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Storage]:
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    storage = Storage(tmp_path)
    yield storage
    storage.reset()


def check(
    storage: Storage,
    host: SystemIO,
    sleep: Callable[[float], None],
    *,
    restart: bool = False,
    timeout: float = 20.0,
    json: bool = True,
) -> int:
    words = [*storage.paths, f"--timeout={timeout}", *["--restart"] * restart, *["--json"] * json]
    return check_fencing.main(words, io=host, sleep=sleep)


def on_two_hosts(
    storage: Storage, second: tuple[str, ...] = ("b1", "b2"), *, seed: int = 0, restart: bool = False
) -> list[int]:
    """Return both exit statuses.  One host runs at a time, and the other one may take over before each command."""
    turn, running, random = threading.Condition(), [0, 1], Random(seed)

    def run(nr: int, paths: tuple[str, ...]) -> int:
        def switch(seconds: float = 0.0) -> None:
            running.reverse()
            turn.notify_all()
            assert turn.wait_for(lambda: running[0] == nr, 60)

        host = SeparateInitiator(storage.target, *paths)
        host.before = lambda: switch() if random.random() < 0.3 else None
        with turn:
            turn.wait_for(lambda: running[0] == nr)
            try:
                return check(storage, host, switch, restart=restart and nr == 0)
            finally:
                running.remove(nr)
                turn.notify_all()

    with ThreadPoolExecutor() as pool:
        statuses = list(pool.map(run, (0, 1), (("a/1",), second)))
    assert storage.target.registered() == set()
    assert {disk.reserved for disk in storage.target.disks.values()} <= {Reserved.NOT}
    return statuses


def start_of(storage: Storage) -> list[bytes]:
    found = []
    for path in storage.paths:
        with Device.open(path, sharing=Sharing.NONE) as device:
            found.append(hashlib.sha256(device.read(0, 1 << 20)).digest())
    return found


def test_good_devices_pass_in_any_order_of_commands(
    storage: Storage, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert storage.mkfs("-q") == 0
    monkeypatch.setattr(check_fencing, "refuse_signatures", lambda device: None)
    before = start_of(storage)
    for seed in range(20):
        assert on_two_hosts(storage, seed=seed) == [0, 0]
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["verdict"], len(result["passed"]), start_of(storage)) == ("works", 5, before)


@pytest.mark.parametrize("traits", [Traits(all_target_ports=("x", "y")), Traits(standby_port="y")])
def test_arrays_with_two_ports_pass(storage: Storage, traits: Traits) -> None:
    storage.target.traits = traits
    for seed in range(3):
        assert on_two_hosts(storage, ("b1-x", "b1-y", "b2-x", "b2-y"), seed=seed) == [0, 0]


def test_a_standby_path_alone_proves_nothing(storage: Storage) -> None:
    storage.target.traits = Traits(standby_port="y")
    assert 0 not in on_two_hosts(storage, ("b1-y",))


@pytest.mark.parametrize(
    ("product", "cache", "cause"),
    [
        ("IBLOCK", "write through", "uses a block backstore"),
        ("shared", "write through", "does not show the type of the backstore 'shared'"),
        ("FILEIO", "write back", "uses fileio with a write cache"),
    ],
)
def test_a_backstore_at_risk_does_not_pass(
    storage: Storage, tmp_path: Path, capsys: pytest.CaptureFixture[str], product: str, cache: str, cause: str
) -> None:
    storage.target.traits = Traits(sysfs=describe_linux_target(tmp_path / "disk", product, cache))
    assert on_two_hosts(storage) == [4, 4]
    for line in capsys.readouterr().out.splitlines():
        assert json.loads(line)["verdict"] == "at_risk"
        assert "works" not in line
        assert line.count(cause) == line.count("write_back=false") == len(storage.paths)


def test_a_backstore_at_risk_is_named_beside_lost_keys(
    storage: Storage, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    storage.target.traits = Traits(ignores_persistence=True, sysfs=describe_linux_target(tmp_path / "disk", "IBLOCK"))
    assert on_two_hosts(storage) == [3, 3]
    assert "write_back=false" in capsys.readouterr().out


def test_the_backstore_of_the_guide_passes(
    storage: Storage, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    storage.target.traits = Traits(sysfs=describe_linux_target(tmp_path / "disk", "FILEIO"))
    assert on_two_hosts(storage) == [0, 0]
    assert "async_io" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("owner", "name", "fault", "text"),
    [
        (Disk, "admits", lambda disk, path: path == "b2" or path in disk.keys, "b2 takes a write although its key"),
        (Disk, "admits", lambda disk, path: path != "b2" and path in disk.keys, "b2 refuses a write although it has"),
        (reservation_model.ModelUnit, "preempt", lambda *_: None, "cannot remove the key"),
        (reservation_model.ModelUnit, "reserve", lambda *_: None, "does not keep it"),
    ],
)
def test_both_hosts_report_faulty_devices(
    storage: Storage,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    owner: type,
    name: str,
    fault: object,
    text: str,
) -> None:
    monkeypatch.setattr(owner, name, fault)
    assert on_two_hosts(storage) == [2, 2]
    assert text in capsys.readouterr().out


def test_two_hosts_with_one_initiator_fail(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    assert on_two_hosts(storage, ("a/1",)) == [2, 2]
    assert "two hosts have the same initiator name (/etc/iscsi/" in capsys.readouterr().out


def test_two_hosts_with_one_host_id_fail(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    storage.target.traits = TARGETS["nvmet"]
    assert on_two_hosts(storage, ("a/2",)) == [2, 2]
    output = capsys.readouterr().out
    assert "two hosts have the same host ID (/etc/nvme/hostid)" in output
    assert "initiator" not in output


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "status", "said", "not_said"),
    [
        ("nvmet", 3, ["(PTPL)"], "APTPL"),
        ("ebs", 0, [], "NOT"),
        ("nvme_specification", 0, [], "NOT"),
        ("spdk", 3, ["(PTPL)"], "NOT"),
        ("targetcli", 2, ["registering a key: logical unit communication failure"], "conflict"),
        ("tgt", 2, ["lacks PREEMPT AND ABORT", "lacks APTPL", "--fencing daemon"], "initiator"),
        ("azure", 2, ["lacks PREEMPT AND ABORT"], "APTPL"),
        ("hyperdisk", 2, ["lacks Preempt and Abort"], "PTPL"),
        ("old_spdk", 2, ["lacks Preempt and Abort", "lacks PTPL"], "host ID"),
    ],
)
def test_both_hosts_report_missing_target_features_and_leave_no_key(
    storage: Storage, capsys: pytest.CaptureFixture[str], target: str, status: int, said: list[str], not_said: str
) -> None:
    storage.target.traits = TARGETS[target]
    for seed in range(10):
        assert on_two_hosts(storage, ("b/1", "b/2"), seed=seed) == [status, status]
        first, second = (json.loads(line)["text"] for line in capsys.readouterr().out.splitlines())
        for text in (first, second):
            assert [words for words in said if words not in text] == []
            assert not_said not in text


@pytest.mark.long
@pytest.mark.parametrize("target", ["nvmet", "targetcli", "tgt"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_at_any_command_leaves_no_key(storage: Storage, target: str, number: int) -> None:
    storage.target.traits = TARGETS[target]
    for moment in itertools.count():
        host, commands = Initiator(storage.target, "a/1"), itertools.count()
        host.before = lambda m=moment, c=commands: signal.raise_signal(number) if next(c) == m else None  # type: ignore[misc]
        try:
            check(storage, host, lambda seconds: None, timeout=0.0)
        except KeyboardInterrupt:
            assert storage.target.registered() == set()
        else:
            assert next(commands) <= moment
            break


@pytest.mark.long
def test_a_host_joining_at_any_point_of_a_failing_check_reports_the_cause(storage: Storage) -> None:
    storage.target.traits = TARGETS["tgt"]
    statuses = set()
    first = SeparateInitiator(storage.target, "a/1")
    second = SeparateInitiator(storage.target, "b/1")
    first.before = lambda: statuses.add(check(storage, second, lambda seconds: None, timeout=0.0))
    assert check(storage, first, lambda seconds: None, timeout=0.0) == 2
    assert (statuses, storage.target.registered()) == ({2}, set())


def test_keys_lost_in_a_restart(storage: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    class Restart(io.StringIO):
        def readline(self, size: int = -1) -> str:  # type: ignore[override]
            for disk in storage.target.disks.values():
                disk.keys.pop("a/1")
                disk.reserved = disk.reserved if disk.keys else Reserved.NOT
            return "\n"

    for stdin, status in ((io.StringIO("\n"), 0), (Restart(), 3)):
        monkeypatch.setattr("sys.stdin", stdin)
        assert on_two_hosts(storage, restart=True) == [status, 0]
    storage.target.traits = Traits(ignores_persistence=True)
    assert on_two_hosts(storage) == [3, 3]


def test_one_host_alone_leaves_no_key(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    assert check(storage, Initiator(storage.target, "a"), lambda seconds: None, timeout=0.0, json=False) == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("No result: no other host has started")
    pauses = itertools.count()

    def interrupt(seconds: float) -> None:
        if next(pauses) == 0:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        check(storage, Initiator(storage.target, "a"), interrupt)
    assert storage.target.registered() == set()
    assert check(storage, SystemIO(), interrupt) == 2


def test_devices_in_use_are_refused(storage: Storage) -> None:
    assert storage.mkfs("-q") == 0
    Mount(storage, 1, "b")
    with pytest.raises(ScoutfsError, match="may be mounted on other hosts"):
        check(storage, Initiator(storage.target, "a"), lambda seconds: None)
    for disk in storage.target.disks.values():
        disk.reserved = Reserved.OTHERWISE
    with pytest.raises(ScoutfsError, match="has keys or a reservation"):
        check(storage, Initiator(storage.target, "a"), lambda seconds: None)
    assert storage.target.registered() == {1}
