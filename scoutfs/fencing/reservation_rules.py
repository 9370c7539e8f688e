"""Rules for fencing by persistent reservations (docs/design.md#persistent-reservations).

The module is pure: it reads no clock, writes no log, and reaches devices only through the `Unit` and `Records` objects
that it is given.

The devices are reserved as "write exclusive, all registrants", and each mount registers its rid as its key.  A device
lets any host register, also a fenced one.  So a fence lasts only because of this order:

    fencer:  record the key on the volume,  then remove it from the devices
    mount:   stop all writes,  register,  then read the records,  then write again

Either the mount finds its key in the records, or the removal comes after its registration.

A key admits every write on its path, and a device does not tell which paths are those of one host.  So a fence also
*sweeps*: it removes every key that is not known to be of another host.  A healthy mount that this hits registers again.

The reservation ends with the last key, and a write of a fenced mount can wait in its host for any time.  So the last
key is replaced by `PLACEHOLDER`, and not removed, until all fenced mounts are proved dead.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Collection, MutableSequence, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.protocols import Vocabulary

PLACEHOLDER = int.from_bytes(b"SCFENCED")
"""Key that keeps a device reserved after the last mount or tool has left."""

SWEEPING = (1 << 64) - 1
"""Epoch while a fence removes unknown keys.  A key that is missing in it says nothing about its mount."""

_STANDING, _EPOCH = range(2)
"""Indexes of the shared numbers of a mount: its `_Standing`, and the last epoch in which it has seen its key."""

_NOBODY = int.from_bytes(b"SCNOBODY")
"""Key that no host registers."""

_PREEMPT_ATTEMPTS = 3
_JOIN_ATTEMPTS = 5


class ReservationError(ScoutfsError):
    """A device has refused a command, or did not get it (EIO).  A later attempt may succeed."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class ReservationConflict(ReservationError):
    """The keys or the reservation of a device have forbidden a command, which has changed nothing."""


class NotSupported(ReservationError):
    """A device lacks a command, which has changed nothing."""


