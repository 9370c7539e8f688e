"""The choice between persistent reservations and the fence daemon, for `mkfs.scoutfs` and `scoutfs change-fencing`."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import sys
from collections.abc import Mapping, Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import SlotAddress
from scoutfs.storage import Device
from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.reservations.reservation_rules import (
    ReservationError,
    Reserved,
    reserved_otherwise,
    try_fence,
)

RESERVATIONS = "reservations"
DAEMON = "daemon"
AUTO = "auto"


def choose_method(
    wanted: str, devices: Sequence[Device], slots: Mapping[int, SlotAddress], *, force: bool, has_kernel_hosts: bool
) -> tuple[str, str]:
    """Choose the fencing method of a new volume.  Return (method, message for the user or "").

    The caller must have claimed the devices exclusively.  If nodes of a previous volume have reserved them, `force` is
    required, and those nodes lose their keys.  Their writes may still be in flight, so the devices then stay reserved,
    unless `wanted` is the daemon.  Raises ScoutfsError.
    """
    visitors = [device.visitor for device in devices if device.visitor]
    for visitor in visitors:
        if visitor.is_reserved():
            if not force:
                text = "hosts have reserved the device: if none of them needs its contents, -f removes their keys"
                raise ScoutfsError(f"{visitor.unit.name}: {text}", errno.EBUSY)
            visitor.exclude_others()
            text = "hosts had reserved the device: their keys are removed, and nodes that still use it will fail"
            print(f"warning: {visitor.unit.name}: {text}", file=sys.stderr)
    method, note = _select(wanted, devices, slots, has_kernel_hosts)
    if method == DAEMON and stays_reserved(devices):
        text = "the reservation ends, so a frozen host of the old volume can overwrite the new volume"
        print(f"warning: {text}: restart any such host before you mount", file=sys.stderr)
        for visitor in visitors:
            visitor.stays_reserved = False  # its nodes register no keys, so they could not write
    return method, note


def _select(
    wanted: str, devices: Sequence[Device], slots: Mapping[int, SlotAddress], has_kernel_hosts: bool
) -> tuple[str, str]:
    if wanted == DAEMON:
        return DAEMON, ""
    addresses = [slot.address for slot in slots.values()]
    is_local = any(ipaddress.ip_address(address).is_loopback for address in addresses)
    has_file = not all(device.is_block_device or device.visitor for device in devices)
    if wanted == AUTO and (is_local or has_file or has_kernel_hosts) and not stays_reserved(devices):
        return DAEMON, ""
    if has_kernel_hosts:
        obstacle = "--kernel-hosts rules out reservations"
    elif len(set(addresses)) < len(addresses):
        obstacle = "several quorum slots are on one host, which has only one key"
    else:
        obstacle = try_reservations(devices)
    if not obstacle:
        but = ", but your data is AT RISK: see the warning" if backstore_warnings(devices) else ""
        return (
            RESERVATIONS,
            f"Fencing is built in, by persistent reservations{but}. For the kernel module, use --kernel-hosts.",
        )
    if wanted == RESERVATIONS:
        raise no_reservations(obstacle)
    if stays_reserved(devices):
        text = f"the reservation that keeps out the hosts of the old volume would end, because {obstacle}"
        raise ScoutfsError(f"{text}: correct that, or restart those hosts and use --fencing daemon", errno.EBUSY)
    remedy = "For several hosts, set up scoutfs-fenced(8), or use devices that pass 'scoutfs check-fencing DEVICES'."
    return DAEMON, f"Fencing is not built in: {obstacle}. {remedy}"


def stays_reserved(devices: Sequence[Device]) -> bool:
    """Return True if any of the devices has a reservation that must outlast the tool."""
    return any(device.visitor and device.visitor.stays_reserved for device in devices)


def try_reservations(devices: Sequence[Device]) -> str:
    """Test fencing by persistent reservations on the devices.  Return why it does not work, or "" if it does.

    The caller must have claimed the devices exclusively.  The test removes all other hosts' keys, and the devices stay
    reserved until they are closed.
    """
    try:
        for unit in [device.logical_unit() for device in devices]:
            state = unit.read()
            if state.keys and state.reserved is not Reserved.FOR_REGISTRANTS:
                return reserved_otherwise(unit)
        for visitor in filter(None, (device.visitor for device in devices)):
            visitor.exclude_others()
            try_fence(visitor.unit, visitor.key)
    except NoReservations as error:
        return str(error)
    except ReservationError as error:
        return f"persistent reservations do not work on {error}"
    return ""


def backstore_warnings(devices: Sequence[Device]) -> list[str]:
    """Return a warning for each device whose target may lose synced data.  The fence daemon does not prevent that."""
    risks = []
    for device in devices:
        with contextlib.suppress(NoReservations):
            risks.append(device.logical_unit().backstore_risk())
    return [f"warning: {risk}" for risk in risks if risk]


def no_reservations(obstacle: str) -> ScoutfsError:
    """Return the error that tells the user why reservations cannot be used; `obstacle` is from `try_reservations`."""
    remedy = "use whole SCSI or NVMe devices that pass 'scoutfs check-fencing DEVICES', or fence with scoutfs-fenced(8)"
    return ScoutfsError(f"cannot use reservations: {obstacle}: {remedy}", errno.EOPNOTSUPP)
