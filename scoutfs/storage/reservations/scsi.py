"""Persistent reservation commands of SCSI (SPC-4 §6.15, §6.16), sent with the ioctl SG_IO."""

import ctypes
import errno
import fcntl
import struct

from scoutfs.storage.reservations.ports import ANSWER_SIZE, CHANGE_TIMEOUT_MS, READ_TIMEOUT_MS, CommandFailed, Failure
from scoutfs.storage.reservations.reservation_rules import Reserved, UnitState

_SG_IO = 0x2285
_SG_HEADER = struct.Struct("@iiBBHIPPPIIiPBBBBHHiII0P")
_NO_DATA = -1
_TO_DEVICE = -2
_FROM_DEVICE = -3

_TEST_UNIT_READY = 0x00
_MODE_SENSE_10 = 0x5A
_CACHING_PAGE = 0x08
_WRITE_CACHE_ENABLED = 0x04

# Opcodes, each followed by its service actions.
_PERSISTENT_RESERVE_IN = 0x5E
_READ_KEYS = 0
_READ_RESERVATION = 1
_REPORT_CAPABILITIES = 2

_PERSISTENT_RESERVE_OUT = 0x5F
_REGISTER = 0
_RESERVE = 1
_PREEMPT = 4
_PREEMPT_AND_ABORT = 5
_REGISTER_AND_IGNORE = 6

_ALL_REGISTRANTS = 7
"""The reservation type "write exclusive, all registrants"."""

_CHECK_CONDITION = 0x02
_RESERVATION_CONFLICT = 0x18
_BUSY_STATUSES = {0x08: "busy", 0x28: "task set full"}
_STATUSES = _BUSY_STATUSES | {0x30: "ACA active", 0x40: "task aborted"}
_HOST_STATUSES = {
    0x01: "there is no connection to the device",
    0x03: "the command has timed out",
    0x04: "the device is gone",
    0x0E: "the connection to the device was interrupted",
    0x0F: "the connection to the device has failed",
}

_ILLEGAL_REQUEST = 0x5
_UNIT_ATTENTION = 0x6
_SENSE_KEYS = {
    0x1: "recovered error",
    0x2: "not ready",
    0x3: "medium error",
    0x4: "hardware error",
    _ILLEGAL_REQUEST: "illegal request",
    _UNIT_ATTENTION: "unit attention",
    0x7: "data protect",
    0xB: "aborted command",
}
_UNSUPPORTED_CODES = {
    0x2000: "invalid command operation code",
    0x2400: "invalid field in CDB",
    0x2600: "invalid field in parameter list",
}
_BUSY_CODES = (0x0401, 0x040A)
_STANDBY = 0x040B
_COMMUNICATION_FAILURE = 0x0800
_SENSE_CODES = _UNSUPPORTED_CODES | {
    0x0400: "logical unit not ready",
    0x0401: "logical unit is becoming ready",
    0x040A: "asymmetric access state transition",
    _STANDBY: "target port in standby state",
    0x040C: "target port in unavailable state",
    _COMMUNICATION_FAILURE: "logical unit communication failure",
    0x1A00: "parameter list length error",
    0x2002: "access denied",
    0x2500: "logical unit not supported",
    0x2700: "write protected",
    0x2900: "power on or reset occurred",
    0x2A03: "reservations preempted",
    0x2A04: "reservations released",
    0x2A05: "registrations preempted",
    0x4400: "internal target failure",
    0x5502: "insufficient reservation resources",
    0x5503: "insufficient resources",
    0x5504: "insufficient registration resources",
}

_CANNOT_SAVE_KEYS = (
    "Linux's target answers like this if it cannot save the keys: with targetcli, create the directory"
    " /etc/rtslib-fb-target/pr on the target"
)


