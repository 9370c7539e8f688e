"""Counts of failed requests."""

import errno

from scoutfs.errors import ScoutfsError
from scoutfs.mount.session.dispatch import RequestErrors
from scoutfs.storage.device import DeviceError


def test_device_error_is_not_reported_as_corruption() -> None:
    logged: list[str] = []
    errors = RequestErrors(lambda level, text: logged.append(text))
    for _ in range(2):
        errors.damaged("read(7)", DeviceError("/dev/a", "reading: Input/output error", errno.EIO))
    assert errors.damage_count == 0
    errors.damaged("read(8)", ScoutfsError("wrong crc", errno.EIO))
    assert errors.damage_count == 1
    assert errors.text() == "damage: wrong crc: 1\ndevice: /dev/a: reading: Input/output error: 2\n"
    assert logged == ["read(7) failed: /dev/a: reading: Input/output error", "read(8) failed: wrong crc"]
