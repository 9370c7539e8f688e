"""A two-host test of persistent reservations, for `scoutfs check-fencing`.

Both hosts run the same steps, and each fences the other once.  They need no network, because each host encodes its
current step in its key.  The module is pure, like `reservation_rules`.
"""

import contextlib
import errno
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.storage.reservations.reservation_rules import (
    NotSupported,
    ReservationConflict,
    ReservationError,
    Reserved,
    Unit,
    UnitState,
    has_key,
    remove_key,
    reserve,
    try_fence,
    withdraw_key,
)

_MAGIC = int.from_bytes(b"SCT")
"""The first three bytes of every trial key.  They are followed by one byte for the step and four for the host."""


class TrialUnit(Unit, Protocol):
    """A `Unit` with the extra commands that the trial needs."""

    def takes_write(self, path: str) -> bool | None:
        """Rewrite an unused block through `path`.  Return False on a conflict, and None for a standby path."""

    def promises_to_keep_keys(self) -> bool:
        """Return True if the device reports that its current keys survive a power loss."""

    def is_linux_target(self) -> bool:
        """Return True if Linux's SCSI target serves the unit, so that `preempt` aborts no commands."""


class Undecided(ScoutfsError):
    """The trial was inconclusive: it did not show whether the devices can fence (EAGAIN)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EAGAIN)


def is_trial_key(key: int) -> bool:
    """Return True if `key` belongs to a host that is running a trial."""
    return key >> 40 == _MAGIC


class Trial:
    """One host's side of the trial.  Methods raise ReservationError if the devices cannot fence, or Undecided.

    number: a random 32-bit number that identifies this host
    pause: called while waiting for the other host; returns False on timeout
    passed: called with a description of each step that succeeds
    """

    def __init__(
        self, units: Sequence[TrialUnit], number: int, pause: Callable[[], bool], passed: Callable[[str], None]
    ) -> None:
        self._units = units
        self._number = number
        self._pause = pause
        self._passed = passed
        self._paths = [(unit, path) for unit in units for path in sorted(unit.paths())]
        self._step = _Step.ARRIVED

    def run(self) -> None:
        """Run all steps together with the other host.  Call `leave` afterward, as our key is still registered."""
        self._register()
        for unit in self._units:
            self._try_fence(unit)
        self._passed(f"this host registers a key through {', '.join(path for _, path in self._paths)}")
        self._wait("no other host has started the check on these devices", lambda: self._has_reached(_Step.ARRIVED))
        other = min((key & 0xFFFFFFFF for key in self._others(self._units[0].read())), default=0)
        self._meet(_Step.MET)
        for unit in self._units:
            reserve(unit, self._key)
        self._meet(_Step.RESERVED)
        self._check_writes(True, "although it has a key")
        self._passed("both hosts have reserved the devices, and each active path accepts a write")
        if self._number < other:
            self._fence(_Step.FIRST_FENCE, other)
            self._be_fenced(_Step.SECOND_FENCE, other)
        else:
            self._be_fenced(_Step.FIRST_FENCE, other)
            self._fence(_Step.SECOND_FENCE, other)
        self._meet(_Step.PASSED)
        self._advance(_Step.LEAVING)
        # The other host removes its key only after it has seen us reach this step.
        self._wait(_STOPPED, lambda: self._has_reached(_Step.LEAVING) or not any(map(self._others, self._read())))

    def is_reserved(self) -> bool:
        """Return True if all devices are still reserved and still have this host's key."""
        return all(state.admits(self._key) for state in self._read())

    def leave(self) -> None:
        """Remove our key, on a best-effort basis.  If the trial failed, signal that to the other host first."""
        try:
            self._announce_failure()
        finally:
            for unit in self._units:
                # An interruption may have left different paths with the keys of different steps.
                for step in _Step:
                    withdraw_key(unit, _key_of(self._number, step), lambda others: False, _key_of(self._number, _GONE))

    def _announce_failure(self) -> None:
        """Signal failure to the other host unless the trial passed, and wait for it to notice.  Never raises."""
        with contextlib.suppress(ScoutfsError):
            if self._step is not _Step.LEAVING and any(map(self._others, self._read())):
                self._step = _Step.FAILED
                for unit, path in self._paths:
                    with contextlib.suppress(ReservationError):
                        unit.register(path, self._key, replace=True)
                while self._is_still_awaited() and self._pause():
                    pass

    def _try_fence(self, unit: TrialUnit) -> None:
        """Check, without the other host, that the unit supports fencing.  The error lists every missing feature."""
        try:
            try_fence(unit, self._key)
        except NotSupported as error:
            if unit.promises_to_keep_keys():
                raise
            lack = f"it also lacks {unit.vocabulary().persistence}, which keeps the keys across a restart"
            raise NotSupported(f"{error}; {lack}") from error

    def _fence(self, step: _Step, other: int) -> None:
        self._meet(step)
        for unit in self._units:
            remove_key(unit, self._key, _key_of(other, step))
        self._wait(_STOPPED, lambda: self._has_reached(step + 1))
        self._check_writes(True, "after this host has fenced the other one")
        self._passed("this host fences the other one, and can still write")

    def _be_fenced(self, step: _Step, other: int) -> None:
        self._advance(step)
        self._wait(_STOPPED, lambda: not any(self._key in state.keys for state in self._read()), is_registered=False)
        duplicates = _duplicate_hosts_text(self._units[0])
        self._check_writes(False, f"although its key was removed: {duplicates}, or the device is faulty")
        self._passed("the other host fences this one, and each active path refuses a write")
        self._step = _Step(step + 1)
        self._register()
        self._check_writes(True, "although it has a key again")
        self._passed("this host registers again, and can write")

    def _register(self) -> None:
        for unit, path in self._paths:
            try:
                unit.register(path, self._key, replace=False)
            except ReservationConflict as error:
                # Some arrays register a key on all their ports at once.
                if has_key(unit, path, self._key):
                    continue
                cause = f"this host has a key already: {_duplicate_hosts_text(unit)}, or a check was killed"
                raise ReservationConflict(f"{error}, so {cause}") from error

    def _check_writes(self, expected: bool, although: str) -> None:
        for unit in self._units:
            answers = {path: unit.takes_write(path) for other, path in self._paths if other is unit}
            if all(answer is None for answer in answers.values()):
                raise Undecided(f"{unit.name}: all paths are on standby: give the multipath device")
            for path, answer in answers.items():
                if answer not in (expected, None):
                    raise ReservationError(f"{unit.name}: {path} {'takes' if answer else 'refuses'} a write {although}")

    @property
    def _key(self) -> int:
        return _key_of(self._number, self._step)

    def _advance(self, step: _Step) -> None:
        old = self._key
        self._step = step
        for unit, path in self._paths:
            try:
                unit.change(path, old, self._key)
            except ReservationConflict:
                # On NVMe and some arrays, changing the key through one path changes it for others.
                if old in unit.read().keys and not has_key(unit, path, self._key):
                    raise

    def _meet(self, step: _Step) -> None:
        self._advance(step)
        self._wait(_STOPPED, lambda: self._has_reached(step))

    def _wait(self, timeout_text: str, condition: Callable[[], bool], *, is_registered: bool = True) -> None:
        while True:
            for unit, state in zip(self._units, self._read()):
                others = self._others(state)
                if any(_step_of(key) == _Step.FAILED for key in others):
                    raise ReservationError("the check has failed on the other host, or was interrupted: see its output")
                foreign = [key for key in state.keys if not is_trial_key(key)]
                if foreign or len({key & 0xFFFFFFFF for key in others}) > 1:
                    raise Undecided(f"{unit.name}: a third host has a key: run the check on two hosts at a time")
                if is_registered and self._key not in state.keys:
                    raise ReservationError(
                        f"{unit.name}: the key of this host is gone: perhaps {_duplicate_hosts_text(unit)}"
                    )
                if self._step > _Step.MET and state.reserved is not Reserved.FOR_REGISTRANTS:
                    raise ReservationError(f"{unit.name}: the device accepts a reservation, but does not keep it")
            if condition():
                return
            if not self._pause():
                raise Undecided(timeout_text)

    def _has_reached(self, step: int) -> bool:
        """Return True if all of the other host's keys show that it has reached `step`."""
        steps = [set(map(_step_of, self._others(state))) for state in self._read()]
        return all(found and min(found) >= step and _Step.FAILED not in found for found in steps)

    def _is_still_awaited(self) -> bool:
        return any(_step_of(key) != _Step.FAILED for state in self._read() for key in self._others(state))

    def _others(self, state: UnitState) -> set[int]:
        return {key for key in state.keys if is_trial_key(key) and key & 0xFFFFFFFF != self._number}

    def _read(self) -> list[UnitState]:
        return [unit.read() for unit in self._units]


_STOPPED = "the other host has stopped responding"


class _Step(IntEnum):
    ARRIVED = 1
    MET = 2
    RESERVED = 3
    FIRST_FENCE = 4
    FIRST_RETURN = 5
    SECOND_FENCE = 6
    SECOND_RETURN = 7
    PASSED = 8
    LEAVING = 9
    FAILED = 255


_GONE = 254
"""The step number in a host's key while it is withdrawing, so that a newly arrived host still recognizes the key."""


def _duplicate_hosts_text(unit: Unit) -> str:
    words = unit.vocabulary()
    return f"two hosts have the same {words.identity} ({words.identity_file})"


def _key_of(number: int, step: int) -> int:
    return _MAGIC << 40 | step << 32 | number


def _step_of(key: int) -> int:
    return key >> 32 & 0xFF
