"""Code shared by the commands that modify the superblocks of an unmounted volume (spec 01 §8.1)."""

import errno
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from scoutfs.advice import NEW_ADDRESSES_ADVICE
from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE, SUPER_BLKNO, BlockError, build, seal
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock
from scoutfs.format.superblock import FORMAT_VERSION_MAX, FORMAT_VERSION_MIN, SuperBlock, SuperBlockStruct
from scoutfs.host.amounts import parse_number
from scoutfs.quorum.leaders import greatest_fence, with_nodes_ended
from scoutfs.storage import Device, DeviceError, Sharing, SystemIO, read_quorum_block
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.super_writes import read_whole
from scoutfs.storage.volume import QUORUM_OFFSET, SUPER_OFFSET
from scoutfs.tools.arguments import run_command
from scoutfs.tools.offline.contents import has_super_block
from scoutfs.tools.wrong_paths import refuse_directory

IsDead = Callable[[int, int], bool]
"""A function of (fsid, rid) that returns True if that node is known to be dead."""


def run_offline_command[Request](
    command: str,
    argv: Sequence[str] | None,
    parse: Callable[[Sequence[str]], Request],
    perform: Callable[[Request, SystemIO, IsDead], None],
    io: SystemIO | None,
    is_dead: IsDead | None,
) -> int:
    """Run a command that changes an unmounted volume, and return its exit status.

    argv: the command's arguments, or None to use the process's
    parse: parses the arguments; raises UsageError
    perform: does the work; raises ScoutfsError
    io, is_dead: replacements for tests
    """

    def body() -> int:
        perform(parse(sys.argv[1:] if argv is None else argv), io or SystemIO(), is_dead or is_dead_here)
        return 0

    try:
        return run_command(command, f"scoutfs {command}", body)
    except SystemExit as end:  # the parser has printed its help or an error
        return int(end.code or 0)


def parse_format_version(text: str) -> int:
    """Parse a format version from the command line.  Raises BadValue if it is not supported."""
    version = parse_number(text)
    if not FORMAT_VERSION_MIN <= version <= FORMAT_VERSION_MAX:
        versions = f"{FORMAT_VERSION_MIN}-{FORMAT_VERSION_MAX}"
        raise BadValue(f"format-version {version} is outside supported range of {versions}")
    return version


def open_device(path: str, role: str, io: SystemIO, *, read_only: bool = False) -> Device:
    """Open a device of an unmounted volume.  Raises ScoutfsError, with EBUSY if it is in use on this host.

    role: "meta" or "data", for messages
    read_only: do not claim the device, because nothing will be written
    """
    refuse_directory(path)
    sharing = Sharing.NONE if read_only else Sharing.EXCLUSIVE
    try:
        return Device.open(path, writable=not read_only, sharing=sharing, io=io)
    except DeviceError as error:
        text = f"failed to open {role} device '{path}': {os.strerror(error.errno)} ({error.errno})"
        if error.errno in (errno.EBUSY, errno.ENOTBLK):
            text += f": {str(error).removeprefix(f'{path}: ')}"
        raise ScoutfsError(text, error.errno) from error


def read_super(device: Device, role: str, *, fsid: int | None = None) -> SuperBlock:
    """Read a device's superblock.  Raises ScoutfsError if it is unreadable, corrupt or of an unsupported version.

    role: "meta" or "data", for messages
    fsid: the volume ID that the superblock must have, or None for any
    """
    try:
        super_block = SuperBlock.parse(read_whole(device))
        if fsid is not None and super_block.fsid != fsid:
            raise BlockError("superblock", "fsid", super_block.fsid, fsid)
    except DeviceError as error:
        raise _unreadable(str(error), role, error.errno) from error
    except BlockError as error:
        if error.field == "fmt_vers":
            text = f"{role} super block has format version {error.stored} outside of supported version range"
            raise ScoutfsError(f"{text} {FORMAT_VERSION_MIN}-{FORMAT_VERSION_MAX}", errno.EINVAL) from error
        raise _unreadable(_damage(error), role, errno.EIO) from error
    return super_block


def data_part(device: Device, super_block: SuperBlock) -> Device | None:
    """Return the data part of a single-device volume, or None if `device` holds only metadata.  Raises DeviceError."""
    start = super_block.total_meta_blocks * LARGE_BLOCK_SIZE
    if not super_block.is_meta or not device.reaches(start + SUPER_OFFSET + SMALL_BLOCK_SIZE):
        return None
    part = device.part(start)
    return part if has_super_block(part) else None


def read_meta_super(device: Device) -> SuperBlock:
    """Read a metadata device's superblock like `read_super`, but also raise ScoutfsError for a data device."""
    super_block = read_super(device, "meta")
    if not super_block.is_meta:
        text = "this is the data device of the volume: give its metadata device"
        raise ScoutfsError(f"{device.path}: {text}", errno.EINVAL)
    return super_block


def changed_super(super_block: SuperBlock, fields: Mapping[str, Any]) -> bytes:
    """Serialize a copy of the superblock with `fields` replaced and its write counter reset to 1."""
    raw = super_block.raw
    return seal(
        build(SuperBlockStruct, {**raw, "hdr": {**raw.hdr, "seq": 1}, **fields}, "superblock"), SMALL_BLOCK_SIZE
    )


