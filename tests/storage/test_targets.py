"""Tools and nodes on models of targets that differ from the standard; tests/hosts/targets.py has real ones."""

import errno
import itertools
import os
from collections.abc import Callable
from dataclasses import replace

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.storage.reservations.reservation_rules import (
    PLACEHOLDER,
    KeyRemoved,
    ReservationConflict,
    ReservationError,
    Reserved,
    Visitor,
    register_paths,
    reserve,
    try_fence,
)
from scoutfs.tools import fsck
from scoutfs.tools.offline import prepare_empty_data_device
from tests.reservation_model import TARGETS, Initiator, Traits
from tests.storage import test_reservations
from tests.storage.test_reservation_tools import change
from tests.storage.test_reservations import Mount, Storage, fail, is_reserved

blank, storage = test_reservations.blank, test_reservations.storage

CAN_FENCE = pytest.mark.parametrize("target", ["nvmet", "ebs", "spdk", "nvme_specification"])
CANNOT_FENCE = pytest.mark.parametrize(
    ("target", "cause"),
    [
        ("targetcli", "logical unit communication failure"),
        ("tgt", "lacks PREEMPT AND ABORT"),
        ("azure", "lacks PREEMPT AND ABORT"),
        ("hyperdisk", "lacks Preempt and Abort"),
        ("old_spdk", "lacks Preempt and Abort"),
    ],
)


@CAN_FENCE
def test_the_fence_that_mkfs_promises_works(blank: Storage, capsys: pytest.CaptureFixture[str], target: str) -> None:
    blank.target.traits = TARGETS[target]
    assert blank.mkfs() == 0
    assert "Fencing is built in" in capsys.readouterr().out
    assert blank.target.registered() == set()

    leader, victim = Mount(blank, 1, "a/1", "a/2"), Mount(blank, 2, "b/1", "b/2")
    assert victim.writes() == [True, True]
    leader.key.fence(0, 2)
    assert (leader.writes(), victim.writes()) == ([True, True], [False, False])
    Mount(blank, 3, "b/1", "b/2", dead=2).key.leave()
    leader.key.leave()
    assert blank.target.registered() == set()


@CANNOT_FENCE
def test_mkfs_promises_no_fence_that_fails(
    blank: Storage, capsys: pytest.CaptureFixture[str], target: str, cause: str
) -> None:
    blank.target.traits = TARGETS[target]
    assert blank.mkfs("--fencing=reservations") == 1
    assert cause in capsys.readouterr().err
    assert blank.mkfs() == 0
    verdict = capsys.readouterr().out.splitlines()[-1]
    assert verdict.startswith("Fencing is not built in")
    assert cause in verdict
    assert "scoutfs-fenced" in verdict
    assert not blank.open().super.uses_reservations
    assert blank.target.registered() == set()


@CANNOT_FENCE
def test_change_fencing_tries_the_fence(blank: Storage, target: str, cause: str) -> None:
    assert blank.mkfs("--fencing=daemon") == 0
    blank.target.traits = TARGETS[target]
    with pytest.raises(ScoutfsError, match=cause):
        change(blank, "reservations")
    assert not blank.open().super.uses_reservations
    assert blank.target.registered() == set()


