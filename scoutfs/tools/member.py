"""`scoutfs member`: list the members of a volume, and change them while it is mounted (spec 07 §4)."""

import argparse
import errno
import re
import stat
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.format.mark import MemberFeature
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.host.amounts import parse_number, parse_seconds
from scoutfs.host.paths import file_type
from scoutfs.member.orders import TIMEOUT_DEFAULT, Order, Verb, send_order
from scoutfs.quorum.overview import Overview
from scoutfs.quorum.slots import check_slots, usable_slots
from scoutfs.tools.json_output import json_id, json_line
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.quorum.control import NAME
from scoutfs.tools.quorum_slots import parse_address
from scoutfs.tools.status.gather import read_reports
from scoutfs.tools.status.mounts import LocalNodeState
from scoutfs.tools.status.report import StatusReport, Thresholds

_READ_TIMEOUT = 20.0

_DESCRIPTION = """\
List and change the members of a volume while it is mounted.  The command works on any host that has the volume
mounted, and prints the slots afterwards.  A change that is refused changes nothing.

ADDRESS is HOST[:PORT] or [IPV6]:PORT; the default port is that of the other slots.  A host takes its new slot when it
mounts the volume with quorum_slot_nr=auto or =N.  A client that is mounted with auto takes it automatically; any other
client needs 'mount -o remount,quorum_slot_nr=N DIR'.  A node whose slot is removed continues as a client.
"""
_EPILOG = """\
exit status: 0 on success, 1 if the change is refused or times out, 64 for a usage error

examples:
  scoutfs member list
  scoutfs member add host4
  scoutfs member replace 2 10.0.0.9
  scoutfs member remove 3 4
  scoutfs member lead 1 /mnt/scoutfs
  scoutfs member take-over
"""
_ACTIONS = {
    "list": "print the slots and their members",
    "add": "add a slot for a host",
    "remove": "remove slots; a leader hands over first",
    "replace": "move a slot to another host; a failed node in it is fenced first",
    "lead": "make the member of a slot the leader",
    "take-over": (
        "after the loss of a majority: make this host the leader, fence all nodes that it cannot reach, even"
        " running ones, and remove their slots"
    ),
    "discard-log": (
        "on the leader's host: give up the damaged part of a fenced node's intent log, and with it changes that the"
        " node had synced"
    ),
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    parser = _parser()
    args = parser.parse(argv)
    target = args.path
    report = _report(target)
    added = None
    try:
        if args.action == "take-over":
            _take_over(report, args)
        elif args.action == "lead":
            _send(_mount(report), Order(Verb.LEAD, _used_slot(report, args.slot), timeout=args.timeout))
        elif args.action == "discard-log":
            _send(_leader_mount(report), Order(Verb.DISCARD_LOG, timeout=args.timeout, rid=args.rid))
            text = f"the locks of node {args.rid:016x} are released; the leader's log says which records were lost"
            text += "; run fsck.scoutfs(8), since damage outside the records still needs a repair"
            print(f"scoutfs member: {text}", file=sys.stderr)
        elif args.action != "list":
            slots, added = _wanted(report, args)
            _change(report, slots, force=args.force, timeout=args.timeout)
    except BadValue as error:
        parser.error(str(error))
    _print(report if args.action == "list" else _report_after_change(target), added, as_json=args.json)
    return 0


def change_slots(target: str, slots: Mapping[int, SlotAddress], *, force: bool) -> None:
    """Replace the quorum slots of a mounted volume, and print the result.  Raises ScoutfsError.

    target: a mount point or the metadata device of the volume
    """
    _change(_report(target), slots, force=force, timeout=TIMEOUT_DEFAULT)
    _print(_report_after_change(target), None, as_json=False)


def _wanted(report: StatusReport, args: argparse.Namespace) -> tuple[dict[int, SlotAddress], int | None]:
    """Apply an add, remove or replace action to the current quorum slots, and return (new slots, slot number).

    The slot number identifies the slot that was added or replaced, and is None for a removal.
    """
    quorum = _quorum(report)
    slots = dict(quorum.config.slots)
    if args.action == "remove":
        removed = {_used_slot(report, word) for word in args.slots}
        if removed == slots.keys():
            raise ScoutfsError("the last slot cannot be removed: first add another one, and mount it", errno.EBUSY)
        return {slot: address for slot, address in slots.items() if slot not in removed}, None
    address = parse_address(args.address, slots)
    if args.action == "replace":
        slot = _slot_number(args.slot)
        if slot not in slots:  # An earlier `replace` may have been interrupted after it removed the slot.
            print(f"scoutfs member: slot {slot} is not in use, so it is added", file=sys.stderr)
    elif address in slots.values():
        slot = next(slot for slot in slots if slots[slot] == address)
        raise ScoutfsError(f"slot {slot} already has the address {address}", errno.EEXIST)
    elif free := set(range(QUORUM_MAX_SLOTS)) - slots.keys():
        slot = min(free, key=lambda slot: (slot in quorum.doubtful, slot))
    else:
        raise ScoutfsError(f"all {QUORUM_MAX_SLOTS} slots are used: remove or replace one", errno.ENOSPC)
    return slots | {slot: address}, slot


def _change(report: StatusReport, slots: Mapping[int, SlotAddress], *, force: bool, timeout: float) -> None:
    check_slots(slots)
    config = QuorumConfig(_quorum(report).config.version, slots)
    mount = _mount(report)
    _send(mount, Order(Verb.SLOTS, config=config, force=force, timeout=timeout))
    after = _quorum(_report_after_change(mount.directory))
    if after.config.version == config.version:
        return
    # A member that does not support live changes would have blocked this one.  If there is such a member now, it
    # mounted during the change, and may have read the old slots.
    for slot in after.slots:
        if slot.block and slot.rid in after.roster.rids and not slot.block.has(MemberFeature.CHANGES):
            text = f"the member in slot {slot.slot} at {slot.address} was mounted during the change"
            raise ScoutfsError(f"the slots were changed, but {text}, and may use the old ones: unmount it", errno.EBUSY)


def _take_over(report: StatusReport, args: argparse.Namespace) -> None:
    mount = _mount(report)
    _send(mount, Order(Verb.TAKE_OVER, timeout=args.timeout))
    if not args.keep_slots:
        report = _report(mount.directory)
        running = {slot.slot: slot.address for slot in report.slots if not slot.missing}
        _change(report, running, force=False, timeout=args.timeout)


def _send(mount: LocalNodeState, order: Order) -> None:
    control = Path(mount.directory, NAME)
    if file_type(control) != stat.S_IFDIR:
        text = "this mount is covered, or uses the kernel module: run the command on a host with a user-space mount"
        raise ScoutfsError(f"{mount.directory}: {text}", errno.EOPNOTSUPP)
    send_order(control, order, lambda text: print(f"scoutfs member: {text}", file=sys.stderr))


def _report(target: str | None) -> StatusReport:
    reports = read_reports(target, Thresholds(), _READ_TIMEOUT, may_guess=False, with_archive=False)
    if len(reports) > 1:
        raise ScoutfsError("several volumes are mounted on this host: name a mount point", errno.EINVAL)
    _quorum(reports[0])
    return reports[0]


def _report_after_change(target: str | None) -> StatusReport:
    try:
        return _report(target)
    except ScoutfsError as error:
        raise ScoutfsError(f"the change is done, but {error}", error.errno) from error


def _quorum(report: StatusReport) -> Overview:
    if report.volume is None:
        reasons = [problem.text for problem in report.problems] or ["run the command as root"]
        raise ScoutfsError(f"the slots cannot be read: {reasons[-1]}", errno.EIO)
    return report.volume.quorum


def _mount(report: StatusReport) -> LocalNodeState:
    """Choose the local node to carry out a member change, preferring a member that is connected to a server."""
    mounts = [mount for mount in report.mounts if mount.view and not mount.is_offline]
    if not mounts:
        remedy = (
            "run the command on a host that has it mounted, or replace all slots with 'scoutfs change-quorum-config"
            " --offline -Q NR,ADDRESS,PORT META-DEVICE', giving one -Q for every slot to keep or add"
        )
        raise ScoutfsError(f"the volume is not mounted on this host: {remedy}", errno.ENOENT)
    return max(mounts, key=lambda mount: (mount.is_served, bool(mount.view and mount.view.status)))


def _leader_mount(report: StatusReport) -> LocalNodeState:
    """Choose the local node that is the leader, or else any local node, which will refuse the order."""
    return next((mount for mount in report.mounts if mount.view and mount.view.is_leader), None) or _mount(report)


def _used_slot(report: StatusReport, word: str) -> int:
    config = _quorum(report).config
    slot = _slot_number(word)
    if slot not in config.slots:
        raise ScoutfsError(f"the volume has no slot {slot}, only {usable_slots(config)}", errno.ENOENT)
    return slot


def _slot_number(word: str) -> int:
    try:
        return parse_number(word, most=QUORUM_MAX_SLOTS - 1)
    except BadValue as error:
        raise BadValue(f"'{word}' is not a slot number: {error}") from error


def _print(report: StatusReport, added: int | None, *, as_json: bool) -> None:
    quorum = _quorum(report)
    leader = report.leader and report.leader.slot
    roles = {}
    for slot in report.slots:
        if slot.missing:
            roles[slot.slot] = ""
        else:
            roles[slot.slot] = "leader" if slot.slot == leader else "member"
    if as_json:
        slots = [
            {
                "slot": slot.slot,
                "address": slot.address.address,
                "port": slot.address.port,
                "rid": json_id(slot.rid) if slot.rid else None,
                "role": roles[slot.slot] or None,
                "missing": slot.missing or None,
            }
            for slot in report.slots
        ]
        fields = {"quorum_config_version": quorum.config.version, "votes_needed": quorum.config.votes_needed}
        rest = {"leader": leader, "change_in_progress": quorum.change or None, "new_slot": added, "slots": slots}
        sys.stdout.write(json_line({"fsid": json_id(quorum.fsid), **fields, **rest}))
        return
    width = max(len(str(slot.address)) for slot in report.slots)
    print(f"quorum config version {quorum.config.version}")
    for slot in report.slots:
        print(f"slot {slot.slot:<2}  {slot.address!s:{width}}  {roles[slot.slot] or f'no member: {slot.missing}'}")
    if added is not None and not roles.get(added):
        print(f"next: on that host, mount with -o quorum_slot_nr=auto, or remount with quorum_slot_nr={added}")
    elif quorum.change:
        print(f"change in progress: {quorum.change}")


def _parser() -> CommandParser:
    parser = CommandParser(prog="scoutfs member", description=_DESCRIPTION, epilog=_EPILOG)
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    for name, text in _ACTIONS.items():
        action = actions.add_parser(name, help=text, description=text, prog=f"scoutfs member {name}")
        if name in ("replace", "lead"):
            action.add_argument("slot", metavar="SLOT", help="slot number")
        if name == "discard-log":
            action.add_argument("rid", metavar="RID", type=_rid, help="the node, as 'scoutfs status' names it")
        if name == "remove":
            action.add_argument("slots", metavar="SLOT", nargs="+", help="slot number")
        if name in ("add", "replace"):
            action.add_argument("address", metavar="ADDRESS", help="HOST[:PORT] or [IPV6]:PORT")
        where = "mount point or metadata device; needed only if this host has several volumes mounted"
        # `remove` takes any number of slots, so only a word that is not a number can be the mount.
        recognize = (lambda word: not word.isdigit()) if name == "remove" else None
        action.add_mount(
            "path", "PATH", where, omitted=Omitted.ALL, accepts_device=True, recognize=recognize, is_last=True
        )
        action.add_argument("--json", action="store_true", help="print one JSON object")
        if name in ("add", "remove", "replace"):
            action.add_argument(
                "--force", action="store_true", help="proceed even if too few members would remain to elect a leader"
            )
        if name == "take-over":
            action.add_argument("--keep-slots", action="store_true", help="keep the slots: their hosts will return")
        if name != "list":
            text = f"time to wait, for example for a fence; {TIMEOUT_DEFAULT:g}s by default"
            action.add_argument("--timeout", metavar="DURATION", type=parse_seconds, default=TIMEOUT_DEFAULT, help=text)
    return parser


def _rid(text: str) -> int:
    if not re.fullmatch("[0-9a-fA-F]{16}", text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a rid of 16 hexadecimal digits")
    return int(text, 16)