class ScsiPort:
    """An open path to a SCSI logical unit.  Implements `ports.Port`.

    is_linux_target: the unit is served by Linux's SCSI target (LIO)
    """

    def __init__(self, fd: int, *, is_linux_target: bool) -> None:
        self._fd = fd
        self._is_linux_target = is_linux_target

    def read(self) -> UnitState:
        """Send READ RESERVATION and READ KEYS, repeating both if the keys changed in between."""
        while True:
            reservation = self._reserve_in(_READ_RESERVATION)
            keys = self._reserve_in(_READ_KEYS)
            # The first four bytes are the generation, which changes whenever the keys do.
            if keys[:4] == reservation[:4]:
                return parse_scsi_state(keys, reservation)

    def is_persistent(self) -> bool:
        """Return True if the keys persist through power loss, according to the PTPL_A bit (SPC-4 §6.15.4)."""
        return bool(self._reserve_in(_REPORT_CAPABILITIES)[3] & 1)

    def is_standby(self) -> bool:
        """Return True if TEST UNIT READY finds the port in the ALUA state "standby" (SPC-4 §5.15.2.4)."""
        try:
            self._send(struct.pack("B5x", _TEST_UNIT_READY), b"", _NO_DATA, READ_TIMEOUT_MS)
        except CommandFailed as error:
            if error.failure is not Failure.STANDBY:
                raise
            return True
        return False

    def caches_writes(self) -> bool:
        """Return the WCE bit of the caching mode page (SBC-3 §6.5.5)."""
        size = 252
        command = struct.pack(">BxB4xHx", _MODE_SENSE_10, _CACHING_PAGE, size)
        data = self._send(command, bytes(size), _FROM_DEVICE, READ_TIMEOUT_MS)
        page = data[8 + int.from_bytes(data[6:8]) :]  # after the header and the block descriptors
        return len(page) > 2 and page[0] & 0x3F == _CACHING_PAGE and bool(page[2] & _WRITE_CACHE_ENABLED)

    def register(self, key: int, *, replace: bool, persistent: bool) -> None:
        """Register `key` with the REGISTER command or, if `replace` is set, REGISTER AND IGNORE EXISTING KEY."""
        self._reserve_out(_REGISTER_AND_IGNORE if replace else _REGISTER, 0, key, aptpl=persistent)

    def change(self, key: int, new: int, *, persistent: bool) -> None:
        """Replace `key` with `new`, using the REGISTER command."""
        self._reserve_out(_REGISTER, key, new, aptpl=persistent)

    def unregister(self, key: int, *, persistent: bool) -> None:
        """Remove `key` by registering the key 0.  `persistent` (the APTPL bit) also applies to the remaining keys."""
        self._reserve_out(_REGISTER, key, 0, aptpl=persistent)

    def reserve(self, key: int) -> None:
        """Reserve the logical unit for all registrants with the RESERVE command."""
        self._reserve_out(_RESERVE, key, 0, kind=_ALL_REGISTRANTS)

    def preempt(self, key: int, victim: int) -> None:
        """Remove the key `victim` with the PREEMPT AND ABORT command, or with PREEMPT on Linux's target.

        That target attributes every running command to one registrant, at first the one that reserved the unit.  So for
        any other victim, it aborts none of them.  For that one it aborts those of all hosts, and if one is ours, our
        session deadlocks in the target's kernel.
        """
        action = _PREEMPT if self._is_linux_target else _PREEMPT_AND_ABORT
        self._reserve_out(action, key, victim, kind=_ALL_REGISTRANTS)

    def _reserve_in(self, action: int) -> bytes:
        command = struct.pack(">BB5xHx", _PERSISTENT_RESERVE_IN, action, ANSWER_SIZE)
        return self._send(command, bytes(ANSWER_SIZE), _FROM_DEVICE, READ_TIMEOUT_MS)

    def _reserve_out(self, action: int, key: int, action_key: int, *, kind: int = 0, aptpl: bool = False) -> None:
        parameters = struct.pack(">QQ4xB3x", key, action_key, aptpl)
        command = struct.pack(">BBB2xIx", _PERSISTENT_RESERVE_OUT, action, kind, len(parameters))
        self._send(command, parameters, _TO_DEVICE, CHANGE_TIMEOUT_MS)

    def _send(self, command: bytes, data: bytes, direction: int, timeout_ms: int) -> bytes:
        """Send a command, and return the resulting contents of the data buffer.  Raises CommandFailed or OSError."""
        cdb = ctypes.create_string_buffer(command, len(command))
        buffer = ctypes.create_string_buffer(data, len(data))
        sense = ctypes.create_string_buffer(32)
        sizes = (ord("S"), direction, len(cdb), len(sense), 0, len(buffer))
        addresses = map(ctypes.addressof, (buffer, cdb, sense))
        header = bytearray(_SG_HEADER.pack(*sizes, *addresses, timeout_ms, *[0] * 12))
        fcntl.ioctl(self._fd, _SG_IO, header)
        status, _, _, _, host_status, driver_status = _SG_HEADER.unpack(header)[13:19]
        if status or host_status or driver_status:
            raise _failure(command, status, host_status, sense.raw)
        return buffer.raw


