"""Commands and answers of SCSI and NVMe devices at the ioctls of Linux, and the devices in sysfs."""

import contextlib
import ctypes
import fcntl
import struct
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.storage.reservations.logical_units import LogicalUnit, NoReservations, unit_in
from scoutfs.storage.reservations.nvme import parse_nvme_state
from scoutfs.storage.reservations.protocols import NVME, SCSI
from scoutfs.storage.reservations.reservation_rules import (
    NotSupported,
    ReservationConflict,
    ReservationError,
    Reserved,
    UnitState,
)
from scoutfs.storage.reservations.scsi import parse_scsi_state
from tests.reservation_model import describe_linux_target

ScsiAnswer = tuple[int, int, str]
"""Status, host status, and sense data in hexadecimal."""

GOOD: ScsiAnswer = (0, 0, "")
CONFLICT: ScsiAnswer = (0x18, 0, "")
ATTENTION: ScsiAnswer = (2, 0, "700006000000000a000000002a05")
INVALID_FIELD: ScsiAnswer = (2, 0, "700005000000000a000000002400")
TRANSITION: ScsiAnswer = (2, 0, "700002000000000a00000000040a")
STANDBY: ScsiAnswer = (2, 0, "700002000000000a00000000040b")
CANNOT_SAVE: ScsiAnswer = (2, 0, "700002000000000a000000000800")


