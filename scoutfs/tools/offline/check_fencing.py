"""`scoutfs check-fencing`: test from two hosts whether devices can fence by persistent reservations."""

import contextlib
import errno
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from functools import partial
from typing import cast

from scoutfs.errors import ScoutfsError
from scoutfs.host.amounts import parse_seconds
from scoutfs.storage import Device, Sharing, SystemIO
from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.reservations.reservation_rules import ReservationError, Reserved
from scoutfs.storage.reservations.trial import Trial, TrialUnit, Undecided, is_trial_key
from scoutfs.tools.json_output import json_line
from scoutfs.tools.offline.contents import refuse_signatures
from scoutfs.tools.offline.live_mounts import refuse_mounted
from scoutfs.tools.parser import CommandParser
from scoutfs.tools.wrong_paths import refuse_directory

_POLL = 0.1

_LINUX_TARGET = (
    "Linux's SCSI target cannot abort writes, and relies on its page cache to order them. Avoid two settings that no"
    " host can see: fd_async_io, and emulate_write_cache=0 in place of write_back=false."
)

_STEP_TIMEOUT = 60.0
"""Seconds to wait for each step of the other host once it has joined the test, and for storage to come back up."""

_DESCRIPTION = """\
Test whether devices can fence a host by persistent reservations.  Run the command on two hosts at the same time.

Each host registers a key through each path, reserves the devices, removes the key of the other host, and checks that
the devices refuse its own writes while it has no key.  Devices that are in use are refused.  No data is changed, and no
keys are left behind."""

_EPILOG = """\
exit status: 0 if the devices can fence, 1 if the check could not be made, 2 if they cannot,
3 if they can but lose the keys at a restart, 4 if the backstore of Linux's SCSI target may lose data,
64 for a usage error

examples:
  scoutfs check-fencing /dev/lun              # on two hosts
  scoutfs check-fencing --restart /dev/lun    # on one of them, to restart the storage too"""


class _Verdict(IntEnum):
    WORKS = 0
    UNDECIDED = 1
    FAILS = 2
    LOSES_KEYS = 3
    AT_RISK = 4


