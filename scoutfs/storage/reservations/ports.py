"""The interface to a single path of a SCSI or NVMe device, and the ways in which its commands can fail."""

import errno
from enum import Enum, auto
from typing import Protocol

from scoutfs.storage.reservations.reservation_rules import UnitState

ANSWER_SIZE = 8192
"""Size in bytes of the buffer for a device's response."""

READ_TIMEOUT_MS = 10_000

CHANGE_TIMEOUT_MS = 30_000
"""Timeout for commands that change keys; the same as in Linux's drivers.  An abort has to wait for pending I/O."""


class Failure(Enum):
    """The reason why a reservation command failed."""

    CONFLICT = auto()
    """The registered keys or the reservation do not allow the command.  Nothing was changed."""

    UNSUPPORTED = auto()
    """The device does not support the command or one of its options.  Nothing was changed."""

    ATTENTION = auto()
    """The device reported an earlier event (a unit attention) instead of running the command."""

    BUSY = auto()
    """The device cannot run the command yet, as while a controller takes over.  Nothing was changed."""

    STANDBY = auto()
    """The path runs reservation commands, but neither reads nor writes."""

    OTHER = auto()
    """Any other reason.  The command may have taken effect."""


class CommandFailed(OSError):
    """A device responded to a command with an error (EIO); `text` describes the reason."""

    def __init__(self, failure: Failure, text: str) -> None:
        super().__init__(errno.EIO, text)
        self.failure = failure


class Port(Protocol):
    """An open path to a device.  The methods block; they raise CommandFailed, or OSError if there is no response.

    persistent: ask the device to preserve all keys through a power loss
    """

    def read(self) -> UnitState:
        """Read the current reservation and the registered keys."""

    def is_persistent(self) -> bool:
        """Return True if the device reports that its current keys will survive a power loss."""

    def is_standby(self) -> bool:
        """Return True if the path runs reservation commands, but neither reads nor writes."""

    def caches_writes(self) -> bool:
        """Return True if the device reports a write cache that Linux may have missed; see `LogicalUnit.check_cache`."""

    def register(self, key: int, *, replace: bool, persistent: bool) -> None:
        """Register `key`.  Unless `replace` is set, this fails with a conflict if the path already has another key."""

    def change(self, key: int, new: int, *, persistent: bool) -> None:
        """Replace `key` with `new`."""

    def unregister(self, key: int, *, persistent: bool) -> None:
        """Remove `key` from this path."""

    def reserve(self, key: int) -> None:
        """Reserve the device as "write exclusive, all registrants"."""

    def preempt(self, key: int, victim: int) -> None:
        """Remove the key `victim` from all paths of all hosts, and abort its in-flight commands if the target can."""
