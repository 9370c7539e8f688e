"""Persistent reservations as the offline tools use them."""

import contextlib
import errno
import itertools
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.mount.options import parse_options
from scoutfs.mount.session import resources
from scoutfs.mount.session.preflight import MountRequest, prepare_volume
from scoutfs.storage import Device, Sharing, SystemIO
from scoutfs.storage.reservations.reservation_rules import PLACEHOLDER, KeyRemoved, Reserved
from scoutfs.storage.reservations.reservations import FenceRecords
from scoutfs.storage.volume import Volume
from scoutfs.tools import fsck
from scoutfs.tools.offline import change_fencing, change_quorum_config, fencing_method, mkfs, prepare_empty_data_device
from tests.reservation_model import Initiator, ModelUnit, Traits, describe_linux_target
from tests.storage import test_reservations
from tests.storage.test_reservations import SLOTS, Mount, Storage, fail, is_reserved

blank, storage = test_reservations.blank, test_reservations.storage


@pytest.mark.parametrize(
    ("options", "is_used", "said"),
    [
        ((), True, "Fencing is built in"),
        (("--fencing", "daemon"), False, ""),
        (("-Q", "2,127.0.0.1,6000"), False, ""),
        (("-Q", "2,192.0.2.1,6001"), False, "several quorum slots are on one host"),
    ],
)
def test_mkfs_decides_whether_to_use_reservations(
    blank: Storage, capsys: pytest.CaptureFixture[str], options: tuple[str, ...], is_used: bool, said: str
) -> None:
    assert blank.mkfs(*options) == 0
    output = capsys.readouterr().out
    assert (said in output, "Fencing" in output) == (True, bool(said))
    assert blank.open().super.uses_reservations == is_used
    assert blank.target.registered() == set()
    assert fsck.main(["-n", *blank.paths]) == 0


@pytest.mark.parametrize("product", ["IBLOCK", "FILEIO"])
def test_the_tools_that_choose_the_fencing_refuse_a_backstore_at_risk(
    blank: Storage, tmp_path: Path, capsys: pytest.CaptureFixture[str], product: str
) -> None:
    blank.target.traits = Traits(sysfs=describe_linux_target(tmp_path / "disk", product))
    is_at_risk = product == "IBLOCK"
    assert blank.mkfs() == is_at_risk
    if is_at_risk:
        assert "AT RISK" in capsys.readouterr().err
        with pytest.raises(ScoutfsError, match="not a ScoutFS volume"):
            blank.open()
        assert blank.mkfs("-f") == 0
    output, warnings = capsys.readouterr()
    assert output.splitlines()[-1].startswith("Fencing is built in")
    assert ("AT RISK" in output, "write_back=false" in warnings) == (is_at_risk, is_at_risk)

    assert blank.mkfs("-f", "--quiet", "--fencing=daemon") == 0
    assert ("write_back=false" in capsys.readouterr().err) == is_at_risk
    tool = Initiator(blank.target, "tool")
    if is_at_risk:
        with pytest.raises(ScoutfsError, match="AT RISK"):
            change_fencing.main(["reservations", *blank.paths], io=tool)
    assert change_fencing.main(["reservations", *["-f"] * is_at_risk, *blank.paths], io=tool) == 0
    assert ("write_back=false" in capsys.readouterr().err) == is_at_risk


