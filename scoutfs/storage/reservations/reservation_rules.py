"""Rules for fencing by persistent reservations (docs/internals/design.md#persistent-reservations).

The module is pure: it reads no clock, writes no log, and reaches devices only through the `Unit` and `Records` objects
that it is given.

The devices are reserved as "write exclusive, all registrants", and each node registers its rid as its key.  A device
lets any host register, even a fenced one.  So a fence lasts only because both sides keep to this order:

    fencer:  record the key on the volume,  then remove it from the devices
    node:    stop all writes,  register,  read the records,  then resume writing

Either the node finds its key in the records, or the removal comes after its registration.

A key admits every write on its path, and a device does not reveal which paths belong to the same host.  So a fence also
*sweeps*: it removes every key not known to belong to another host.  A healthy node that loses its key this way simply
registers again.

The reservation ends when the last key is removed, yet a fenced node's write can linger in its host indefinitely.  So
until all fenced nodes are proved dead, the last key is replaced by `PLACEHOLDER` instead of being removed.
"""

import contextlib
import errno
from collections.abc import Callable, Collection, MutableSequence, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.storage.reservations.protocols import Vocabulary

PLACEHOLDER = int.from_bytes(b"SCFENCED")
"""Key that keeps a device reserved after the last node or tool has left."""

SWEEPING = (1 << 64) - 1
"""The epoch value during a sweep.  While it is set, a missing key does not mean that its node was fenced."""

_STANDING, _EPOCH = range(2)
"""Indexes into `shared`, which holds the node's `_Standing` and the last epoch in which its key was seen registered."""

_NOBODY = int.from_bytes(b"SCNOBODY")
"""A key that no host ever registers, used to test the preempt command."""

_PREEMPT_ATTEMPTS = 3
_JOIN_ATTEMPTS = 5


class ReservationError(ScoutfsError):
    """A device rejected a command or never received it (EIO).  A retry may succeed."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class ReservationConflict(ReservationError):
    """A device rejected a command because of its keys or reservation.  Nothing was changed."""


class NotSupported(ReservationError):
    """A device does not support a command.  Nothing was changed."""


class KeyRemoved(ScoutfsError):
    """The node was fenced, and must never write or register again (EBADE)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EBADE)


class Reserved(Enum):
    """The kind of reservation that a device currently has."""

    NOT = "none"
    FOR_REGISTRANTS = "write exclusive, all registrants"
    OTHERWISE = "another type"


@dataclass(frozen=True, slots=True)
class UnitState:
    """A device's reservation and its registered keys, of which there is one per SCSI path or per NVMe host."""

    reserved: Reserved
    keys: tuple[int, ...]

    def admits(self, key: int) -> bool:
        """Return True if only registrants can write, and `key` is one of them."""
        return self.reserved is Reserved.FOR_REGISTRANTS and key in self.keys


@dataclass(frozen=True, slots=True)
class Recorded:
    """The contents of the volume's fence records.

    fenced: the keys of fenced nodes
    epoch: a number that changes before each new reservation and after each sweep, or `SWEEPING`
    dead: the keys of nodes whose hosts have proved that none of their writes are still in flight
    """

    fenced: frozenset[int]
    epoch: int
    dead: frozenset[int]

    @property
    def needs_reservation(self) -> bool:
        """True if a fenced node may still have a write in flight."""
        return not self.fenced <= self.dead


