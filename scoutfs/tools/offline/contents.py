"""Checks of a device's existing contents, which keep a tool from overwriting the wrong device."""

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
from scoutfs.storage.super_writes import read_whole
from scoutfs.storage.volume import SUPER_OFFSET

_HEADERS_MAX = 16
"""Upper bound on the number of redundant headers that a format keeps on a device.  LUKS has the most."""


def identify_for_writing(devices: Sequence[Device], *, accept_outdated: bool = False) -> Identity:
    """Identify the devices like `identify`, and raise ScoutfsError unless it is safe to write to them.

    Every command that changes an unmounted volume calls this before its first write.

    accept_outdated: proceed even if one device is an older copy than the other
    """
    for device in devices:
        refuse_signatures(device)
    found = identify(devices)
    if not accept_outdated:
        found.check_generations()
    return found


def refuse_signatures(device: Device) -> None:
    """Raise ScoutfsError (EPERM) if the device has the signature of another filesystem or of a partition table.

    An intact ScoutFS superblock next to it proves nothing, because most formatting tools leave that area alone.
    """
    try:
        _check_signatures(device)
    except ScoutfsError as error:
        if error.errno != errno.EPERM:
            raise
        text = "check the device name; if it is right and these contents are not needed"
        options = "-a" if device.is_block_device else "-af"  # or wipefs leaves the partition table of a file
        advice = f"{text}, erase their signature with 'wipefs {options} {device.path}' and run this command again"
        raise ScoutfsError(f"{error}: nothing was changed: {advice}", errno.EPERM) from error


def refuse_contents(device: Device) -> None:
    """Check that the device is empty like `check_empty`, but add a hint to the error that -f overwrites it anyway."""
    try:
        check_empty(device)
    except ScoutfsError as error:
        if error.errno == errno.ENOENT:
            raise ScoutfsError(f"{error}; -f overwrites without a check", error.errno) from error
        if error.errno not in (errno.EPERM, errno.EINVAL) or "\n" in str(error):
            # Never suggest overwriting a volume that may be mounted.
            raise
        hint = "hint: if these contents are not needed any more, -f overwrites them"
        raise ScoutfsError(f"{error}\n{hint}", error.errno) from error


def check_empty(device: Device) -> None:
    """Raise ScoutfsError if the device holds a filesystem, a partition table or a ScoutFS superblock.

    The errno is EPERM for contents that blkid detects, and EINVAL for ScoutFS.  In that case the message also lists the
    volume's nodes that may still be running.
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
    if path is None:
        return
    # Some formats have backup headers, which wipefs finds only after the previous header has been erased.
    for _ in range(_HEADERS_MAX):
        command = [str(path), "--no-act", "--noheadings", "--output", "OFFSET,LENGTH", os.path.abspath(device.path)]
        device.drop_cache()
        try:
            done = subprocess.run(command, capture_output=True, timeout=TIMEOUT, stdin=subprocess.DEVNULL, text=True)
            found = [(int(offset, 0), int(length)) for offset, length in map(str.split, done.stdout.splitlines())]
        except OSError, ValueError, subprocess.TimeoutExpired:
            return
        for offset, length in found:
            start = offset // ALIGNMENT * ALIGNMENT
            end = (offset + length + ALIGNMENT - 1) // ALIGNMENT * ALIGNMENT
            sectors = bytearray(device.read(start, end - start))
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
    """Return True if the device has a ScoutFS superblock's magic number, even in a bad block.  Raises DeviceError."""
    raw = device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
    return int.from_bytes(raw[4:8], "little") == Magic.SUPER


def running_node_warnings(device: Device) -> list[str]:
    """Return a message for each sign on a metadata device that its volume is mounted on some host.

    Unreadable blocks are ignored.  The list is empty if this is not a metadata device.
    """
    try:
        super_block = SuperBlock.parse(read_whole(device))
    except DeviceError, BlockError:
        return []
    if not super_block.is_meta:
        return []
    lines = []
    if super_block.raw.mounted_clients.ref.blkno:
        lines.append(f"{device.path}: some nodes are still recorded as mounted")
    for slot in sorted(super_block.quorum_config.slots):
        try:
            block = read_quorum_block(device, super_block.fsid, slot)
        except DeviceError, BlockError:
            continue
        if block.may_be_running:
            lines.append(f"{device.path}: a node in quorum slot {slot} could still be running")
    return lines
