"""Interface of one path to a SCSI or NVMe device, and the ways in which its commands fail."""

from __future__ import annotations

import errno
from enum import Enum, auto
from typing import Protocol

from scoutfs.fencing.reservation_rules import UnitState

ANSWER_SIZE = 8192
"""Bytes for the answer of a device."""

READ_TIMEOUT_MS = 10_000

CHANGE_TIMEOUT_MS = 30_000
"""Timeout of a command that changes keys, as in Linux's own drivers: an abort waits for the commands of its victim."""


class Failure(Enum):
    """Reason for which a command has failed."""

    CONFLICT = auto()
    """The keys or the reservation forbid the command.  It has changed nothing."""

    UNSUPPORTED = auto()
    """The device lacks the command, or one of its options.  It has changed nothing."""

    ATTENTION = auto()
    """The device has reported an earlier event instead of running the command."""

    OTHER = auto()
    """Any other reason.  The command may have taken effect."""


class CommandFailed(OSError):
    """A device has answered a command with an error (EIO); `text` is its reason in words."""

    def __init__(self, failure: Failure, text: str) -> None:
        super().__init__(errno.EIO, text)
        self.failure = failure


class Port(Protocol):
    """Open path to a device.  The methods block, and raise CommandFailed, or another OSError if there is no answer.

    persistent: ask the device to keep all keys through a loss of power
    """

    def read(self) -> UnitState:
        """Return the present state."""

    def is_persistent(self) -> bool:
        """Return True if the device says that its present keys survive a loss of power."""

    def register(self, key: int, *, replace: bool, persistent: bool) -> None:
        """Register `key`; if the path has another one, that is a conflict without `replace`."""

    def change(self, key: int, new: int, *, persistent: bool) -> None:
        """Replace `key` with another one."""

    def unregister(self, key: int, *, persistent: bool) -> None:
        """Remove `key` from this path."""

    def reserve(self, key: int) -> None:
        """Reserve the device as "write exclusive, all registrants"."""

    def preempt(self, key: int, victim: int) -> None:
        """Remove `victim` from all paths of all hosts, and abort their commands."""
