"""Reservation commands of NVMe (NVMe 2.0 §7.2 to §7.5), sent with the ioctl NVME_IOCTL_IO_CMD.

A key belongs to a host ID, so it applies to all paths of that host.
"""

import ctypes
import errno
import fcntl
import struct

from scoutfs.storage.reservations.ports import ANSWER_SIZE, CHANGE_TIMEOUT_MS, READ_TIMEOUT_MS, CommandFailed, Failure
from scoutfs.storage.reservations.reservation_rules import Reserved, UnitState

_IOCTL_ID = 0x4E40
_IOCTL_IO_CMD = 0xC0484E43
_COMMAND = struct.Struct("=BBH3I2Q10I")

# Opcodes, each followed by its actions and flags.
_RESERVATION_REGISTER = 0x0D
_REGISTER = 0
_UNREGISTER = 1
_REPLACE = 2
_IGNORE_KEY = 1 << 3
_PERSIST = 3 << 30

_RESERVATION_REPORT = 0x0E
_EXTENDED = 1

_RESERVATION_ACQUIRE = 0x11
_ACQUIRE = 0
_PREEMPT_AND_ABORT = 2

_ALL_REGISTRANTS = 5
"""The reservation type "write exclusive, all registrants"."""

_STATUS_MASK = 0x7FF
"""Mask for the type and code of a status.  The remaining bits are flags, such as Do Not Retry."""

_HOST_ID_INCONSISTENT = 0x18
_RESERVATION_CONFLICT = 0x83
_BUSY_STATUSES = (0x82, 0x303)
_UNSUPPORTED_STATUSES = {0x01: "invalid command opcode", 0x02: "invalid field in command"}
_STATUSES = _UNSUPPORTED_STATUSES | {
    0x04: "data transfer error",
    0x06: "internal error",
    0x07: "command abort requested",
    0x0B: "invalid namespace or format",
    0x0C: "command sequence error",
    0x15: "operation denied",
    _HOST_ID_INCONSISTENT: "host identifier inconsistent format",
    0x1B: "command aborted due to preempt and abort",
    0x20: "namespace is write protected",
    0x82: "namespace not ready",
    _RESERVATION_CONFLICT: "a reservation conflict",
    0x286: "access denied",
    0x300: "internal path error",
    0x301: "asymmetric access persistent loss",
    0x302: "asymmetric access inaccessible",
    0x303: "asymmetric access transition",
    0x360: "controller pathing error",
    0x370: "host pathing error",
    0x371: "command aborted by host",
}