def main(
    argv: Sequence[str] | None = None, *, io: SystemIO | None = None, sleep: Callable[[float], None] = time.sleep
) -> int:
    """Run the command and return its exit status; raises ScoutfsError if it refuses the devices."""
    args = _parser().parse(argv)
    for path in args.devices:
        refuse_directory(path)
    steps: list[str] = []
    deadline = time.monotonic() + args.timeout
    interruptions = _Interruptions()

    def passed(text: str) -> None:
        nonlocal deadline
        if steps:
            deadline = time.monotonic() + _STEP_TIMEOUT
        steps.append(text)
        if not args.json:
            print(f"ok: {text}", flush=True)
            if len(steps) == 1:
                print("waiting for the same command on a second host", flush=True)

    def wait(seconds: float) -> None:
        with interruptions.allowed():
            sleep(seconds)

    def pause() -> bool:
        wait(_POLL)
        return time.monotonic() < deadline

    with interruptions.deferred(), contextlib.ExitStack() as stack:
        devices = [
            stack.enter_context(Device.open(path, writable=True, sharing=Sharing.EXCLUSIVE, io=io))
            for path in args.devices
        ]
        try:
            units = [cast(TrialUnit, device.logical_unit()) for device in devices]
            _refuse_used(devices, units)
            trial = Trial(units, secrets.randbits(32), pause, passed)
            stack.callback(trial.leave)
            trial.run()
            if args.restart:
                with interruptions.allowed():
                    _wait_for_restart()
            verdict, text = _check_persistence(trial, units, wait, is_restarted=args.restart)
            verdict, text = _with_backstores(verdict, text, units)
        except (NoReservations, ReservationError) as error:
            remedy = "fix that, or create the volume with --fencing daemon and use scoutfs-fenced(8)"
            verdict = _Verdict.FAILS
            text = f"Fencing by reservations does NOT work: {error}: {remedy}."
        except Undecided as error:
            verdict = _Verdict.UNDECIDED
            text = f"No result: {error}."
            deadline = 0.0
    if args.json:
        print(json_line({"verdict": verdict.name.lower(), "text": text, "passed": steps}), end="")
    else:
        print(text)
    return int(verdict)


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs check-fencing", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("devices", metavar="DEVICE", nargs="+", help="whole SCSI, NVMe or multipath device")
    parser.add_argument("--restart", action="store_true", help="prompt you to restart the storage, then check the keys")
    parser.add_argument(
        "--timeout",
        type=partial(parse_seconds, least=0),
        default=300.0,
        metavar="DURATION",
        help="time to wait for the other host (default 5min)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    return parser


def _refuse_used(devices: Sequence[Device], units: Sequence[TrialUnit]) -> None:
    for device in devices:
        refuse_signatures(device)
    refuse_mounted(devices, "check other devices of the same storage")
    for device, unit in zip(devices, units):
        if device.visitor is not None:
            device.visitor.leave()
        state = unit.read()
        if state.reserved is not Reserved.NOT or not all(map(is_trial_key, state.keys)):
            words = unit.vocabulary()
            text = f"the device has keys or a reservation, so it may be in use: see {words.show}"
            remedy = f"if no host needs them, and all fenced hosts have restarted, remove them with {words.clear}"
            raise ScoutfsError(f"{device.path}: {text}; {remedy}", errno.EBUSY)


def _wait_for_restart() -> None:
    print("Restart the storage now, and press Enter when it is back.", file=sys.stderr, flush=True)
    if not sys.stdin.readline():
        raise Undecided("--restart needs a line on standard input")


def _check_persistence(
    trial: Trial, units: Sequence[TrialUnit], sleep: Callable[[float], None], *, is_restarted: bool
) -> tuple[_Verdict, str]:
    if is_restarted:
        keeps = _is_reserved_again(trial, sleep)
        how = "The keys have survived a restart of the storage"
    else:
        keeps = all(unit.promises_to_keep_keys() for unit in units)
        how = "The storage reports that it keeps the keys across a restart; --restart tests that"
    if keeps:
        return _Verdict.WORKS, f"Fencing by reservations works: you can create or mount the volume. {how}."
    feature = " or ".join(sorted({unit.vocabulary().persistence for unit in units}))
    risk = f"a fenced host can then write until a node notices: make the storage keep reservations ({feature})"
    return _Verdict.LOSES_KEYS, f"Fencing by reservations works, but the storage loses the keys at a restart; {risk}."


def _with_backstores(verdict: _Verdict, text: str, units: Sequence[TrialUnit]) -> tuple[_Verdict, str]:
    """Amend the verdict on devices that can fence by what the trial cannot test: writes that hang in the target."""
    risks = " ".join(f"{risk}." for unit in units if (risk := unit.backstore_risk()))
    if risks and verdict is _Verdict.WORKS:
        return _Verdict.AT_RISK, f"The devices refuse a fenced host's new writes, but your data is AT RISK. {risks}"
    if any(unit.is_linux_target() for unit in units):
        text += f" {risks or _LINUX_TARGET}"
    return verdict, text


def _is_reserved_again(trial: Trial, sleep: Callable[[float], None]) -> bool:
    deadline = time.monotonic() + _STEP_TIMEOUT
    while True:
        try:
            return trial.is_reserved()
        except ReservationError as error:
            if time.monotonic() > deadline:
                raise Undecided(f"the storage is not back, and may still have a key of the check: {error}") from error
            sleep(_POLL)


class _Interruptions:
    """A handler for Ctrl-C, SIGTERM and SIGHUP that defers KeyboardInterrupt until the check is waiting or done.

    At any other moment, the exception could interrupt the removal of a key, and leave it on the device.
    """

    def __init__(self) -> None:
        self._is_allowed = False
        self._is_pending = False

    @contextlib.contextmanager
    def deferred(self) -> Iterator[None]:
        """Defer the signals for the duration of the block, and raise KeyboardInterrupt afterwards if one arrived."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(ValueError):  # not the main thread
                for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                    stack.callback(signal.signal, number, signal.signal(number, self._handle))
            yield
        self._raise_pending()

    @contextlib.contextmanager
    def allowed(self) -> Iterator[None]:
        """Allow signals to interrupt the block, including a signal that was deferred earlier."""
        self._is_allowed = True
        try:
            self._raise_pending()
            yield
        finally:
            self._is_allowed = False

    def _handle(self, number: int, frame: object) -> None:
        self._is_pending = True
        if self._is_allowed:
            self._raise_pending()

    def _raise_pending(self) -> None:
        if self._is_pending:
            self._is_pending = False
            self._is_allowed = False
            raise KeyboardInterrupt