class KeyRemoved(ScoutfsError):
    """The mount was fenced, and must never write or register again (EBADE)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EBADE)


class Reserved(Enum):
    """Reservation of a device."""

    NOT = "none"
    FOR_REGISTRANTS = "write exclusive, all registrants"
    OTHERWISE = "another type"


@dataclass(frozen=True, slots=True)
class UnitState:
    """Reservation of a device, and its registered keys: one for each SCSI path, or for each NVMe host."""

    reserved: Reserved
    keys: tuple[int, ...]

    def admits(self, key: int) -> bool:
        """Return True if only registrants can write, and `key` is one of them."""
        return self.reserved is Reserved.FOR_REGISTRANTS and key in self.keys


@dataclass(frozen=True, slots=True)
class Recorded:
    """Contents of the fence records.

    epoch: number that changes before each new reservation and after each sweep, or `SWEEPING`
    dead: keys whose hosts have proved that no write of the mount is left
    """

    fenced: frozenset[int]
    epoch: int
    dead: frozenset[int]

    @property
    def needs_reservation(self) -> bool:
        """True if a write of a fenced mount may still be on its way."""
        return not self.fenced <= self.dead


class Unit(Protocol):
    """Logical unit or namespace, as this host reaches it.  All methods block, and raise ReservationError."""

    name: str

    def paths(self) -> frozenset[str]:
        """Return the names of the paths that work at present."""

    def vocabulary(self) -> Vocabulary:
        """Return the words of the protocol of the device."""

    def initiators(self) -> frozenset[str]:
        """Return the iSCSI initiator names or NVMe host IDs of the paths; there are none for other transports."""

    def read(self) -> UnitState:
        """Return the present state."""

    def register(self, path: str, key: int, *, replace: bool) -> None:
        """Register `key` for a path; if that has a key already, this fails without `replace`."""

    def change(self, path: str, key: int, new: int) -> None:
        """Give another key to a path, which must have `key`."""

    def unregister(self, path: str, key: int) -> None:
        """Remove the registration of a path, which must have `key`.  The reservation ends with the last key."""

    def reserve(self, key: int) -> None:
        """Reserve the unit for all registrants, through any path that has `key`."""

    def preempt(self, key: int, victim: int) -> None:
        """Remove `victim` from all paths of all hosts and abort their commands, through any path that has `key`."""


class Records(Protocol):
    """Fence records of a volume.  All methods block; they raise ScoutfsError, KeyRemoved if the volume is gone."""

    def read(self) -> Recorded:
        """Return the present contents."""

    def begin_epoch(self, epoch: int | None = None) -> None:
        """Write this epoch durably, or a new one."""

    def add_dead(self, key: int) -> None:
        """Record that the mount of a key is dead."""


class Registrant:
    """Key of a mount on its devices.  The methods raise the errors of units and records.

    units: in the same order on all hosts, so that the first one decides between two mounts that fence each other
    shared: two numbers of 64 bits that all processes of the mount share, 0 at first
    """

    def __init__(self, key: int, units: Sequence[Unit], records: Records, shared: MutableSequence[int]) -> None:
        self._key, self._units, self._records, self._shared = key, units, records, shared
        self._registered: list[set[str]] = [set() for _ in units]

    @property
    def may_write(self) -> bool:
        """False from the start of a registration until the records were read again, and for a fenced mount."""
        return self._shared[_STANDING] == _Standing.VERIFIED

    def take_free_paths(self) -> set[int]:
        """Register on the paths without a key, and return the keys of the others, which `join` would replace."""
        found: set[int] = set()
        for unit in self._units:
            for path in sorted(unit.paths()):
                try:
                    unit.register(path, self._key, replace=False)
                except ReservationError:
                    found.update(_key_of(unit, path))
        return found - {self._key}

    def join(self, dead: frozenset[int]) -> None:
        """Register for the first time, in place of the key of this host; no earlier mount of the host may be alive.

        dead: keys of such mounts.  They are removed, also from paths that are down or renamed, and recorded as dead:
            also those that a leader has not fenced yet.
        """
        # No leader knows this mount yet, so each fence removes its key.  And see `register_paths` for each removal.
        for attempt in range(_JOIN_ATTEMPTS - 1 + len(dead) * len(self._units)):
            try:
                return self._join(dead, from_scratch=attempt > 0)
            except KeyRemoved:
                raise
            except ScoutfsError:
                continue
        return self._join(dead, from_scratch=True)

    def _join(self, dead: frozenset[int], *, from_scratch: bool) -> None:
        self.mend(from_scratch=from_scratch)
        for unit in self._units:
            for key in (dead | {PLACEHOLDER}).intersection(unit.read().keys):
                remove_key(unit, self._key, key)
        for key in dead - self._records.read().dead:
            self._records.add_dead(key)

    def is_in_order(self) -> bool:
        """Return False if `mend` is needed; changes nothing on the devices."""
        return self._is_admitted() and all(unit.paths() <= known for unit, known in zip(self._units, self._registered))

    def mend(self, *, from_scratch: bool = False) -> None:
        """Register on all paths that work, and reserve.  Raises KeyRemoved if the mount was fenced.

        No write of the mount may be in flight or begin meanwhile.

        from_scratch: see `register_paths`
        """
        if self._shared[_STANDING] == _Standing.FENCED:
            raise KeyRemoved(f"{self._units[0].name}: this node was fenced")
        try:
            self._check_not_removed()
            self._shared[_STANDING] = _Standing.UNVERIFIED
            self._registered = [register_paths(unit, self._key, from_scratch=from_scratch) for unit in self._units]
            self._read_unfenced()
        except KeyRemoved:
            self.leave()
            raise
        for unit in self._units:
            if unit.read().reserved is Reserved.NOT:
                # this tells mounts which look later that their keys were lost, and not removed
                self._records.begin_epoch()
                reserve(unit, self._key)
        self._shared[_STANDING] = _Standing.VERIFIED
        if not self._is_admitted():
            raise ReservationError(f"{self._units[0].name}: the device did not keep this node's key or reservation")

    def fence(self, victim: int, record: Callable[[int], None]) -> None:
        """Return when `victim` has no key on any device, and cannot register again.  `sweep` has to follow.

        record: adds a key to the fence records durably
        """
        record(victim)
        for unit in self._units:
            remove_key(unit, self._key, victim)

    def sweep(self, spared: Collection[int], begin_epoch: Callable[[int | None], None]) -> set[int]:
        """Remove all keys that could admit a write of a fenced host, and return them.  One call may run at a time.

        spared: rids of mounts that are known to be on other hosts
        begin_epoch: that of `Records`
        """
        recorded = self._records.read()
        known = set(spared) - recorded.fenced - recorded.dead | {self._key}
        swept: set[int] = set()
        for unit in self._units:
            # Once is enough for a key: what registers it again is alive, and so not an earlier user of that host.
            removed: set[int] = set()
            while unknown := set(unit.read().keys) - known - removed:
                if not swept:
                    begin_epoch(SWEEPING)
                for key in unknown:
                    remove_key(unit, self._key, key)
                removed |= unknown
                swept |= unknown
        if swept or recorded.epoch == SWEEPING:
            begin_epoch(None)
        return swept

    def leave(self) -> None:
        """Remove the key from all paths for good, as far as the devices answer."""
        self._shared[_STANDING] = _Standing.FENCED
        for unit in self._units:
            withdraw_key(unit, self._key, self._needs_placeholder)

    def _needs_placeholder(self, others: set[int]) -> bool:
        """Return True if the reservation is still needed, and none of the other keys will keep it."""
        try:
            recorded = self._records.read()
        except KeyRemoved:
            return False
        return recorded.needs_reservation and others <= recorded.fenced

    def _is_admitted(self) -> bool:
        try:
            epoch = self._records.read().epoch
        except KeyRemoved:
            return False
        if not self.may_write or not all(unit.read().admits(self._key) for unit in self._units):
            return False
        self._shared[_EPOCH] = epoch
        return True

    def _check_not_removed(self) -> None:
        """Raise KeyRemoved if the key is recorded, or is missing without a lost reservation or a sweep."""
        states = [unit.read() for unit in self._units]
        epoch = self._read_unfenced().epoch
        for unit, state in zip(self._units, states):
            if state.reserved is Reserved.OTHERWISE:
                raise ReservationError(reserved_otherwise(unit))
            is_missing = state.reserved is Reserved.FOR_REGISTRANTS and self._key not in state.keys
            if is_missing and self.may_write and epoch == self._shared[_EPOCH] != SWEEPING:
                raise KeyRemoved(f"{unit.name}: another host has removed the key of this node")

    def _read_unfenced(self) -> Recorded:
        recorded = self._records.read()
        if self._key in recorded.fenced:
            raise KeyRemoved(f"{self._units[0].name}: another host has fenced this node")
        return recorded


class Visitor:
    """Key of a tool that writes to a device, on a host without a mount.  The methods raise ReservationError.

    stays_reserved: `leave` keeps the reservation, with `PLACEHOLDER`
    """

    def __init__(self, key: int, unit: Unit) -> None:
        self.key, self.unit = key, unit
        self.stays_reserved = False
        self._is_registered = False

    def enter(self) -> None:
        """Register if crashed mounts have left a reservation.  A key that this host has already is kept."""
        if self.unit.read().reserved is Reserved.FOR_REGISTRANTS:
            self._is_registered = True
            for path in sorted(self.unit.paths()):
                with contextlib.suppress(ReservationError):
                    self.unit.register(path, self.key, replace=False)

    def exclude_others(self, record: Callable[[int], None] = lambda key: None) -> None:
        """Reserve the device until `leave`, and fence all other keys; `record` is that of `Registrant.fence`."""
        self._is_registered = True
        if refused := self.unit.paths() - register_paths(self.unit, self.key, from_scratch=True):
            raise ReservationError(f"{self.unit.name}: the path {min(refused)} refuses a key")
        reserve(self.unit, self.key)
        for key in set(self.unit.read().keys) - {self.key}:
            if key != PLACEHOLDER:
                record(key)
            remove_key(self.unit, self.key, key)
            register_paths(self.unit, self.key, from_scratch=True)
        if not self.unit.read().admits(self.key):
            raise ReservationError(f"{self.unit.name}: the device accepts a reservation, but does not keep it")

    def leave(self) -> None:
        """Remove the key, as far as the device answers."""
        if self._is_registered:
            self._is_registered = False
            withdraw_key(self.unit, self.key, lambda others: self.stays_reserved)


def register_paths(unit: Unit, key: int, *, from_scratch: bool) -> set[str]:
    """Register `key` in place of any other; return the paths that have it.  Raises ReservationError if there is none.

    from_scratch: unregister each path first.  When Linux's SCSI target removes the key of an earlier login, it refuses
        all sessions of that initiator until one registers anew.
    """
    registered, failure = set(), ReservationError(f"{unit.name}: no path works")
    for path in sorted(unit.paths()):
        try:
            unit.register(path, key, replace=True)
            # never the last key: the reservation would end
            if from_scratch and len(unit.read().keys) > 1:
                unit.unregister(path, key)
                unit.register(path, key, replace=True)
            registered.add(path)
        except ReservationError as error:
            failure = error
    if not registered:
        raise failure
    return registered


def reserve(unit: Unit, key: int) -> None:
    """Reserve the unit for all registrants, of which `key` is one; raises ReservationError.

    A refusal is a success if the unit then admits the key.  Linux's NVMe target refuses every registrant but the first.
    """
    try:
        unit.reserve(key)
    except ReservationError:
        if not unit.read().admits(key):
            raise


def try_fence(unit: Unit, key: int) -> None:
    """Send the command that fences a host, against a key that nobody has; this host must have `key`.

    Raises NotSupported if the unit lacks that command, and ReservationError if its answer does not show that it has it.
    """
    try:
        _preempt(unit, key, _NOBODY)
    except ReservationConflict:
        # the answer to a victim without a key, but also to a caller without one
        if key not in unit.read().keys:
            raise


def remove_key(unit: Unit, key: int, victim: int) -> None:
    """Return when the unit is seen to admit `key` and not `victim`; raises ReservationError.

    The state decides, not the result of the command: that is the same conflict if the victim has no key, and if the
    caller has none.
    """
    reason = "it keeps re-registering"
    for attempt in range(_PREEMPT_ATTEMPTS + 1):
        state = unit.read()
        if not state.admits(key):
            raise ReservationError(f"{unit.name}: this node's key or the reservation is missing")
        if victim not in state.keys:
            return
        if attempt < _PREEMPT_ATTEMPTS:
            try:
                _preempt(unit, key, victim)
            except NotSupported as error:
                remedy = f"only if no host uses the device any longer, remove all keys with {unit.vocabulary().clear}"
                raise NotSupported(f"{error}; {remedy}") from error
            except ReservationError as error:
                reason = str(error)
    raise ReservationError(f"{unit.name}: cannot remove the key {victim:#x}: {reason}")


def withdraw_key(
    unit: Unit, key: int, needs_placeholder: Callable[[set[int]], bool], placeholder: int = PLACEHOLDER
) -> None:
    """Remove the own `key` from all paths, as far as the devices answer.

    needs_placeholder: gets the other keys.  They are read after the own one was replaced, so that two hosts which leave
        at once do not both count on the other.
    placeholder: key that replaces the own one meanwhile
    """
    with contextlib.suppress(ScoutfsError):
        if key not in unit.read().keys:
            return
        changed = [path for path in sorted(unit.paths()) if _replace_key(unit, path, key, placeholder)]
        keys = set(unit.read().keys)
        if key in keys:
            # the only way to reach the paths that are down
            with contextlib.suppress(ReservationError):
                unit.preempt(placeholder, key)
        if needs_placeholder(keys - {key, placeholder}):
            return
        for path in changed:
            with contextlib.suppress(ReservationError):
                unit.unregister(path, placeholder)


def reserved_otherwise(unit: Unit) -> str:
    """Return the message for a device with a reservation that is not of ScoutFS."""
    words = unit.vocabulary()
    text = f"another program has reserved the device, such as a fence agent: see {words.show}"
    remedy = f"only if no host uses the device any longer, remove the reservation with {words.clear}"
    return f"{unit.name}: {text}; {remedy}"


def _preempt(unit: Unit, key: int, victim: int) -> None:
    try:
        unit.preempt(key, victim)
    except NotSupported as error:
        lack = f"the storage lacks {unit.vocabulary().abort}, the command that fences a host"
        raise NotSupported(f"{error}, so {lack}") from error


def _replace_key(unit: Unit, path: str, key: int, new: int) -> bool:
    """Give a path the key `new` if it has `key`, and return True if that has happened.

    The state decides: if Linux's SCSI target cannot save its keys, it changes one and then reports an error.
    """
    registrations = unit.read().keys.count(key)
    try:
        unit.change(path, key, new)
    except ReservationConflict:
        return False
    except ReservationError:
        return unit.read().keys.count(key) < registrations
    return True


def _key_of(unit: Unit, path: str) -> list[int]:
    """Return the key of a path, if it has one.  A device does not tell it, but lets the path change only that key."""
    for key in set(unit.read().keys):
        with contextlib.suppress(ReservationError):
            unit.change(path, key, key)
            return [key]
    return []


class _Standing(IntEnum):
    UNVERIFIED = 0
    VERIFIED = 1
    FENCED = 2