def test_mkfs_changes_nothing_if_reservations_are_impossible(
    blank: Storage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert blank.mkfs("--fencing=reservations", io=SystemIO()) == 1
    assert "is a file: use whole SCSI or NVMe devices" in capsys.readouterr().err
    disk = blank.target.disks[os.stat(blank.paths[1]).st_ino]
    disk.keys["tool"], disk.reserved = 9, Reserved.OTHERWISE
    assert blank.mkfs("-f", "--fencing=reservations") == 1
    assert "another program has reserved the device" in capsys.readouterr().err
    disk.reserved = Reserved.FOR_REGISTRANTS
    assert blank.mkfs() == 1
    assert "-f removes their keys" in capsys.readouterr().err
    assert disk.keys == {"tool": 9}
    assert [os.stat(path).st_blocks for path in blank.paths] == [0, 0]


def test_a_foreign_reservation_is_reported(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    class Denied(Initiator):
        def pread(self, fd: int, buffer: memoryview, offset: int) -> int:
            raise OSError(errno.EBADE, os.strerror(errno.EBADE))

    for disk in storage.target.disks.values():
        disk.keys["other"], disk.reserved = 9, Reserved.OTHERWISE
    text = "a persistent reservation denies this host access: 'sg_persist"
    assert storage.mkfs("-f") == 1
    assert text in capsys.readouterr().err
    with pytest.raises(ScoutfsError, match=f"reading .*{text}"):
        storage.open(Denied(storage.target, "a"))


def test_mkfs_removes_keys_only_if_forced_twice(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    mount = Mount(storage, 1, "a")
    assert storage.mkfs("-f") == 1
    assert f"may be mounted on other hosts ({1:016x}): nothing was changed" in capsys.readouterr().err
    assert (storage.target.registered(), mount.key.keep()) == ({1}, False)
    assert storage.mkfs("-ff") == 0
    assert "their keys are removed" in capsys.readouterr().err


def change(storage: Storage, method: str) -> int:
    return change_fencing.main([method, storage.paths[1], storage.paths[0]], io=Initiator(storage.target, "tool"))


@pytest.mark.parametrize(
    ("tool", "left"),
    [
        (lambda storage: storage.mkfs("-ff"), {PLACEHOLDER}),
        (lambda storage: storage.mkfs("-ff", "--fencing=daemon"), set()),
        (lambda storage: change(storage, "daemon"), set()),
    ],
    ids=["mkfs", "mkfs-daemon", "change-fencing"],
)
def test_a_tool_fences_a_forgotten_node(storage: Storage, tool: Callable[[Storage], int], left: set[int]) -> None:
    mount = Mount(storage, 1, "a")
    assert tool(storage) == 0
    with pytest.raises(KeyRemoved):
        mount.key.keep()
    assert storage.target.registered() == left


def replace_data_device(storage: Storage) -> None:
    old = Path(storage.paths[1])
    storage.paths[1] = str(old.with_name(f"data{len(os.listdir(old.parent))}"))
    Path(storage.paths[1]).touch()
    os.truncate(storage.paths[1], 1 << 30)


def frozen_during_a_sweep(storage: Storage) -> Mount:
    """Return a node on host "b" that would blame a missing key on the sweep, and register again."""
    leader, frozen = Mount(storage, 1, "a"), Mount(storage, 2, "b")
    Mount(storage, 3, "c")
    assert leader.key.fence(0, 4, {frozen.rid}) == {3}
    return frozen


def fence_and_leave(storage: Storage) -> None:
    """Leave an unmounted volume with a fenced node on host "b", where a write may still be waiting."""
    leader, victim = Mount(storage, 1, "a"), Mount(storage, 2, "b")
    leader.key.fence(0, victim.rid)
    leader.key.leave()


@pytest.mark.parametrize("was_fenced", [False, True], ids=["frozen", "fenced"])
def test_a_late_write_cannot_reach_a_new_volume(storage: Storage, was_fenced: bool) -> None:
    if was_fenced:
        fence_and_leave(storage)
    else:
        Mount(storage, 2, "b")
    assert storage.mkfs("-f" if was_fenced else "-ff") == 0
    assert is_reserved(storage, "b") == [True, True]
    Mount(storage, 3, "a").key.leave()
    assert is_reserved(storage, "b") == [True, True]
    assert change(storage, "daemon") == 0
    assert storage.target.registered() == set()


@pytest.mark.parametrize(("slot", "status"), [("2,127.0.0.1,6000", 0), ("2,192.0.2.1,6001", 1)])
def test_no_automatic_choice_ends_a_fence(storage: Storage, slot: str, status: int) -> None:
    fence_and_leave(storage)
    assert storage.mkfs("-f", "-Q", slot) == status
    assert is_reserved(storage, "b") == [True, True]
    assert storage.open().super.uses_reservations


def test_kernel_hosts_end_a_fence_only_on_request(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    fence_and_leave(storage)
    assert storage.mkfs("-f", "--kernel-hosts") == 1
    assert "restart those hosts and use --fencing daemon" in capsys.readouterr().err
    assert is_reserved(storage, "b") == [True, True]
    assert storage.mkfs("-f", "--kernel-hosts", "--fencing", "daemon") == 0
    assert "can overwrite the new volume" in capsys.readouterr().err
    assert is_reserved(storage, "b") == [False, False]


@pytest.mark.parametrize("option", ["--kernel-hosts", "--quorum-slot=2,192.0.2.1,6001"])
def test_mkfs_removes_no_key_if_its_options_rule_out_reservations(storage: Storage, option: str) -> None:
    mount = Mount(storage, 2, "b")
    assert storage.mkfs("-ff", option) == 1
    assert (storage.target.registered(), mount.writes()) == ({2}, [True, True])


def reserve_for_b(storage: Storage) -> None:
    """Reserve the first device with the key 2 on host "b"."""
    with Device.open(storage.paths[0], io=Initiator(storage.target, "b")) as device:
        unit = device.logical_unit()
        unit.register("b", 2, replace=False)
        unit.reserve(2)


@pytest.mark.parametrize("devices", [1, 2])
def test_the_old_volume_keeps_the_fence_of_a_failed_mkfs(
    storage: Storage, devices: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths, tool = storage.paths[:devices], Initiator(storage.target, "tool")
    assert mkfs.main(["-Af", *SLOTS, *paths], io=tool) == 0
    reserve_for_b(storage)
    monkeypatch.setattr(fencing_method, "try_fence", lambda unit, key: fail())
    assert mkfs.main(["-Aff", *SLOTS, *paths], io=tool) == 1
    monkeypatch.undo()
    assert storage.target.registered() == {PLACEHOLDER}
    with Volume.open(paths[-1], paths[0] if devices == 2 else None, sharing=Sharing.NONE, io=tool) as volume:
        assert FenceRecords(volume.data, volume.fsid).read().fenced == {2}


def test_mkfs_refuses_a_file_beside_a_reserved_device(storage: Storage, capsys: pytest.CaptureFixture[str]) -> None:
    class WithFile(Initiator):
        def logical_unit(self, fd: int, path: str) -> ModelUnit:
            if path == storage.paths[0]:
                SystemIO().logical_unit(fd, path)
            return super().logical_unit(fd, path)

    mount = Mount(storage, 2, "b")
    assert storage.mkfs("-ff", io=WithFile(storage.target, "tool")) == 1
    assert "restart those hosts and use --fencing daemon" in capsys.readouterr().err
    assert (is_reserved(storage), mount.writes()) == ([True, True], [True, True])


def test_mkfs_overwrites_a_reserved_volume_that_has_lost_its_records(storage: Storage) -> None:
    path, tool = storage.paths[0], Initiator(storage.target, "tool")
    assert mkfs.main(["-Af", *SLOTS, path], io=tool) == 0
    reserve_for_b(storage)
    os.truncate(path, (384 << 20) + (68 << 10))  # the device now ends with the data superblock
    assert mkfs.main(["-Aff", *SLOTS, path], io=tool) == 0
    assert storage.target.registered() == {PLACEHOLDER}


@pytest.mark.long
def test_a_fence_persists_if_mkfs_fails_at_any_point(storage: Storage) -> None:
    for number in itertools.count():
        storage.reset()
        assert storage.mkfs("-f") == 0
        fence_and_leave(storage)
        tool = Mount(storage, 9, "tool", joins=False)
        happened = tool.at_command(number, fail)
        storage.mkfs("-f", io=tool.host)
        assert {disk.reserved for disk in storage.target.disks.values()} == {Reserved.FOR_REGISTRANTS}, number
        if not happened:
            break
    assert number > 20


@pytest.mark.long
def test_no_failed_command_makes_mkfs_overlook_a_node(storage: Storage) -> None:
    for number in itertools.count():
        storage.reset()
        assert storage.mkfs("-f") == 0
        Mount(storage, 2, "b")
        tool = Mount(storage, 9, "tool", joins=False)
        happened = tool.at_command(number, fail)
        if mkfs.main(["-Aff", "-Q", "0,127.0.0.1,6000", storage.paths[0]], io=tool.host) == 0:
            with Device.open(storage.paths[0], io=Initiator(storage.target, "c")) as device:
                assert 2 not in device.logical_unit().read().keys, number
        if not happened:
            break
    assert number > 20


def test_a_node_does_not_trust_the_records_of_a_replaced_volume(storage: Storage) -> None:
    frozen = frozen_during_a_sweep(storage)
    replace_data_device(storage)
    assert storage.mkfs("-ff") == 0
    assert frozen.writes() == [False, False]


def test_a_fenced_node_does_not_take_erased_records_for_empty_ones(storage: Storage) -> None:
    leader, victim = Mount(storage, 1, "a"), Mount(storage, 2, "b")
    leader.key.fence(0, victim.rid)
    leader.volume.data.write(0, bytes(1 << 20))
    assert victim.writes() == [False, False]


@pytest.mark.long
@pytest.mark.parametrize(
    ("is_node_first", "has_new_data"),
    [(False, False), (False, True), (True, True)],
    ids=["during_mkfs", "during_mkfs_with_new_data", "around_mkfs"],
)
def test_no_registration_survives_mkfs(storage: Storage, is_node_first: bool, has_new_data: bool) -> None:
    def register() -> None:
        with contextlib.suppress(ScoutfsError):
            frozen.key.keep()

    def create() -> None:
        assert storage.mkfs("-ff", io=tool.host) == 0

    for number in itertools.count():
        storage.reset()
        assert storage.mkfs("-f") == 0
        frozen, tool = frozen_during_a_sweep(storage), Mount(storage, 9, "tool", joins=False)
        if has_new_data:
            replace_data_device(storage)
        if is_node_first:
            frozen.host.paths.append("new")
            happened = frozen.at_command(number, create)
            register()
        else:
            happened = tool.at_command(number, register)
            create()
        if not happened:
            break
        assert frozen.writes() == [False, False], number
    assert number > 10


def test_a_fence_persists_if_the_last_node_leaves_while_a_tool_has_a_key(storage: Storage) -> None:
    leader = Mount(storage, 1, "a")
    leader.key.fence(0, 2)
    with Device.open(storage.paths[0], writable=True, sharing=Sharing.EXCLUSIVE, io=Initiator(storage.target, "tool")):
        leader.key.leave()
    assert is_reserved(storage) == [True, True]


def test_tools_do_not_accumulate_placeholders(storage: Storage) -> None:
    fence_and_leave(storage)
    assert change_quorum_config.main(["-F", *SLOTS, storage.paths[0]], io=Initiator(storage.target, "tool")) == 0
    assert [disk.keys for disk in storage.target.disks.values()] == [{"a": PLACEHOLDER}] * 2


def test_the_data_device_is_not_replaced_while_a_node_has_a_key(
    storage: Storage, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(prepare_empty_data_device, "is_image", lambda device: False)
    Mount(storage, 1, "a")
    replace_data_device(storage)
    assert prepare_empty_data_device.main(storage.paths, io=Initiator(storage.target, "tool")) == 1
    assert "may be mounted on other hosts" in capsys.readouterr().err


def test_a_new_volume_on_idle_devices_is_not_left_reserved(storage: Storage) -> None:
    assert storage.mkfs("-f") == 0
    Mount(storage, 1, "a").key.leave()
    assert storage.target.registered() == set()


@pytest.mark.parametrize("was_fenced", [False, True])
def test_a_fence_outlasts_the_data_device(storage: Storage, monkeypatch: pytest.MonkeyPatch, was_fenced: bool) -> None:
    monkeypatch.setattr(prepare_empty_data_device, "is_image", lambda device: False)
    if was_fenced:
        fence_and_leave(storage)
    replace_data_device(storage)
    assert prepare_empty_data_device.main(storage.paths, io=Initiator(storage.target, "tool")) == 0
    Mount(storage, 3, "a").key.leave()
    assert is_reserved(storage, "b") == [was_fenced, was_fenced]


@pytest.mark.parametrize("is_tool", [False, True], ids=["leader", "tool"])
def test_a_node_rejoins_unless_a_tool_has_fenced_it(
    storage: Storage, is_tool: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    io = Initiator(storage.target, "b")
    request = MountRequest(storage.paths[1], "/mnt", parse_options(f"metadev_path={storage.paths[0]}"))
    first = resources.NodeResources(prepare_volume(request, "/mnt", print, io=io), 2)
    first.register(print)
    if is_tool:
        first.prepared.volume.close()  # its claim on the shared files would refuse the tool
        assert change(storage, "reservations") == 0
        keys = storage.target.registered()
        with pytest.raises(ScoutfsError, match=r"a tool .* has fenced this node"):
            first.successor(request.options, io, print)
        assert storage.target.registered() == keys
    else:
        Mount(storage, 1, "a").key.fence(0, 2)
        monkeypatch.setattr(resources, "is_shut_down", lambda *_: False)  # that leader has only a key here
        second = first.successor(request.options, io, print)
        assert storage.target.registered() == {1, second.rid}
        second.withdraw()


def test_the_fencing_method_survives_other_changes(storage: Storage) -> None:
    Mount(storage, 1, "a")
    assert change_quorum_config.main(["-F", *SLOTS, storage.paths[0]], io=Initiator(storage.target, "tool")) == 0
    assert storage.target.registered() == {1}
    with open(storage.paths[0], "r+b") as file:
        os.pwrite(file.fileno(), bytes(4096), 0x10000)
    arguments = ["-y", "--offline", "--merge-all-leaves", *storage.paths]
    assert fsck.main(arguments, io=Initiator(storage.target, "tool")) == 1
    assert storage.target.registered() == {PLACEHOLDER}
    assert is_reserved(storage) == [True, True]
    assert storage.open().super.uses_reservations
    for method in ("daemon", "reservations"):
        assert change(storage, method) == 0
        assert storage.target.registered() == set()
        assert storage.open().super.uses_reservations == (method == "reservations")