def parse_scsi_state(keys: bytes, reservation: bytes) -> UnitState:
    """Decode the data of READ KEYS and READ RESERVATION (SPC-4 §6.15).  Raises OSError if it is incomplete."""
    length = int.from_bytes(keys[4:8], "big")
    if length % 8 or 8 + length > len(keys):
        raise OSError(errno.EOVERFLOW, "the list of keys is incomplete")
    reserved = Reserved.NOT
    if any(reservation[4:8]):
        reserved = Reserved.FOR_REGISTRANTS if reservation[21] == _ALL_REGISTRANTS else Reserved.OTHERWISE
    return UnitState(reserved, struct.unpack_from(f">{length // 8}Q", keys, 8))


def _failure(command: bytes, status: int, host_status: int, sense: bytes) -> CommandFailed:
    # Check the device's status first: some kernels also set a host status for a reservation conflict.
    if status == _RESERVATION_CONFLICT:
        return CommandFailed(Failure.CONFLICT, "the device reports a reservation conflict")
    if status == _CHECK_CONDITION:
        return _sense_failure(command, sense)
    if status:
        name = _STATUSES.get(status, "an error")
        failure = Failure.BUSY if status in _BUSY_STATUSES else Failure.OTHER
        return CommandFailed(failure, f"the device reports {name} (SCSI status {status:#x})")
    text = _HOST_STATUSES.get(host_status, "the host adapter reports an error")
    return CommandFailed(Failure.OTHER, f"{text} (host status {host_status:#x})")


def _sense_failure(command: bytes, sense: bytes) -> CommandFailed:
    """Convert sense data, in descriptor or fixed format, to an exception (SPC-4 §4.5)."""
    is_descriptor_format = sense[0] & 0x7F in (0x72, 0x73)
    if is_descriptor_format:
        key = sense[1] & 0xF
        code = int.from_bytes(sense[2:4])
    else:
        key = sense[2] & 0xF
        code = int.from_bytes(sense[12:14])
    words = ", ".join(filter(None, (_SENSE_KEYS.get(key, "an error"), _SENSE_CODES.get(code))))
    text = f"the device reports {words} (sense {key:x}/{code >> 8:02x}/{code & 0xFF:02x})"
    if key == _UNIT_ATTENTION:
        return CommandFailed(Failure.ATTENTION, text)
    if key == _ILLEGAL_REQUEST and code in _UNSUPPORTED_CODES:
        return CommandFailed(Failure.UNSUPPORTED, text)
    if code in _BUSY_CODES:
        return CommandFailed(Failure.BUSY, text)
    if code == _STANDBY:
        return CommandFailed(Failure.STANDBY, text)
    is_registration = command[0] == _PERSISTENT_RESERVE_OUT and command[1] in (_REGISTER, _REGISTER_AND_IGNORE)
    if is_registration and code == _COMMUNICATION_FAILURE:
        text = f"{text}; {_CANNOT_SAVE_KEYS}"
    return CommandFailed(Failure.OTHER, text)