class Unit(Protocol):
    """A SCSI logical unit or NVMe namespace, as seen from this host.  All methods block and raise ReservationError."""

    name: str

    def paths(self) -> frozenset[str]:
        """Return the names of the paths that currently work."""

    def vocabulary(self) -> Vocabulary:
        """Return the terms of the device's protocol, for use in messages."""

    def initiators(self) -> frozenset[str]:
        """Return the paths' iSCSI initiator names or NVMe host IDs.  Other transports have none."""

    def backstore_risk(self) -> str:
        """Return how the backstore of the target may lose synced data, with the remedy, or "" if none is known."""

    def check_cache(self) -> None:
        """Make sure that flushes reach the device's write cache, which a reservation can hide from a host."""

    def read(self) -> UnitState:
        """Read the device's current reservation and keys."""

    def register(self, path: str, key: int, *, replace: bool) -> None:
        """Register `key` on a path.  Fails if the path already has a key, unless `replace` is set."""

    def change(self, path: str, key: int, new: int) -> None:
        """Change a path's key from `key` to `new`."""

    def unregister(self, path: str, key: int) -> None:
        """Remove a path's registration, which must be `key`.  Removing the last key ends the reservation."""

    def reserve(self, key: int) -> None:
        """Reserve the unit for all registrants, through any path that has `key`."""

    def preempt(self, key: int, victim: int) -> None:
        """Remove `victim` from all paths of all hosts and abort their commands, through any path that has `key`."""


class Records(Protocol):
    """The fence records on a volume.  All methods block and raise ScoutfsError, or KeyRemoved if the volume is gone."""

    def read(self) -> Recorded:
        """Read the current fence records."""

    def begin_epoch(self, epoch: int | None = None) -> None:
        """Durably record `epoch`, or a fresh epoch if it is None."""

    def add_dead(self, key: int) -> None:
        """Record that the node with this key is dead."""


class Registrant:
    """A node's key registration on its devices.  Methods propagate errors from the units and records.

    units: in the same order on all hosts, so that the first unit decides between two nodes that fence each other
    shared: two 64-bit numbers, initially 0, in memory shared by all of the node's processes
    check_volume: raises KeyRemoved unless all devices still hold the volume, without which its records mean nothing
    """

    def __init__(
        self,
        key: int,
        units: Sequence[Unit],
        records: Records,
        shared: MutableSequence[int],
        check_volume: Callable[[], None],
    ) -> None:
        self._check_volume = check_volume
        self._key = key
        self._units = units
        self._records = records
        self._shared = shared
        self._registered: list[set[str]] = [set() for _ in units]

    @property
    def may_write(self) -> bool:
        """True if the node has checked the fence records since it last registered, and has not been fenced."""
        return self._shared[_STANDING] == _Standing.VERIFIED

    def take_free_paths(self) -> set[int]:
        """Register our key on every path that has none yet.

        Returns the keys found on the remaining paths, which `join` would replace.
        """
        found: set[int] = set()
        for unit in self._units:
            for path in sorted(unit.paths()):
                try:
                    unit.register(path, self._key, replace=False)
                except ReservationError:
                    found.update(_key_of(unit, path))
        return found - {self._key}

    def join(self, dead: frozenset[int]) -> None:
        """Register for the first time, replacing this host's existing key.  The host's earlier nodes must all be dead.

        dead: the keys of those earlier nodes.  They are removed, even from paths that are down or renamed, and
            recorded as dead, even if no leader has fenced them yet.
        """
        # Several attempts may be needed.  No leader knows this node yet, so any concurrent fence sweeps its key away.
        # And removing a dead key can lock this host out until it registers again (see `register_paths`).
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
        """Return True if the registration is intact, or False if `mend` is needed.  Changes nothing on the devices."""
        return self._is_admitted() and all(unit.paths() <= known for unit, known in zip(self._units, self._registered))

    def mend(self, *, from_scratch: bool = False) -> None:
        """Register on all working paths, and reserve the devices.  Raises KeyRemoved if the node has been fenced.

        The node must have no writes in flight, and must not start any until this returns.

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
                # A new epoch shows other nodes that their keys were lost with the reservation, not removed by a fence.
                self._records.begin_epoch()
                reserve(unit, self._key)
        self._shared[_STANDING] = _Standing.VERIFIED
        if not self._is_admitted():
            raise ReservationError(f"{self._units[0].name}: the device did not keep this node's key or reservation")

    def fence(self, victim: int, record: Callable[[int], None]) -> None:
        """Remove the key `victim` from all devices and bar it from registering again.  Call `sweep` afterward.

        record: durably adds a key to the fence records
        """
        record(victim)
        for unit in self._units:
            remove_key(unit, self._key, victim)

    def sweep(self, spared: Collection[int], begin_epoch: Callable[[int | None], None]) -> set[int]:
        """Remove and return all keys that could admit a write from a fenced host.  Calls must not overlap.

        spared: rids of nodes that are known to be on other hosts
        begin_epoch: see `Records.begin_epoch`
        """
        recorded = self._records.read()
        known = set(spared) - recorded.fenced - recorded.dead | {self._key}
        swept: set[int] = set()
        for unit in self._units:
            # Remove each key only once.  If it comes back, its node is alive and so is not a leftover on the fenced
            # host.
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
        """Permanently remove this node's key from all paths, on a best-effort basis."""
        self._shared[_STANDING] = _Standing.FENCED
        for unit in self._units:
            withdraw_key(unit, self._key, self._needs_placeholder)

    def _needs_placeholder(self, others: set[int]) -> bool:
        """Return True if `PLACEHOLDER` must stay registered to keep the device reserved after we leave.

        That is the case if a fenced node may still have a write in flight, and the remaining keys, `others`, all belong
        to fenced nodes.
        """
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
        """Raise KeyRemoved if this node has been fenced.

        A node counts as fenced if the records list its key, or if the key has disappeared even though no sweep or
        new reservation could have removed it.
        """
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
        self._check_volume()
        return recorded


