"""Contents of a device, which a tool must know before it writes to the device."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError, Magic
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage import Device, DeviceError, read_quorum_block
from scoutfs.storage.device import ALIGNMENT
from scoutfs.storage.identity import Identity, identify
from scoutfs.storage.signatures import TIMEOUT, find_program, probe
from scoutfs.storage.volume import SUPER_OFFSET

_HEADERS_MAX = 16
"""Maximum number of headers of one format; LUKS has most of them."""


def identify_for_writing(devices: Sequence[Device], *, accept_outdated: bool = False) -> Identity:
    """Return the result of `identify` if a command may write to the devices.  Raises ScoutfsError.

    Every command that changes an unmounted volume calls this before its first write.

    accept_outdated: take an earlier copy of one of the devices
    """
    for device in devices:
        refuse_signatures(device)
    found = identify(devices)
    if not accept_outdated:
        found.check_generations()
    return found


def refuse_signatures(device: Device) -> None:
    """Raise ScoutfsError (EPERM) if the device has the signature of another filesystem or of a partition table.

    An intact ScoutFS super block beside it proves nothing: most programs do not erase that place.
    """
    try:
        _check_signatures(device)
    except ScoutfsError as error:
        if error.errno != errno.EPERM:
            raise
        text = "check the device name; if it is right and these contents are not needed"
        advice = f"{text}, erase their signature with 'wipefs -a {device.path}' and run this command again"
        raise ScoutfsError(f"{error}: nothing was changed: {advice}", errno.EPERM) from error


def refuse_contents(device: Device) -> None:
    """Raise the errors of `check_empty`, with a hint at the option that overwrites the contents."""
    try:
        check_empty(device)
    except ScoutfsError as error:
        if error.errno == errno.ENOENT:
            raise ScoutfsError(f"{error}; -f overwrites without a check", error.errno) from error
        if error.errno not in (errno.EPERM, errno.EINVAL) or "\n" in str(error):
            # No advice to overwrite a volume that may be mounted.
            raise
        hint = "hint: if these contents are not needed any more, -f overwrites them"
        raise ScoutfsError(f"{error}\n{hint}", error.errno) from error


def check_empty(device: Device) -> None:
    """Raise ScoutfsError if the device holds a filesystem, a partition table or a ScoutFS super block.

    The errno is EPERM for contents that blkid detects, EINVAL for ScoutFS. The message lists mounts of the existing
    volume that may still be running.
    """
    _check_signatures(device)
    if has_super_block(device):
        text = f"{device.path}: appears to contain an existing ScoutFS superblock"
        raise ScoutfsError("\n".join([text, *running_node_warnings(device)]), errno.EINVAL)


def wipe_signatures(device: Device) -> None:
    """Erase the magic numbers of other filesystems and of partition tables, like `wipefs -a`.

    Erases nothing if wipefs is not installed or fails.  Raises DeviceError.
    """
    path = find_program("wipefs")
    # some formats have a second header, which shows only after the first one is erased
    for _ in range(_HEADERS_MAX if path is not None else 0):
        command = [str(path), "--no-act", "--noheadings", "--output", "OFFSET,LENGTH", os.path.abspath(device.path)]
        device.drop_cache()
        try:
            done = subprocess.run(command, capture_output=True, timeout=TIMEOUT, stdin=subprocess.DEVNULL, text=True)
            found = [(int(offset, 0), int(length)) for offset, length in map(str.split, done.stdout.splitlines())]
        except (OSError, ValueError, subprocess.TimeoutExpired):
            return
        for offset, length in found:
            start = offset // ALIGNMENT * ALIGNMENT
            sectors = bytearray(device.read(start, (offset + length - start + ALIGNMENT - 1) // ALIGNMENT * ALIGNMENT))
            sectors[offset - start : offset - start + length] = bytes(length)
            device.write(start, sectors)
        if not found:
            return


def _check_signatures(device: Device) -> None:
    found = probe(device)
    if kind := found.get("TYPE"):
        raise ScoutfsError(f"{device.path}: appears to contain an existing {kind} superblock", errno.EPERM)
    if kind := found.get("PTTYPE"):
        raise ScoutfsError(f"{device.path}: appears to contain a partition table ({kind})", errno.EPERM)


def has_super_block(device: Device) -> bool:
    """Return True if the device has the magic number of a ScoutFS super block, valid or not; raises DeviceError."""
    raw = device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
    return int.from_bytes(raw[4:8], "little") == Magic.SUPER


def running_node_warnings(device: Device) -> list[str]:
    """Return a line for each sign that the volume of this metadata device is mounted on any host.

    Unreadable blocks and other devices give no lines.
    """
    try:
        super_block = SuperBlock.parse(device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE))
    except (DeviceError, BlockError):
        return []
    if not super_block.is_meta:
        return []
    lines = []
    if super_block.raw.mounted_clients.ref.blkno:
        lines.append(f"{device.path}: some nodes are still recorded as mounted")
    for slot in sorted(super_block.quorum_config.slots):
        try:
            block = read_quorum_block(device, super_block.fsid, slot)
        except (DeviceError, BlockError):
            continue
        if block.may_be_running:
            lines.append(f"{device.path}: a node in quorum slot {slot} could still be running")
    return lines