class NvmePort:
    """An open path to an NVMe namespace.  Implements `ports.Port`."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def read(self) -> UnitState:
        """Read the reservation and the keys with the Reservation Report command."""
        report, is_extended = self._report()
        return parse_nvme_state(report, is_extended=is_extended)

    def is_persistent(self) -> bool:
        """Return True if the keys persist through power loss, according to the PTPLS field (NVMe 2.0 §7.5)."""
        report, _ = self._report()
        return report[9] == 1

    def is_standby(self) -> bool:
        """Return False, because an NVMe path that refuses reads refuses reservation commands too."""
        return False

    def caches_writes(self) -> bool:
        """Return False, because Linux learns of the cache by a command that no reservation refuses."""
        return False

    def register(self, key: int, *, replace: bool, persistent: bool) -> None:
        """Register `key`.  With `replace`, fall back to the Replace action if the host already has another key.

        Register is tried first because some devices reject Replace from a host that has no key.
        """
        try:
            self._register(_REGISTER, 0, key, persistent=persistent)
        except CommandFailed as error:
            if not replace or error.failure is not Failure.CONFLICT:
                raise
            self._register(_REPLACE | _IGNORE_KEY, key, key, persistent=persistent)

    def change(self, key: int, new: int, *, persistent: bool) -> None:
        """Replace `key` with `new`, using the Replace action of Reservation Register."""
        self._register(_REPLACE, key, new, persistent=persistent)

    def unregister(self, key: int, *, persistent: bool) -> None:
        """Remove `key`, using the Unregister action of Reservation Register."""
        self._register(_UNREGISTER, key, 0, persistent=persistent)

    def reserve(self, key: int) -> None:
        """Reserve the namespace for all registrants with the Reservation Acquire command."""
        self._change(_RESERVATION_ACQUIRE, _ALL_REGISTRANTS << 8 | _ACQUIRE, key, 0)

    def preempt(self, key: int, victim: int) -> None:
        """Remove the key `victim`, using the Preempt and Abort action of Reservation Acquire."""
        self._change(_RESERVATION_ACQUIRE, _ALL_REGISTRANTS << 8 | _PREEMPT_AND_ABORT, key, victim)

    def _register(self, action: int, key: int, new: int, *, persistent: bool) -> None:
        self._change(_RESERVATION_REGISTER, action | (_PERSIST if persistent else 0), key, new)

    def _change(self, opcode: int, dword10: int, key: int, other_key: int) -> None:
        status, _ = self._send(opcode, struct.pack("<QQ", key, other_key), dword10, 0, CHANGE_TIMEOUT_MS)
        _check(status)

    def _report(self) -> tuple[bytes, bool]:
        """Return the reservation report, and a flag that is True for the extended format (128-bit host IDs)."""
        request = (_RESERVATION_REPORT, bytes(ANSWER_SIZE), ANSWER_SIZE // 4 - 1)
        status, report = self._send(*request, _EXTENDED, READ_TIMEOUT_MS)
        is_extended = status & _STATUS_MASK != _HOST_ID_INCONSISTENT
        if not is_extended:
            status, report = self._send(*request, 0, READ_TIMEOUT_MS)
        _check(status)
        return report, is_extended

    def _send(self, opcode: int, data: bytes, dword10: int, dword11: int, timeout_ms: int) -> tuple[int, bytes]:
        """Send a command, and return its status and the resulting contents of the data buffer."""
        buffer = ctypes.create_string_buffer(data, len(data))
        namespace_id = fcntl.ioctl(self._fd, _IOCTL_ID)
        head = (opcode, 0, 0, namespace_id, 0, 0, 0, ctypes.addressof(buffer), 0, len(data))
        command = bytearray(_COMMAND.pack(*head, dword10, dword11, 0, 0, 0, 0, timeout_ms, 0))
        status = fcntl.ioctl(self._fd, _IOCTL_IO_CMD, command)
        return status, buffer.raw


def parse_nvme_state(report: bytes, *, is_extended: bool) -> UnitState:
    """Decode the data of Reservation Report (NVMe 2.0 §7.5).  Raises OSError if it is incomplete.

    A report may list a host once per controller.  The result contains its key only once, because it is a single
    registration: any of the controllers can remove it, and the reservation ends when the last registration is removed.
    """
    kind, count = struct.unpack_from("<BH", report, 4)
    entry = struct.Struct("<8x24s32x" if is_extended else "<8x16s")
    if (count + 1) * entry.size > len(report):
        raise OSError(errno.EOVERFLOW, "the list of keys is incomplete")
    # An entry holds the key and the host ID.  The key comes first only in the extended format.
    registrations = dict.fromkeys(entry.unpack_from(report, (index + 1) * entry.size)[0] for index in range(count))
    keys = tuple(int.from_bytes(each[:8] if is_extended else each[8:], "little") for each in registrations)
    reserved = {0: Reserved.NOT, _ALL_REGISTRANTS: Reserved.FOR_REGISTRANTS}.get(kind, Reserved.OTHERWISE)
    return UnitState(reserved, keys)


def _check(status: int) -> None:
    """Raise CommandFailed unless the status is a success."""
    if not status:
        return
    code = status & _STATUS_MASK
    text = f"the device reports {_STATUSES.get(code, 'an error')} (NVMe status {code:#x})"
    if code == _RESERVATION_CONFLICT:
        raise CommandFailed(Failure.CONFLICT, text)
    if code in _BUSY_STATUSES:
        raise CommandFailed(Failure.BUSY, text)
    raise CommandFailed(Failure.UNSUPPORTED if code in _UNSUPPORTED_STATUSES else Failure.OTHER, text)