def test_a_new_data_device_must_support_fencing(
    storage: Storage, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def prepare() -> int:
        return prepare_empty_data_device.main(storage.paths, io=Initiator(storage.target, "tool"))

    monkeypatch.setattr(prepare_empty_data_device, "is_image", lambda device: False)
    os.truncate(storage.paths[1], 0)
    os.truncate(storage.paths[1], 1 << 30)
    storage.target.traits = TARGETS["tgt"]
    assert prepare() == 1
    assert "lacks PREEMPT AND ABORT" in capsys.readouterr().err
    assert storage.target.registered() == set()

    storage.target.traits = Traits()
    disk = storage.target.disks[os.stat(storage.paths[1]).st_ino]
    disk.keys["other"], disk.reserved = 9, Reserved.FOR_REGISTRANTS
    assert prepare() == 1
    assert (disk.keys, os.stat(storage.paths[1]).st_blocks) == ({"other": 9}, 0)
    disk.keys["other"] = PLACEHOLDER
    assert prepare() == 0
    assert storage.target.registered() == {PLACEHOLDER}


def test_only_the_response_to_a_registrant_shows_that_a_fence_works(storage: Storage) -> None:
    host = Initiator(storage.target, "a")
    unit = storage.open(host).data.logical_unit()
    with pytest.raises(ReservationConflict):
        try_fence(unit, 1)
    unit.register("a", 1, replace=False)
    try_fence(unit, 1)
    commands = itertools.count()
    host.before = lambda: fail() if next(commands) == 0 else None
    with pytest.raises(ReservationError, match="no connection"):
        try_fence(unit, 1)


def test_a_reservation_conflict_is_an_error_unless_the_key_is_admitted(storage: Storage) -> None:
    unit = storage.open(Initiator(storage.target, "a")).data.logical_unit()
    unit.register("a", 1, replace=False)
    storage.target.disks[os.stat(storage.paths[1]).st_ino].reserved = Reserved.OTHERWISE
    with pytest.raises(ReservationConflict):
        reserve(unit, 1)


def repair(storage: Storage) -> int:
    with open(storage.paths[0], "r+b") as file:
        os.pwrite(file.fileno(), bytes(4096), 0x10000)
    return fsck.main(["-y", "--offline", "--merge-all-leaves", *storage.paths], io=Initiator(storage.target, "tool"))


@pytest.mark.parametrize(
    ("tool", "status"),
    [(repair, 1), (lambda storage: change(storage, "reservations"), 0), (lambda storage: storage.mkfs("-ff"), 0)],
    ids=["fsck", "change-fencing", "mkfs"],
)
def test_a_tool_takes_over_the_reservation_of_a_crashed_host(
    storage: Storage, tool: Callable[[Storage], int], status: int
) -> None:
    storage.target.traits = TARGETS["nvmet"]
    crashed = Mount(storage, 1, "a/1")
    assert tool(storage) == status
    assert storage.target.registered() <= {PLACEHOLDER}
    with pytest.raises(KeyRemoved):
        crashed.key.keep()


def test_a_lone_host_keeps_the_reservation_of_an_array_that_registers_all_ports(storage: Storage) -> None:
    storage.target.traits = Traits(all_target_ports=("x", "y"))
    mount = Mount(storage, 1, "a-x", "a-y")
    for unit in (mount.volume.meta.logical_unit(), mount.volume.data.logical_unit()):
        register_paths(unit, 1, from_scratch=True)
        assert unit.read().admits(1)


def test_two_nodes_reserve_at_the_same_time(storage: Storage) -> None:
    storage.target.traits = TARGETS["nvmet"]
    for number, first, second in test_reservations.pairs(storage):
        storage.target.lose_keys()
        happened = first.at_command(number, second.key.keep)
        first.key.keep()
        if not happened:
            break
    assert number > 10


@CAN_FENCE
def test_the_reservation_persists_while_the_only_nvme_host_reregisters(storage: Storage, target: str) -> None:
    storage.target.traits = TARGETS[target]
    Mount(storage, 1, "a/1", "a/2")
    mount, seen = Mount(storage, 2, "a/1", "a/2", joins=False), set()
    mount.host.before = lambda: seen.update(disk.reserved for disk in storage.target.disks.values())
    Visitor(2, mount.volume.meta.logical_unit()).exclude_others()
    assert seen == {Reserved.FOR_REGISTRANTS}


def test_a_host_beyond_the_key_limit_gets_the_reason(storage: Storage) -> None:
    storage.target.traits = replace(TARGETS["spdk"], max_keys=2)
    first, second = Mount(storage, 1, "a"), Mount(storage, 2, "b")
    with pytest.raises(ScoutfsError, match="insufficient registration resources"):
        Mount(storage, 3, "c")
    assert first.writes() == second.writes() == [True, True]


def test_a_failed_change_keeps_the_placeholder_of_another_path(storage: Storage) -> None:
    disk = storage.target.disks[os.stat(storage.paths[1]).st_ino]
    for number in range(12):
        disk.keys, disk.reserved = {"a1": PLACEHOLDER}, Reserved.FOR_REGISTRANTS
        mount = Mount(storage, 1, "a1", "a2", joins=False)
        visitor = Visitor(1, mount.volume.data.logical_unit())
        visitor.enter()
        mount.at_command(number, fail)
        visitor.leave()
        assert disk.keys["a1"] == PLACEHOLDER


def test_keys_that_cannot_be_preempted_are_left_to_the_administrator(storage: Storage) -> None:
    Mount(storage, 1, "a")
    storage.target.traits = TARGETS["azure"]
    with pytest.raises(ScoutfsError, match=r"lacks PREEMPT AND ABORT.* if no host uses .* --clear"):
        change(storage, "daemon")
    assert is_reserved(storage) == [True, True]


def test_advice_on_nvme_names_its_tools(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    class Denied(Initiator):
        def pread(self, fd: int, buffer: memoryview, offset: int) -> int:
            raise OSError(errno.EBADE, os.strerror(errno.EBADE))

    storage.target.traits = TARGETS["nvmet"]
    for disk in storage.target.disks.values():
        disk.keys["other"], disk.reserved = 9, Reserved.OTHERWISE
    assert storage.mkfs("-f", "--fencing=reservations") == 1
    texts = [capsys.readouterr().err]
    for refused in (lambda: Mount(storage, 1, "a"), lambda: storage.open(Denied(storage.target, "a"))):
        with pytest.raises(ScoutfsError) as raised:
            refused()
        texts.append(str(raised.value))
    assert [text for text in texts if "'nvme resv-report" not in text or "sg_persist" in text] == []