class Visitor:
    """A temporary registration for a tool that writes to a device from a host with no mounted node.

    The methods raise ReservationError.

    stays_reserved: if True, `leave` keeps the device reserved by leaving `PLACEHOLDER` behind
    """

    def __init__(self, key: int, unit: Unit) -> None:
        self.key = key
        self.unit = unit
        self.stays_reserved = False
        self._has_excluded = False
        self._is_registered = False

    def enter(self) -> None:
        """Register if crashed nodes have left the device reserved.  Any key that this host already has is kept."""
        if self.unit.read().reserved is Reserved.FOR_REGISTRANTS:
            self._is_registered = True
            for path in sorted(self.unit.paths()):
                with contextlib.suppress(ReservationError):
                    self.unit.register(path, self.key, replace=False)

    def is_reserved(self) -> bool:
        """Return True if the device is reserved for registrants.  If it does not answer, return what `enter` found."""
        try:
            return self.unit.read().reserved is Reserved.FOR_REGISTRANTS
        except ReservationError:
            return self._is_registered

    def exclude_others(self, record: Callable[[int], None] = lambda key: None) -> None:
        """Reserve the device until `leave`, and fence all other keys.  For `record`, see `Registrant.fence`.

        An existing reservation may be holding back a late write, so it sets `stays_reserved`.
        """
        if not self._has_excluded:
            self.stays_reserved |= self.unit.read().reserved is Reserved.FOR_REGISTRANTS
            self._has_excluded = True
        self._is_registered = True
        refused = self.unit.paths() - register_paths(self.unit, self.key, from_scratch=True)
        if refused:
            raise ReservationError(f"{self.unit.name}: the path {min(refused)} refuses a key")
        reserve(self.unit, self.key)
        for key in set(self.unit.read().keys) - {self.key}:
            if key != PLACEHOLDER:
                record(key)
            remove_key(self.unit, self.key, key)
            register_paths(self.unit, self.key, from_scratch=True)
            reserve(self.unit, self.key)  # the reservation has ended if the last node left while we had no key
        if not self.unit.read().admits(self.key):
            raise ReservationError(f"{self.unit.name}: the device accepts a reservation, but does not keep it")
        if self.stays_reserved:
            self.unit.check_cache()

    def leave(self) -> None:
        """Remove the tool's key, on a best-effort basis."""
        if self._is_registered:
            self._is_registered = False
            # The last node may have left meanwhile, and relied on our key to keep the device reserved.
            may_be_last = not self._has_excluded
            with contextlib.suppress(ScoutfsError):
                may_be_last = may_be_last and PLACEHOLDER not in self.unit.read().keys
            withdraw_key(self.unit, self.key, lambda others: self.stays_reserved or (may_be_last and not others))


