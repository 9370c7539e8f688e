"""`fsck.scoutfs` and `scoutfs fsck`: check a volume and repair it."""

import argparse
import errno
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TextIO

from scoutfs.errors import ScoutfsError
from scoutfs.fsck.check import Outcome, Progress
from scoutfs.fsck.replayed import check_replayed
from scoutfs.host.amounts import parse_number
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.repair.policy import MOUNTS
from scoutfs.repair.repair import MIXING, Repaired, repair_volume
from scoutfs.storage import SystemIO, read_super_block
from scoutfs.storage.identity import DataDeviceOnly
from scoutfs.storage.reservations.reservations import fence_all_nodes
from scoutfs.tools.arguments import expand_devices, output_lost
from scoutfs.tools.fsck.devices import open_devices, reason_not_to_accept, reason_not_to_repair
from scoutfs.tools.fsck.output import json_text, progress_as_lines, progress_on_bar, repair_lines, text
from scoutfs.tools.fsck.saved_reports import SavedReport
from scoutfs.tools.parser import CommandParser
from scoutfs.tools.progress import progress_bar
from scoutfs.tools.wrong_paths import mount_points

# The exit statuses of fsck(8).  CORRECTED and UNCORRECTED can be combined.
CLEAN = 0
CORRECTED = 1
UNCORRECTED = 4
OPERATIONAL = 8
USAGE = 16
CANCELLED = 32

