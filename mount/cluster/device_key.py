"""A node's key on devices with persistent reservations: checks before mounting, registration, and periodic checks."""

import errno
import logging
import os
import time
from collections.abc import Callable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import HostIdentity, LocalFencer, live_mounts
from scoutfs.host.paths import mounts_directory
from scoutfs.host.workers import offload
from scoutfs.log import Log
from scoutfs.mount.cluster.duplicate_hosts import check_initiators, check_replaced_keys
from scoutfs.mount.options import MountOptions
from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.reservations.reservation_rules import KeyRemoved, ReservationError, Reserved, Unit
from scoutfs.storage.reservations.reservations import NodeKey, distinct, is_image, require_reservations
from scoutfs.storage.volume import Volume

CHECK_INTERVAL = 2.0
"""Seconds between two checks of the key and the reservation."""

_CLOSING_TIMEOUT = 1.0
"""Seconds to wait for a departing node to close its devices after it has removed its registration record."""

_POLL = 0.02

_REMEDY = (
    "mount the whole SCSI or NVMe devices; to read a copy of the volume, use ro,norecovery; to fence with"
    " scoutfs-fenced(8), run 'scoutfs change-fencing daemon DEVICES'"
)


def needs_key(volume: Volume, options: MountOptions) -> bool:
    """Return True if the node writes to a volume that uses persistent reservations.

    Image files count as a copy of such a volume, and need no key.  Raises ScoutfsError for other devices that do not
    support reservations.
    """
    if not volume.super.uses_reservations or options.norecovery:
        return False
    try:
        _units(volume)
    except ScoutfsError:
        if is_image(volume.meta) and is_image(volume.data):
            return False
        raise
    return True


def check_key(volume: Volume, ending_timeout: float) -> None:
    """Check that the devices answer reservation commands, and that no other node of this host has a key.

    Raises ScoutfsError: EIO for the devices, EBUSY for another node.

    ending_timeout: seconds to wait for the last writes of a killed node
    """
    for unit in _units(volume):
        try:
            unit.read()
        except ReservationError as error:
            remedy = _REMEDY if os.geteuid() == 0 else "only root can use them"
            raise ScoutfsError(
                f"the volume is fenced by persistent reservations: {error}: {remedy}", errno.EIO
            ) from error
    start = time.monotonic()
    while not NodeKey.claim_host(volume.meta, volume.data):
        records = live_mounts(mounts_directory(), HostIdentity.current().boot_id)
        others = [record for record in records if record.fsid == volume.fsid]
        is_ending = any(process.is_ending for record in others for process in record.processes[:1])
        timeout = ending_timeout if is_ending else _CLOSING_TIMEOUT
        if time.monotonic() - start > timeout:
            where = " and ".join(record.mount_point for record in others) or "another directory"
            text = f"this host already has the volume mounted at {where}, and can register only one reservation key"
            remedy = "use 'mount --bind', or 'mount --bind -o ro' for a read-only view"
            raise ScoutfsError(f"{volume.data_path}: {text}: {remedy}", errno.EBUSY)
        time.sleep(_POLL)


def check_caches(volume: Volume) -> None:
    """Call `Unit.check_cache` for the devices that another program, such as fence_scsi, has reserved."""
    for device in distinct(volume.meta, volume.data):
        try:
            unit = device.logical_unit()
            is_reserved = unit.read().reserved is not Reserved.NOT
        except NoReservations, ReservationError:
            continue
        if is_reserved:
            unit.check_cache()


def register_key(volume: Volume, rid: int, address: str) -> None:
    """Register `rid` after `check_key`, and set `volume.key`.  Raises ScoutfsError and FormatError.

    address: IP address that servers know the node by; empty if it is unknown
    """
    volume.key = NodeKey(volume.meta, volume.data, _units(volume), fsid=volume.fsid, rid=rid, address=address)
    # This check must precede any registration: Linux's target admits all sessions with the initiator name of a key.
    named = check_initiators(volume, volume.key)
    dead = LocalFencer(fsid=volume.fsid, own_rid=rid).dead_nodes()
    volume.key.join(dead, lambda keys: check_replaced_keys(volume, keys, named | dead))


async def keep_key(
    key: NodeKey, began: dict[str, float], log: Log, ended: trio.Event, end: Callable[[str], None]
) -> None:
    """Check the reservation key periodically, and register it again on paths or devices that lack it.

    The key is removed once `ended` is set.

    began: holds the description and start time of a check while it runs
    end: called with the reason if the key was removed by a fence
    """
    failure = ""
    was_mended = False
    while not ended.is_set():
        began["the devices to answer a check of the reservation key"] = trio.current_time()
        try:
            is_mended = await offload(key.keep)
            # A path that refuses the key is retried at every check, so log only the first time.
            if is_mended and not was_mended:
                log(logging.INFO, "registered the key again: a path was added, or a device lost the key")
            failure = ""
            was_mended = is_mended
        except KeyRemoved as error:
            end(str(error))
        except ScoutfsError as error:
            if not failure:
                log(logging.WARNING, f"cannot check the key of this node, retrying: {error}")
            failure = str(error)
        finally:
            began.clear()
        with trio.move_on_after(CHECK_INTERVAL):
            await ended.wait()
    await offload(key.leave)


def _units(volume: Volume) -> list[Unit]:
    return require_reservations(distinct(volume.meta, volume.data), _REMEDY)
