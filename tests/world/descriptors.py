"""Descriptors that a thread can wait for: the base of sockets, and replacements for epoll and poll."""

import errno
import itertools
import math
import os
import select
from collections.abc import Callable
from typing import Any

from tests.world.scheduler import Process, Scheduler, WaitQueue

FIRST_FD = 1_000_000
"""First number of a simulated descriptor, far above the real ones."""

_NEVER = 86_400.0
"""Timeout with which trio waits if it has no deadline."""


def error(number: int) -> OSError:
    """Return the exception for an errno."""
    return OSError(number, os.strerror(number))


class Descriptors:
    """Table of all simulated descriptors.  Numbers are never reused."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.by_number: dict[int, Descriptor] = {}
        self.numbers = itertools.count(FIRST_FD)

    def find(self, file: Any) -> Descriptor:
        """Return the descriptor for a number, or for an object with `fileno`.  Raises OSError (EBADF)."""
        found = self.by_number.get(file if isinstance(file, int) else file.fileno())
        if found is None:
            raise error(errno.EBADF)
        return found


class Descriptor:
    """Open file, which stays open until all processes that have it have closed it or exited."""

    def __init__(self, table: Descriptors, number: int | None = None) -> None:
        self.table = table
        self.scheduler = table.scheduler
        self.number = next(table.numbers) if number is None else number
        self.changed = WaitQueue(self.scheduler)
        self.pollers: dict[Poller, None] = {}
        self._holders: list[Process] = []
        table.by_number[self.number] = self

    def events(self) -> int:
        """Return the poll(2) events that are pending."""
        raise NotImplementedError

    def notify(self) -> None:
        """Wake the threads that wait for a change of `events`."""
        self.changed.wake_all()
        for poller in self.pollers:
            poller.changed.wake_all()

    def give_to(self, process: Process) -> None:
        """Add the descriptor to a process."""
        self._holders.append(process)
        process.at_exit[self] = lambda: self._remove_from(process)

    def fileno(self) -> int:
        return self.number if self.scheduler.current.process in self._holders else -1

    def close(self) -> None:
        process = self.scheduler.current.process
        if process.at_exit.pop(self, None) is not None:
            self._remove_from(process)

    def release(self) -> None:
        """Handle the last close."""

    def _remove_from(self, process: Process) -> None:
        self._holders.remove(process)
        if not self._holders:
            del self.table.by_number[self.number]
            self.release()


class Condition(Descriptor):
    """Descriptor that is readable while a function returns True, like a pidfd."""

    def __init__(self, table: Descriptors, is_readable: Callable[[], object]) -> None:
        super().__init__(table)
        self._is_readable = is_readable

    def events(self) -> int:
        return select.POLLIN if self._is_readable() else 0


class Poller:
    """Set of descriptors with the events of interest."""

    def __init__(self, table: Descriptors) -> None:
        self._table = table
        self._wanted: dict[Descriptor, int] = {}
        self.changed = WaitQueue(table.scheduler)

    def register(self, file: Any, events: int = select.POLLIN) -> None:
        descriptor = self._table.find(file)
        self._wanted[descriptor] = events
        descriptor.pollers[self] = None

    modify = register

    def unregister(self, file: Any) -> None:
        self._forget(self._table.find(file))

    def close(self) -> None:
        for descriptor in list(self._wanted):
            self._forget(descriptor)

    def _forget(self, descriptor: Descriptor) -> None:
        self._wanted.pop(descriptor, None)
        descriptor.pollers.pop(self, None)

    def _ready(self) -> list[tuple[Descriptor, int]]:
        ready = []
        for descriptor, wanted in self._wanted.items():
            if events := descriptor.events() & (wanted | select.POLLERR):
                ready.append((descriptor, events))
        return ready


class Poll(Poller):
    """Replacement for `select.poll`."""

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        self.changed.wait_for(self._ready, math.inf if milliseconds is None else milliseconds / 1000)
        return [(descriptor.number, events) for descriptor, events in self._ready()]


class Epoll(Poller):
    """Replacement for `select.epoll`.  Each turn of an event loop ends here, and lets other threads run."""

    def poll(self, timeout: float, max_events: int) -> list[tuple[int, int]]:
        if timeout <= 0 or self._ready():
            self._table.scheduler.block(0.0)
        else:
            self.changed.wait_for(self._ready, math.inf if timeout >= _NEVER else timeout)
        ready = self._ready()
        for descriptor, _ in ready:
            if self._wanted[descriptor] & select.EPOLLONESHOT:
                self._forget(descriptor)
        return [(descriptor.number, events) for descriptor, events in ready]