_USAGE = "%(prog)s [-n|-p|-y] [--undo FILE] [--offline] [-f] [-v] [-C[FD]] [--json] DEVICE [DATA-DEVICE]"
_DESCRIPTION = """\
Check a ScoutFS volume: all metadata blocks and trees, that each block of both devices has exactly one
owner, and that inodes, names, links, attributes, indexes and totals agree.  Then repair the damage, if
no host has the volume mounted.  Two devices can be given in any order, or as -m META DATA.  A DEVICE
can be a regular file."""
_EPILOG = """\
exit status: 0 no damage, 1 damage repaired, 4 damage left, 8 check or repair failed, 16 usage error,
32 interrupted; 5 if part of the damage was repaired

examples:
  %(prog)s /dev/lun
  %(prog)s -y --undo /var/tmp/meta.undo /dev/lun
  %(prog)s --json image | jq .counts"""


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the program and return its exit status.

    argv: the arguments of `scoutfs fsck`, or None to run as `fsck.scoutfs` with the process's arguments
    """
    open_missing_streams()
    program = "fsck.scoutfs" if argv is None else "scoutfs fsck"
    try:
        try:
            request = _parse(sys.argv[1:] if argv is None else argv, program)
        except SystemExit as end:  # the parser has printed its help or an error
            return int(end.code or 0)
        try:
            return _check(request, program, io)
        except DataDeviceOnly as error:
            if request.mode != "automatic":
                raise
            # At boot, fsck(8) passes only the data device from fstab.  Failing here would prevent the mount.
            print(f"{program}: nothing was checked: {error}", file=sys.stderr)
            return CLEAN
    except OSError as error:
        output_lost(program, error)
        return OPERATIONAL
    except ScoutfsError as error:
        print(f"{program}: {error}", file=sys.stderr)
        return OPERATIONAL
    except KeyboardInterrupt:
        print(f"{program}: interrupted; the check is incomplete", file=sys.stderr)
        return CANCELLED
    except MemoryError:
        print(f"{program}: out of memory: check the volume again on a host with more memory", file=sys.stderr)
        return OPERATIONAL
    except Exception:  # noqa: BLE001 (Python's status 1 would mean "damage repaired")
        traceback.print_exc()
        print(f"{program}: internal error: please report it with the lines above", file=sys.stderr)
        return OPERATIONAL


def _parse(arguments: Sequence[str], program: str) -> argparse.Namespace:
    parser = CommandParser(program, usage=_USAGE, description=_DESCRIPTION, epilog=_EPILOG, usage_status=USAGE)
    parser.add_version("-V", "--version")
    add = parser.add_argument
    add("device", metavar="DEVICE", help="the metadata device, or the only device")
    add("other", metavar="DATA-DEVICE", nargs="?", help="the data device")
    modes = parser.add_mutually_exclusive_group()
    for letters, mode, effect in (
        (["-n"], "no-change", "check only, and change nothing"),
        (["-p", "-a"], "automatic", "automatically make the repairs that are safe for user data"),
        (["-y"], "yes", "repair everything"),
        (["-r"], "ask", "ask at a terminal, otherwise like -n (default)"),
    ):
        modes.add_argument(*letters, f"--{mode}", dest="mode", action="store_const", const=mode, help=effect)
    add("--undo", metavar="FILE", help="save what is overwritten to a new FILE, for `scoutfs undo FILE DEVICES`")
    effect = "repair even if nodes are recorded as mounted; you confirm that none is running on any host"
    effect += ".  If one is, the repair destroys the volume.  No server will fence them afterwards"
    add("--offline", action="store_true", help=effect)
    effect = "accept a data device without a superblock, or an earlier copy of either device"
    add("--accept-data-device", action="store_true", help=effect)
    effect = "the last resort, which a repair asks for if nothing tells which blocks are current: use all leaves that"
    effect += " the device still holds.  This mixes old and new states of files and directories"
    add("--merge-all-leaves", action="store_true", help=effect)
    add("-f", "--force", action="store_true", help="do not warn if the volume seems to be in use")
    add("-v", "--verbose", action="store_true", help="show all findings, not only the first of each kind")
    effect = "-C alone: show progress even if standard error is not a terminal; with FD and no space before it: write"
    effect += " lines `WALK BLOCKS EXPECTED DEVICE` to that file descriptor"
    add("-C", dest="progress", metavar="FD", type=partial(parse_number, most=9999), help=effect)
    add("--json", action="store_true", help="print the result as JSON")
    # argparse would take the word after a lone -C for its value.
    request = parser.parse(["-C0" if word == "-C" else word for word in expand_devices(arguments)])
    request.paths = [request.device] if request.other is None else [request.device, request.other]
    return request


def _check(request: argparse.Namespace, program: str, io: SystemIO | None) -> int:
    mode = request.mode or "ask"
    if mode == "ask" and (request.json or not (sys.stdin and sys.stdin.isatty() and sys.stdout.isatty())):
        mode = "no-change"
    with open_devices(request.paths, io) as found, _progress(request, found.meta.path) as progress:
        meta = found.meta
        data = found.data
        points = [] if request.force else mount_points(request.paths)
        for point in points:
            warning = f"the volume is mounted on {point}: only committed changes are checked"
            print(f"{program}: warning: {warning}", file=sys.stderr)
        saved = SavedReport(found.fsid, meta.path)
        for path in saved.earlier():
            advice = "lists the damaged files of an interrupted repair: read it, then remove it"
            print(f"{program}: {path} {advice}", file=sys.stderr)
        outcome = check_replayed(meta, data, progress=progress)
    ends_mounts = request.offline and not MOUNTS.isdisjoint(outcome.report.counts)
    repairs = (bool(outcome.report.errors) or ends_mounts) and mode != "no-change"
    if not request.json:
        print(text(meta.path, outcome, show_all=request.verbose, repairs=repairs), flush=True)
    if repairs and request.merge_all_leaves:
        print(f"{program}: warning: if no exact repair is possible, {MIXING}", file=sys.stderr, flush=True)
    result: Repaired | None = None

    def report(stream: TextIO) -> None:
        if request.json:
            stream.write(json_text(meta, data, outcome, result))
        elif result is not None:
            stream.writelines(f"{line}\n" for line in repair_lines(meta.path, result))
        stream.flush()

    def before_commit(expected: Repaired) -> None:
        if expected.lost_logs or any(expected.files()):
            saved.save(repair_lines(meta.path, expected))
        _decline_signals(until_reported, program)

    with ExitStack() as until_reported:
        if repairs and (mode != "ask" or _is_wanted()):
            result = _repair(request, outcome, mode == "automatic", io, before_commit)
        try:
            report(sys.stdout)
        except OSError:
            # Ctrl-C also ends the other commands of a pipeline.
            if result is not None and result.changed:
                report(sys.stderr)
            raise
        with suppress(OSError, ValueError):  # only a regular file can be synced
            os.fsync(sys.stdout)
        saved.discard()
    return _status(outcome, result)


def _decline_signals(stack: ExitStack, program: str) -> None:
    """Answer interruptions with a message until `stack` closes.  A second run could not list the damaged files."""
    message = f"{program}: the repair can no longer be interrupted: wait for its list of damaged files\n"

    def decline(number: int, frame: object) -> None:
        with suppress(OSError):
            os.write(2, message.encode())  # `print` is not reentrant

    with suppress(ValueError):  # not the main thread
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            stack.callback(signal.signal, number, signal.signal(number, decline))


def _is_wanted() -> bool:
    try:
        return input("Repair the volume? [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        return False


def _repair(
    request: argparse.Namespace,
    outcome: Outcome,
    automatic: bool,
    io: SystemIO | None,
    before_commit: Callable[[Repaired], None],
) -> Repaired:
    """Repair the volume and return the result.

    If the volume may still be mounted or its data device is in doubt, nothing is changed and the result says why.
    """
    reason = "" if request.offline else reason_not_to_repair(outcome)
    if reason:
        return Repaired(outcome, outcome, reason=reason)
    with (
        open_devices(request.paths, io, writable=True, accept_outdated=request.accept_data_device) as found,
        _progress(request, found.meta.path) as progress,
    ):
        meta = found.meta
        data = found.data
        if data is None:
            return Repaired(outcome, outcome, reason="give the data device as well: a repair needs both")
        if not request.accept_data_device:
            reason = reason_not_to_accept(found, automatic=automatic)
            if reason:
                return Repaired(outcome, outcome, reason=reason)
        if outcome.super_block is not None and read_super_block(meta).raw.hdr.seq != outcome.super_block.raw.hdr.seq:
            raise ScoutfsError(f"{meta.path}: the volume has changed since the check: it is in use", errno.EBUSY)
        fence_all_nodes(meta, data, found.fsid)
        undo = Path(request.undo) if request.undo else None
        return repair_volume(
            meta,
            data,
            outcome,
            now=time.time_ns(),
            identity=found,
            automatic=automatic,
            may_mix=request.merge_all_leaves,
            undo=undo,
            progress=progress,
            before_commit=before_commit,
        )


def _status(outcome: Outcome, result: Repaired | None) -> int:
    if result is None:
        return UNCORRECTED if outcome.report.errors else CLEAN
    is_corrected = result.changed and outcome.report.errors
    return (CORRECTED if is_corrected else 0) | (UNCORRECTED if result.after.report.errors else 0)


@contextmanager
def _progress(request: argparse.Namespace, path: str) -> Iterator[Callable[[Progress], None]]:
    if not request.progress:
        with progress_bar(is_shown=request.progress is not None or sys.stderr.isatty()) as show:
            yield progress_on_bar(show, path)
        return
    try:
        stream = os.fdopen(request.progress, "w", closefd=False)
    except OSError as error:
        raise ScoutfsError(f"-C{request.progress}: {error.strerror}", error.errno or 0) from error
    yield progress_as_lines(stream, path)