def check_unused(device: Device, super_block: SuperBlock, purpose: str, is_dead: IsDead) -> dict[int, BlockError]:
    """Raise ScoutfsError (EBUSY) if the volume may be mounted on any host.

    Return {slot: error} for the corrupt quorum blocks.  They do not fail the check: such a block cannot show whether
    its member is running, but the server also records every node, including its own, until that node has left.

    purpose: the end of the sentence "The filesystem must be ... unmounted to"
    """
    how_to_recover = (
        f"The filesystem must be fully recovered and cleanly unmounted to {purpose}\nwarning: if no host has it"
        " mounted, one has crashed: mount a majority of the current slots again, and unmount them"
        f"\nhint: {NEW_ADDRESSES_ADVICE}"
    )
    if super_block.raw.mounted_clients.ref.blkno:
        text = f"meta superblock mounted clients btree is not empty.\n{how_to_recover}"
        for block in _read_blocks(device, super_block).values():
            if isinstance(block, BlockError):
                text += (
                    f"\n{block}: no server can start until the block is repaired: only if no host has the volume"
                    " mounted, run 'fsck.scoutfs -y --offline DEVICES'"
                )
        raise ScoutfsError(text, errno.EBUSY)
    found = _read_blocks(device, super_block)
    blocks = {slot: block for slot, block in found.items() if isinstance(block, QuorumBlock)}
    running = first_running_member(blocks, lambda rid: is_dead(super_block.fsid, rid))
    if running is not None:
        slot, begin, end = running
        lines = (
            f"mount in quorum slot {slot} could still be running.",
            f"  begin event: write_nr {begin.write_nr} timestamp {_timestamp(begin)}",
            f"    end event: write_nr {end.write_nr} timestamp {_timestamp(end)}",
            how_to_recover,
        )
        raise ScoutfsError("\n".join(lines), errno.EBUSY)
    return {slot: block for slot, block in found.items() if isinstance(block, BlockError)}


def check_stopped(device: Device, super_block: SuperBlock, purpose: str) -> dict[int, BlockError]:
    """Call `check_unused`, and count a member as dead if this host proves it or `scoutfs confirm-dead` has named it."""

    def is_dead(fsid: int, rid: int) -> bool:
        return is_dead_here(fsid, rid) or is_confirmed(device, fsid, super_block.quorum_config, rid)

    return check_unused(device, super_block, purpose, is_dead)


def mark_members_stopped(device: Device, super_block: SuperBlock) -> None:
    """Mark the nodes of all slots as stopped, and replace corrupt quorum blocks.  Call `check_unused` first.

    Without this step, a fenced leader could appear to be running again.  Its fence is recorded in another slot's block,
    which is ignored once that slot is removed.
    """
    for slot, block in _read_blocks(device, super_block).items():
        new = with_nodes_ended(block) if isinstance(block, QuorumBlock) else QuorumBlock(super_block.fsid, slot)
        if new != block:
            device.write(QUORUM_OFFSET + slot * SMALL_BLOCK_SIZE, new.build(), durable=True)


def first_running_member(
    blocks: Mapping[int, QuorumBlock], is_dead: Callable[[int], bool]
) -> tuple[int, EventRecord, EventRecord] | None:
    """Return (slot, BEGIN event, END event) for the first slot whose node may still be running, or None.

    blocks: the quorum blocks of all configured slots
    is_dead: returns True if the node with the given rid is known to be dead

    A leader that never stopped also counts as dead if a FENCE event has a higher term, because the later leader that
    wrote the event fenced it.
    """
    fenced_below = greatest_fence(blocks)
    for slot, block in sorted(blocks.items()):
        begin = block.event(Event.BEGIN)
        leader = block.leader
        is_fenced = leader is not None and leader.rid == begin.rid and leader.term < fenced_below
        if block.may_be_running and not is_fenced and not is_dead(begin.rid):
            return slot, begin, block.event(Event.END)
    return None


def is_dead_here(fsid: int, rid: int) -> bool:
    """Return True if this host's registry of nodes proves that the node is dead.  This never kills a process."""
    return LocalFencer(fsid=fsid, own_rid=0).fence(rid, given_up=lambda: True).dead


def _read_blocks(device: Device, super_block: SuperBlock) -> dict[int, QuorumBlock | BlockError]:
    """Return {slot: quorum block, or its BlockError if it is corrupt}.  Raises ScoutfsError on an I/O error."""
    found: dict[int, QuorumBlock | BlockError] = {}
    for slot in sorted(super_block.quorum_config.slots):
        try:
            found[slot] = read_quorum_block(device, super_block.fsid, slot)
        except BlockError as error:
            found[slot] = error
        except DeviceError as error:
            text = f"cannot tell whether a node in quorum slot {slot} is still running"
            raise ScoutfsError(f"{error}\n{text}", error.errno) from error
    return found


def _damage(error: BlockError) -> str:
    """Describe a corrupt superblock in the same words as the kernel module's tool."""
    block = f"read blkno {SUPER_BLKNO}"
    stored = error.stored or 0
    expected = error.expected or 0
    match error.field:
        case "crc":
            return f"crc of {block} failed, stored {stored:08x} != calculated {expected:08x}"
        case "magic":
            return f"{block} has bad magic {stored:08x} != expected {expected:08x}"
        case "fsid":
            return f"{block} has bad fsid {stored:016x} != expected {expected:016x}"
        case _:
            return f"{block} has bad {error.field} {stored} != expected {expected}"


def _unreadable(text: str, role: str, code: int) -> ScoutfsError:
    return ScoutfsError(f"{text}\nfailed to read {role} super block: {os.strerror(code)} ({code})", code)


def _timestamp(record: EventRecord) -> str:
    sec, nsec = divmod(record.ts, 1_000_000_000)
    return f"{sec}.{nsec:08d}"