def register_paths(unit: Unit, key: int, *, from_scratch: bool) -> set[str]:
    """Register `key` on every path, replacing any other key, and return the paths that accepted it.

    Raises ReservationError if none did.

    from_scratch: unregister each path first.  When the Linux SCSI target removes a key left by an earlier login, it
        rejects all of that initiator's sessions until one of them registers afresh.
    """
    registered: set[str] = set()
    failure = ReservationError(f"{unit.name}: no path works")
    for path in sorted(unit.paths()):
        try:
            unit.register(path, key, replace=True)
            # Never unregister the last key, because that would end the reservation.  Some arrays apply the command to
            # all their ports, so our key on other paths does not count.
            if from_scratch and set(unit.read().keys) - {key}:
                unit.unregister(path, key)
                unit.register(path, key, replace=True)
            registered.add(path)
        except ReservationError as error:
            failure = error
    if not registered:
        raise failure
    return registered


def reserve(unit: Unit, key: int) -> None:
    """Reserve the unit for all registrants, using our registered `key`.  Raises ReservationError.

    A rejection is ignored if the unit admits the key anyway, because the Linux NVMe target rejects this command from
    every registrant but the first.
    """
    try:
        unit.reserve(key)
    except ReservationError:
        if not unit.read().admits(key):
            raise


def try_fence(unit: Unit, key: int) -> None:
    """Test whether the unit supports fencing, by preempting a key that no host has.  `key` must be registered.

    Raises NotSupported if the unit lacks the command, and ReservationError if the result is inconclusive.
    """
    try:
        _preempt(unit, key, _NOBODY)
    except ReservationConflict:
        # A conflict is expected, as the victim has no key.  But it proves nothing if our own key is missing too.
        if key not in unit.read().keys:
            raise


def remove_key(unit: Unit, key: int, victim: int) -> None:
    """Preempt the key `victim`, and verify that it is gone while `key` is still admitted.  Raises ReservationError.

    Success is judged by reading the unit's state, because the command reports the same conflict whether it is the
    victim or the caller that has no key.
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
    """Remove our own `key` from all paths, on a best-effort basis.

    needs_placeholder: given the other keys, returns True to leave the placeholder registered.  The keys are read after
        ours has been replaced, so two hosts that leave at the same time cannot each rely on the other.
    placeholder: the key that stands in for ours in the meantime
    """
    with contextlib.suppress(ScoutfsError):
        if key not in unit.read().keys:
            return
        changed = [path for path in sorted(unit.paths()) if _replace_key(unit, path, key, placeholder)]
        keys = set(unit.read().keys)
        if key in keys:
            # Preempting is the only way to remove the key from paths that are down.
            with contextlib.suppress(ReservationError):
                unit.preempt(placeholder, key)
        if needs_placeholder(keys - {key, placeholder}):
            return
        for path in changed:
            with contextlib.suppress(ReservationError):
                unit.unregister(path, placeholder)


def has_key(unit: Unit, path: str, key: int) -> bool:
    """Return True if `key` is registered on `path`.  Devices do not report that, but a path can change only its key."""
    try:
        unit.change(path, key, key)
    except ReservationError:
        return False
    return True


def reserved_otherwise(unit: Unit) -> str:
    """Return the error message for a device that another program has reserved."""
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
    """Change a path's key from `key` to `new`, and return True if it was changed.

    After an error the unit's state is checked, because a Linux SCSI target that cannot save its keys makes the change
    and then reports an error.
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
    """Return a list containing the key registered on `path`, or [] if the path has no key."""
    return next(([key] for key in set(unit.read().keys) if has_key(unit, path, key)), [])


class _Standing(IntEnum):
    """A node's permission to write, shared among its processes."""

    UNVERIFIED = 0  # the fence records have not been checked since the last registration
    VERIFIED = 1  # the node may write
    FENCED = 2  # the node was fenced or has left, and must never register again
