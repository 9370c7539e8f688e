"""`scoutfs change-quorum-config`: replace all quorum slots of a volume (spec 01 §8.1, §8.2; spec 07 §4, §4.5)."""

import argparse
import errno
import sys
import uuid
from collections.abc import Sequence

from scoutfs.advice import confirm_dead_advice
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.format.block import BlockError
from scoutfs.format.quorum import QuorumConfig, config_to_struct
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage import Device, SystemIO
from scoutfs.storage.confirmations import confirmed
from scoutfs.storage.super_writes import write_super_block
from scoutfs.tools.offline.change_kernel_hosts import module_obstacle
from scoutfs.tools.offline.contents import identify_for_writing
from scoutfs.tools.offline.crashed_nodes import end_nodes, recorded_nodes, refuse_living
from scoutfs.tools.offline.super_blocks import (
    IsDead,
    changed_super,
    check_unused,
    mark_members_stopped,
    open_device,
    read_meta_super,
    run_offline_command,
)
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.quorum_slots import add_slots, resolve_slots, slot_lines, slot_warnings
lazy from scoutfs.tools.member import change_slots

_COMMAND = "change-quorum-config"

_DESCRIPTION = """\
Replace all quorum slots of a volume with the given ones.  For a volume on one device, META-DEVICE is
that device.  Without --offline, the volume must be mounted on this host, META-DEVICE may be a mount
point, and the change is made online, as by the member command.

With --offline, the command fails if the volume records a node that is not known to be dead.  After a
crash, make sure that the old hosts are powered off or have rebooted, and add --force.  The command
then fails only if a node shows a sign of life.  The next mount recovers all that was synced."""

_EPILOG = """\
examples:
  scoutfs change-quorum-config -Q 0,10.0.0.1,23450 -Q 1,10.0.0.2,23450 /mnt/scoutfs
  scoutfs change-quorum-config --offline -Q 0,10.0.0.1,23450 -Q 1,10.0.0.2,23450 /dev/lun"""


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None, is_dead: IsDead | None = None) -> int:
    """Run the command and return its exit status; `argv` defaults to the arguments of the process."""
    return run_offline_command(_COMMAND, argv, _parse, _change, io, is_dead)


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line and check everything that does not need the device; raises UsageError."""
    usage = "%(prog)s [-F|--offline] -Q NR,ADDRESS,PORT... [-n] [--force] [-p] META-DEVICE"
    parser = CommandParser(f"scoutfs {_COMMAND}", usage=usage, description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_usage()
    add_slots(parser)
    add = parser.add_argument
    add("-F", "--offline", action="store_true", help="confirm that no host has the volume mounted")
    text = "with --offline: confirm that the recorded nodes have crashed; without it: accept too few running members"
    add("--force", action="store_true", help=text)
    add("-n", "--dry-run", action="store_true", help="with --offline: check and print the result, but change nothing")
    text = "metadata device of the volume, or its mount point"
    parser.add_mount("paths", "META-DEVICE", text, omitted=Omitted.ERROR, accepts_device=True, is_repeated=True)
    request = parser.parse(arguments)
    if len(request.paths) > 1:
        raise UsageError("more than one metadata device argument given")
    if not request.offline and (request.dry_run or not request.slots):
        raise UsageError("must specify --offline")
    request.slots = resolve_slots(request.slots)
    return request


def _change(request: argparse.Namespace, io: SystemIO, is_dead: IsDead) -> None:
    """Change the slots online or, with --offline, check the volume and rewrite its superblock.  Raises ScoutfsError."""
    path = request.paths[0]
    if not request.offline:
        change_slots(path, request.slots, force=request.force)
        return
    with open_device(path, "meta", io, read_only=request.dry_run) as device:
        old = read_meta_super(device)
        identify_for_writing([device])
        if old.has_kernel_hosts:
            obstacle = module_obstacle(request.slots, uses_reservations=False)
            if obstacle:
                remedy = "or first run 'scoutfs change-kernel-hosts no META-DEVICE'"
                raise ScoutfsError(f"{path}: {obstacle}, {remedy}", errno.EINVAL)
        config = QuorumConfig(old.raw.qconf.version + 1, request.slots)
        fields = {"qconf": config_to_struct(config)}
        damaged: dict[int, BlockError] = {}
        try:
            damaged = check_unused(device, old, "change the quorum config", is_dead)
        except ScoutfsError as refusal:
            crashed = _crashed_nodes(device, old, request, is_dead, refusal)
            if not request.dry_run:
                end_nodes(device, old, crashed, config)
            fields["hdr"] = {**old.raw.hdr, "seq": old.raw.hdr.seq + 1}  # the servers' count goes on
        block = changed_super(old, fields)
        new = SuperBlock.parse(block)
        if not request.dry_run:
            mark_members_stopped(device, old)
            mark_members_stopped(device, new)  # The block of a slot that another tool removed may still name a leader.
            write_super_block(device, block)
        for line in (*map(_replaced, damaged.values()), *slot_warnings(request.slots)):
            print(line, file=sys.stderr)
        print(_summary(device, new, request.dry_run))


def _crashed_nodes(
    device: Device, old: SuperBlock, request: argparse.Namespace, is_dead: IsDead, refusal: ScoutfsError
) -> dict[int, str]:
    """Return {rid: address} for the recorded nodes if all of them count as dead.  Otherwise raise ScoutfsError.

    refusal: the error of `check_unused`
    """
    if refusal.errno != errno.EBUSY:
        raise refusal
    try:
        nodes = recorded_nodes(device, old)
    except ScoutfsError as error:
        if not request.force:
            raise refusal from error
        remedy = (
            "only if no host has the volume mounted, run 'fsck.scoutfs -y --offline DEVICES', and then this command"
        )
        raise ScoutfsError(f"{error}: the records of the nodes cannot be read: {remedy}", errno.EIO) from error
    dead = confirmed(device, old.fsid, old.quorum_config)
    unknown = {rid: address for rid, address in nodes.items() if rid not in dead and not is_dead(old.fsid, rid)}
    if not request.force and (unknown or not nodes):
        raise refusal
    if unknown and old.has_kernel_hosts:
        text = "the volume is shared with the kernel module, which cannot be asked whether it is running"
        remedy = confirm_dead_advice(unknown, f"each of {', '.join(sorted(set(unknown.values())))}", device.path)
        raise ScoutfsError(f"{device.path}: {text}: {remedy}; then repeat this command", errno.EBUSY)
    if not request.dry_run:
        refuse_living(device, old, unknown)
    return nodes


def _replaced(error: BlockError) -> str:
    return f"warning: {error}: the block is damaged, and replaced by that of an unused slot"


def _summary(device: Device, super_block: SuperBlock, dry_run: bool) -> str:
    config = super_block.quorum_config
    done = "Would change" if dry_run else "Successfully changed"
    return "\n".join(
        (
            f"{done} quorum config for scoutfs filesystem:",
            f"  meta device path:       {device.path}",
            f"  fsid:                   {super_block.fsid:x}",
            f"  uuid:                   {uuid.UUID(bytes=super_block.uuid)}",
            f"  quorum config version:  {config.version}",
            slot_lines(config.slots),
        )
    )