class Kernel:
    """The ioctls of a device.  It gives the prepared answers in turn, and then repeats the last one.

    sent: for SCSI each CDB with its data, for NVMe each opcode with the dwords 10 and 11 and the first 16 bytes of data
    """

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory, self._monkeypatch = directory, monkeypatch
        self.sent: list[str] = []
        self.pauses: list[float] = []
        self.returned = b""
        """The data with which a SCSI device answers."""
        monkeypatch.setattr(time, "sleep", self.pauses.append)

    def scsi(self, *answers: ScsiAnswer) -> LogicalUnit:
        def ioctl(fd: int, request: int, header: bytearray) -> int:
            # struct sg_io_hdr of scsi/sg.h
            cdb_size, size, data, cdb, sense = struct.unpack_from("=8xB3xIQQQ", header)
            status, host_status, sense_data = answers[min(len(self.sent), len(answers) - 1)]
            self.sent.append(f"{ctypes.string_at(cdb, cdb_size).hex()} {ctypes.string_at(data, size).hex()}")
            ctypes.memmove(data, self.returned, min(size, len(self.returned)))
            ctypes.memmove(sense, bytes.fromhex(sense_data), len(sense_data) // 2)
            struct.pack_into("=B3xH", header, 64, status, host_status)
            return 0

        return self._unit("device/scsi_disk", ioctl)

    def nvme(self, *statuses: int) -> LogicalUnit:
        def ioctl(fd: int, request: int, command: bytearray | None = None) -> int:
            if command is None:
                return 1  # the ID of the namespace
            # struct nvme_passthru_cmd of linux/nvme_ioctl.h
            opcode, data, dword10, dword11 = struct.unpack_from("=B23xQ8xII", command)
            status = statuses[min(len(self.sent), len(statuses) - 1)]
            self.sent.append(f"{opcode:02x} {dword10:08x} {dword11:x} {ctypes.string_at(data, 16).hex()}")
            return status

        return self._unit("nsid", ioctl)

    def _unit(self, entry: str, ioctl: Callable[..., int]) -> LogicalUnit:
        (self._directory / entry).mkdir(parents=True)
        self._monkeypatch.setattr(fcntl, "ioctl", ioctl)
        return unit_in(self._directory, -1, "disk")


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Kernel:
    return Kernel(tmp_path / "disk", monkeypatch)


def send_each_command(unit: LogicalUnit) -> None:
    unit.register("disk", 1, replace=False)
    unit.register("disk", 1, replace=True)
    unit.change("disk", 1, 2)
    unit.unregister("disk", 2)
    unit.reserve(1)
    unit.preempt(1, 2)


def test_scsi_commands(kernel: Kernel) -> None:
    """SPC-4 §6.16."""
    send_each_command(kernel.scsi(GOOD))
    assert kernel.sent == [
        f"5f000000000000001800 {0:016x}{1:016x}0000000001000000",
        f"5f060000000000001800 {0:016x}{1:016x}0000000001000000",
        f"5f000000000000001800 {1:016x}{2:016x}0000000001000000",
        f"5f000000000000001800 {2:016x}{0:016x}0000000001000000",
        f"5f010700000000001800 {1:016x}{0:016x}0000000000000000",
        f"5f050700000000001800 {1:016x}{2:016x}0000000000000000",
    ]


@pytest.mark.parametrize(
    ("vendor", "wwid", "action"),
    [("LIO-ORG ", "naa.6123456", 4), ("OTHER   ", "naa.6001405", 4), ("OTHER   ", "naa.6123456", 5)],
)
def test_linuxs_target_is_not_asked_to_abort(kernel: Kernel, tmp_path: Path, vendor: str, wwid: str, action: int):
    unit = kernel.scsi(GOOD)
    (tmp_path / "disk/device/vendor").write_text(f"{vendor}\n")
    (tmp_path / "disk/device/wwid").write_text(f"{wwid}{0:025}\n")
    unit.preempt(1, 2)
    assert kernel.sent == [f"5f0{action}0700000000001800 {1:016x}{2:016x}0000000000000000"]


def test_the_backstore_of_a_multipath_device_is_that_of_its_paths(tmp_path: Path) -> None:
    for name in ("dm", "mq"):
        (tmp_path / name).mkdir()
    describe_linux_target(tmp_path / "slaves/sda", "IBLOCK")
    assert unit_in(tmp_path, -1, "disk").backstore_risk().startswith("disk: Linux's SCSI target uses a block backstore")


def test_nvme_commands(kernel: Kernel) -> None:
    """NVMe 2.0 §7.2 and §7.3."""
    send_each_command(kernel.nvme(0, 0x4083, 0))
    zero, one, two = (key.to_bytes(8, "little").hex() for key in range(3))
    assert kernel.sent == [
        f"0d c0000000 0 {zero}{one}",
        f"0d c0000000 0 {zero}{one}",
        f"0d c000000a 0 {one}{one}",
        f"0d c0000002 0 {one}{two}",
        f"0d c0000001 0 {two}{zero}",
        f"11 00000500 0 {one}{zero}",
        f"11 00000502 0 {one}{two}",
    ]


@pytest.mark.parametrize(
    ("answers", "kind", "text"),
    [
        ([ATTENTION, CONFLICT], ReservationConflict, "reports a reservation conflict$"),
        ([(0x18, 0x11, "")], ReservationConflict, "reports a reservation conflict$"),
        ([ATTENTION, INVALID_FIELD], NotSupported, r"illegal request, invalid field in CDB \(sense 5/24/00\)$"),
        ([(2, 0, "72052000")], NotSupported, "invalid command operation code"),
        ([(2, 0, "72055504")], ReservationError, "insufficient registration resources"),
        ([(2, 0, "72049901")], ReservationError, r"reports hardware error \(sense 4/99/01\)$"),
        ([CANNOT_SAVE], ReservationError, r"not ready, logical unit communication failure \(sense 2/08/00\)$"),
        ([ATTENTION], ReservationError, "unit attention, registrations preempted"),
        ([(8, 0, "")], ReservationError, "reports busy"),
        ([(0, 3, ""), CONFLICT], ReservationError, "the command has timed out"),
    ],
)
def test_scsi_errors_are_described_in_words(kernel: Kernel, answers: list[ScsiAnswer], kind: type, text: str) -> None:
    with pytest.raises(ReservationError, match=text) as raised:
        kernel.scsi(*answers).preempt(1, 2)
    assert raised.type is kind


@pytest.mark.parametrize(
    ("status", "kind", "text"),
    [
        (0x4083, ReservationConflict, r"reports a reservation conflict \(NVMe status 0x83\)"),
        (0x4001, NotSupported, "invalid command opcode"),
        (0x6002, NotSupported, "invalid field in command"),
        (0x0006, ReservationError, "internal error"),
        (0x0102, ReservationError, r"reports an error \(NVMe status 0x102\)"),
    ],
)
def test_nvme_errors_are_described_in_words(kernel: Kernel, status: int, kind: type, text: str) -> None:
    with pytest.raises(ReservationError, match=text) as raised:
        kernel.nvme(status).preempt(1, 2)
    assert raised.type is kind


def test_a_command_is_repeated_after_unit_attentions(kernel: Kernel) -> None:
    kernel.scsi(ATTENTION, ATTENTION, GOOD).preempt(1, 2)
    assert (len(kernel.sent), kernel.pauses) == (3, [])


@pytest.mark.parametrize("answer", [TRANSITION, (0x08, 0, ""), (0x28, 0, "")])
def test_a_busy_device_gets_some_seconds(kernel: Kernel, answer: ScsiAnswer) -> None:
    with pytest.raises(ReservationError, match="the device reports"):
        kernel.scsi(answer).preempt(1, 2)
    assert 6 < sum(kernel.pauses) < 10


def test_a_fence_outlasts_a_takeover(kernel: Kernel) -> None:
    kernel.scsi(*[TRANSITION] * 20, ATTENTION, GOOD).preempt(1, 2)
    assert sum(kernel.pauses) > 1


def test_one_busy_path_does_not_hold_up_the_writes_for_long(kernel: Kernel) -> None:
    with pytest.raises(ReservationError):
        kernel.scsi(TRANSITION).register("disk", 1, replace=True)
    assert 0 < sum(kernel.pauses) < 0.5


def test_a_busy_answer_does_not_hide_a_conflict(kernel: Kernel) -> None:
    with pytest.raises(ReservationConflict):
        kernel.scsi(TRANSITION, CONFLICT).register("disk", 1, replace=False)


def test_only_a_standby_path_may_fail_a_write(kernel: Kernel) -> None:
    unit = kernel.scsi(STANDBY, GOOD)
    assert unit.takes_write("no such path") is None
    assert kernel.sent == ["000000000000 "]
    with pytest.raises(ReservationError, match="writing through"):
        unit.takes_write("no such path")


@pytest.mark.parametrize(
    ("has_cache", "assumed", "is_refused"),
    [(True, "write through", True), (True, "write back", False), (False, "write through", False)],
)
def test_a_cache_that_linux_would_not_flush_is_refused(
    kernel: Kernel, tmp_path: Path, has_cache: bool, assumed: str, is_refused: bool
) -> None:
    """SPC-4 §7.5.4, with one block descriptor."""
    unit = kernel.scsi(GOOD)
    kernel.returned = bytes.fromhex("0022000000000008") + bytes(8) + bytes([0x88, 0x12, 4 * has_cache])
    (tmp_path / "disk/queue").mkdir()
    (tmp_path / "disk/queue/write_cache").write_text(f"{assumed}\n")
    with pytest.raises(ReservationError, match="never flush") if is_refused else contextlib.nullcontext():
        unit.check_cache()
    assert (tmp_path / "disk/device/rescan").exists() == is_refused


@pytest.mark.parametrize(("uuid", "is_whole"), [("mpath-3600", True), ("part1-mpath-3600", False), ("LVM-x", False)])
def test_multipath_without_request_queues(tmp_path: Path, uuid: str, is_whole: bool) -> None:
    for name in ("dm", "slaves/nvme0n1"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "dm/uuid").write_text(f"{uuid}\n")
    with contextlib.nullcontext() if is_whole else pytest.raises(NoReservations):
        unit_in(tmp_path, -1, "disk")


def test_a_target_that_cannot_save_keys_is_recognized(kernel: Kernel) -> None:
    """The first attempt has registered the key, so the second one is a conflict."""
    with pytest.raises(ReservationError, match=r"communication failure .* /etc/rtslib-fb-target/pr on the target$"):
        kernel.scsi(ATTENTION, CANNOT_SAVE, CONFLICT).register("disk", 1, replace=False)


@pytest.mark.parametrize(
    ("answer", "aptpl_bits"), [(INVALID_FIELD, {"01", "00"}), (CANNOT_SAVE, {"01"}), (CONFLICT, {"01"})]
)
def test_persistence_is_given_up_only_if_it_is_not_supported(
    kernel: Kernel, answer: ScsiAnswer, aptpl_bits: set[str]
) -> None:
    with pytest.raises(ReservationError):
        kernel.scsi(answer).register("disk", 1, replace=True)
    assert {command[-8:-6] for command in kernel.sent} == aptpl_bits


def test_nvme_replaces_a_key_only_after_a_conflict(kernel: Kernel) -> None:
    with pytest.raises(ReservationError, match="internal error"):
        kernel.nvme(0x6).register("disk", 1, replace=True)
    assert {command.split()[1] for command in kernel.sent} == {"c0000000"}


@pytest.mark.parametrize(("status", "forms"), [(0x4018, ["1", "0"]), (0x4002, ["1"])])
def test_the_short_report_is_requested_only_for_a_short_host_id(kernel: Kernel, status: int, forms: list[str]) -> None:
    with pytest.raises(NotSupported, match="invalid field") if len(forms) == 1 else contextlib.nullcontext():
        assert kernel.nvme(status, 0).read() == UnitState(Reserved.NOT, ())
    assert [command.split()[2] for command in kernel.sent] == forms


def test_device_responses() -> None:
    keys = bytes.fromhex("00000005 00000010 0000000000000001 0123456789abcdef")
    reservation = bytes.fromhex("00000005 00000010 0000000000000000 00000000 00 07 0000")
    both = UnitState(Reserved.FOR_REGISTRANTS, (1, 0x0123456789ABCDEF))
    assert parse_scsi_state(keys, reservation) == both
    assert parse_scsi_state(keys, reservation[:21] + b"\x05\0\0").reserved is Reserved.OTHERWISE
    assert parse_scsi_state(bytes(8), bytes(24)) == UnitState(Reserved.NOT, ())
    with pytest.raises(OSError, match="incomplete"):
        parse_scsi_state(keys[:-8], reservation)

    head = bytes.fromhex("05000000 05 0200")
    short = head.ljust(24, b"\0") + b"".join(struct.pack("<16xQ", key) for key in both.keys)
    extended = head.ljust(64, b"\0") + b"".join(struct.pack("<8xQ48x", key) for key in both.keys)
    assert parse_nvme_state(short, is_extended=False) == parse_nvme_state(extended, is_extended=True) == both


def test_a_report_with_several_controllers_of_a_host_lists_its_key_once() -> None:
    head = bytes.fromhex("05000000 05 0300")
    entries = [(1, b"a", 7), (2, b"b", 7), (3, b"a", 7)]
    short = head.ljust(24, b"\0") + b"".join(struct.pack("<H6x8sQ", *entry) for entry in entries)
    extended = head.ljust(64, b"\0") + b"".join(struct.pack("<H6xQ16s32x", nr, key, host) for nr, host, key in entries)
    assert parse_nvme_state(short, is_extended=False).keys == (7, 7)
    assert parse_nvme_state(extended, is_extended=True).keys == (7, 7)


@pytest.mark.parametrize(
    ("entries", "refusal"),
    [
        (["device/scsi_disk"], ""),
        (["nsid"], ""),
        (["dm", "mq", "slaves/sda"], ""),
        (["partition"], "is a partition"),
        (["dm", "slaves/sda"], "is a logical volume"),
        (["mq", "loop"], "is neither"),
    ],
)
def test_kinds_of_devices(tmp_path: Path, entries: list[str], refusal: str) -> None:
    for entry in entries:
        (tmp_path / entry).mkdir(parents=True)
    with pytest.raises(NoReservations, match=refusal) if refusal else contextlib.nullcontext():
        unit_in(tmp_path, -1, "disk")


@pytest.mark.parametrize(
    "files",
    [
        ["nsid", "device/hostid"],
        ["nsid", "device/nvme0/hostid", "device/nvme1/hostid"],
        ["dm", "mq", "slaves/nvme0n1/nsid", "slaves/nvme0n1/device/hostid"],
    ],
    ids=["controller", "native_multipath", "device_mapper"],
)
def test_an_nvme_host_is_identified_by_its_host_id(tmp_path: Path, files: list[str]) -> None:
    host_id = "4c4c4544-0034-5310-8052-b4c04f4b4d32"
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{host_id}\n")
    unit = unit_in(tmp_path, -1, "disk")
    assert (unit.initiators(), unit.vocabulary()) == ({host_id}, NVME)


def test_an_iscsi_host_is_identified_by_its_initiator_name(tmp_path: Path) -> None:
    disk = tmp_path / "session1/target2:0:0/2:0:0:0/block/sda"
    (disk / "device/scsi_disk").mkdir(parents=True)
    (tmp_path / "session1/iscsi_session/session1").mkdir(parents=True)
    (tmp_path / "session1/iscsi_session/session1/initiatorname").write_text("iqn.2026-01.test:a\n")
    unit = unit_in(disk, -1, "disk")
    assert (unit.initiators(), unit.vocabulary()) == ({"iqn.2026-01.test:a"}, SCSI)
