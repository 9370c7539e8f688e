"""The choice between persistent reservations and the fence daemon, for `mkfs.scoutfs` and `scoutfs change-fencing`."""

import contextlib
import errno
import ipaddress
import sys
from collections.abc import Mapping, Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.fence_records import TOOLS_INDEX
from scoutfs.format.quorum import SlotAddress
from scoutfs.storage import Device
from scoutfs.storage.identity import intact_super_block
from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.reservations.reservation_rules import (
    ReservationError,
    Reserved,
    Visitor,
    reserved_otherwise,
    try_fence,
)
from scoutfs.storage.reservations.reservations import FenceRecords
from scoutfs.tools.offline.super_blocks import data_part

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
    if not force:
        refuse_backstores_at_risk(devices)
    reserved = [device.visitor for device in devices if device.visitor and device.visitor.is_reserved()]
    if reserved and not force:
        text = "hosts have reserved the device: if none of them needs its contents, -f removes their keys"
        raise ScoutfsError(f"{reserved[0].unit.name}: {text}", errno.EBUSY)
    if wanted == DAEMON:
        _fence_old_nodes(devices, reserved, "a frozen one can overwrite the new volume: restart it before you mount")
        for visitor in reserved:
            visitor.stays_reserved = False  # the new nodes register no keys, so they could not write
        return DAEMON, ""
    addresses = [slot.address for slot in slots.values()]
    is_local = any(ipaddress.ip_address(address).is_loopback for address in addresses)
    has_file = not all(device.is_block_device or device.visitor for device in devices)
    if wanted == AUTO and (is_local or has_file or has_kernel_hosts) and not reserved:
        return DAEMON, ""
    if has_kernel_hosts:
        obstacle = "--kernel-hosts rules out reservations"
    elif len(set(addresses)) < len(addresses):
        obstacle = "several quorum slots are on one host, which has only one key"
    else:
        if all(device.visitor for device in devices):  # otherwise the trial fails before it changes anything
            _fence_old_nodes(devices, reserved, "nodes that still use it will fail")
        obstacle = try_reservations(devices)
    if not obstacle:
        but = ", but your data is AT RISK: see the warning" if backstore_warnings(devices) else ""
        return (
            RESERVATIONS,
            f"Fencing is built in, by persistent reservations{but}. For the kernel module, use --kernel-hosts.",
        )
    if wanted == RESERVATIONS:
        raise no_reservations(obstacle)
    if reserved or stays_reserved(devices):
        text = f"the reservation that keeps out the hosts of the old volume would end, because {obstacle}"
        raise ScoutfsError(f"{text}: correct that, or restart those hosts and use --fencing daemon", errno.EBUSY)
    remedy = "For several hosts, set up scoutfs-fenced(8), or use devices that pass 'scoutfs check-fencing DEVICES'."
    return DAEMON, f"Fencing is not built in: {obstacle}. {remedy}"


def _fence_old_nodes(devices: Sequence[Device], reserved: Sequence[Visitor], effect: str) -> None:
    """Remove the other hosts' keys from the `reserved` devices, and warn of the `effect`.

    The old volume survives if mkfs fails later.  Without a record of the keys, its next user would end the reservation.
    """

    def record(key: int) -> None:
        for device in devices:
            with contextlib.suppress(ScoutfsError):  # a damaged volume must not keep mkfs from overwriting it
                found = intact_super_block(device)
                if found and (data := data_part(device, found) if found.is_meta else device):
                    FenceRecords(data, found.fsid).add(TOOLS_INDEX, key)

    for visitor in reserved:
        visitor.exclude_others(record)
        text = f"hosts had reserved the device: their keys are removed, and {effect}"
        print(f"warning: {visitor.unit.name}: {text}", file=sys.stderr)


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


def refuse_backstores_at_risk(devices: Sequence[Device]) -> None:
    """Raise ScoutfsError if the target of a device may lose synced data.  The fence daemon does not prevent that."""
    for risk in _backstore_risks(devices):
        raise ScoutfsError(f"your data would be AT RISK: {risk}; or accept the risk with -f", errno.EPERM)


def backstore_warnings(devices: Sequence[Device]) -> list[str]:
    """Return a warning for each device whose target may lose synced data."""
    return [f"warning: {risk}" for risk in _backstore_risks(devices)]


def _backstore_risks(devices: Sequence[Device]) -> list[str]:
    risks = []
    for device in devices:
        with contextlib.suppress(NoReservations):
            risks.append(device.logical_unit().backstore_risk())
    return [risk for risk in risks if risk]


def no_reservations(obstacle: str) -> ScoutfsError:
    """Return the error that tells the user why reservations cannot be used; `obstacle` is from `try_reservations`."""
    remedy = "use whole SCSI or NVMe devices that pass 'scoutfs check-fencing DEVICES', or fence with scoutfs-fenced(8)"
    return ScoutfsError(f"cannot use reservations: {obstacle}: {remedy}", errno.EOPNOTSUPP)
