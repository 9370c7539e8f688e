"""Virtual time, processes and threads.

Each simulated thread is a real one, so that blocking code and event loops run unchanged.  But only one of them runs at
any time: it keeps the processor until it blocks, and then wakes the thread that is due next.  Time passes only through
these decisions, which depend on nothing but the seed.
"""

import _thread
import contextlib
import heapq
import itertools
import math
import random
from collections.abc import Callable
from typing import Any, NoReturn

FIRST_PID = 5_000_000
"""First process and thread ID.  It is above Linux's maximum, so a stray signal cannot hit a real process."""
CLOCK_READ = 1e-6
"""Seconds that pass with each read of a clock, so that a loop that polls the clock ends."""
LATENCY = 50e-6
"""Usual maximum of the seconds from the wake-up of a thread until it runs."""
STALL = 0.02
"""Maximum of the same on a busy host."""

_new_real_lock = _thread.allocate_lock
_start_real_thread = _thread.start_new_thread


class Process:
    """Simulated process.

    machine: its host; None for the process of the scenario
    parent: process whose death kills this one
    """

    def __init__(self, scheduler: Scheduler, name: str, machine: Any = None, parent: Process | None = None) -> None:
        self.scheduler = scheduler
        self.name = name
        self.machine = machine
        self.parent = parent
        self.pid = next(scheduler.ids)
        self.threads: dict[int, Thread] = {}
        self.children: list[Process] = []
        self.exit_code: int | None = None
        """Set as soon as the process is dead; negative after a signal."""
        self.has_exited = False
        """True once its device I/O has ended too, and its descriptors are closed."""
        self.io_in_flight = 0
        self.at_exit: dict[object, Callable[[], object]] = {}
        """Functions that release its resources, by resource."""
        self.after_running: Callable[[], object] | None = None
        """Called whenever one of its threads gives up the processor."""
        self.globals: dict[str, Any] = {}
        """Its values of the variables that each real process has for itself."""
        self.exited = WaitQueue(scheduler)
        self._is_stopped = False
        self._due: list[Thread] = []
        """Threads that became runnable while the process was stopped."""
        if parent is not None:
            parent.children.append(self)

    def start(self, main: Callable[[], int | None]) -> None:
        """Run the main thread; its result is the exit code."""
        self.scheduler.start_thread(self, lambda: self.kill(main() or 0), self.pid)

    def kill(self, exit_code: int = -9) -> None:
        """End all threads where they are.  No `finally` block runs."""
        if self.exit_code is None:
            self.exit_code = exit_code
            for child in list(self.children):
                child.kill()
            self.finish_exit()

    def finish_exit(self) -> None:
        """Release the resources of a dead process, unless it or a child still has device I/O in flight."""
        if self.exit_code is None or self.has_exited or self.io_in_flight or self.children:
            return
        self.has_exited = True
        while self.at_exit:
            self.at_exit.popitem()[1]()
        self.exited.wake_all()
        if self.parent is not None:
            self.parent.children.remove(self)
            self.parent.finish_exit()

    def stop(self) -> None:
        """Stop the process, as SIGSTOP does."""
        self._is_stopped = True

    def resume(self) -> None:
        """Let a stopped process continue."""
        self._is_stopped = False
        while self._due:
            self.scheduler.wake(self._due.pop())

    def may_run(self, thread: Thread) -> bool:
        """Return True if a runnable thread can get the processor now."""
        if self._is_stopped:
            self._due.append(thread)
        return self.exit_code is None and not self._is_stopped


class Thread:
    """Simulated thread."""

    def __init__(self, process: Process, tid: int) -> None:
        self.process = process
        self.tid = tid
        self.state = b"R"
        self.is_in_lookup = False
        """True while it waits for a shared inode lock."""
        """State as /proc shows it."""
        self.turn = 0
        """Number of times that it has run.  It tells current entries of the agenda from outdated ones."""
        self.system_call = b""
        """Contents of /proc/TID/syscall."""
        self.baton = _new_real_lock()
        """Real lock that is released to let the thread run."""
        self.baton.acquire()


class Scheduler:
    """Agenda of threads and events.  The real thread that creates it becomes the thread of the scenario.

    on_error: gets each exception that ends a thread or an event; it must not return
    """

    def __init__(self, seed: int, on_error: Callable[[BaseException], NoReturn]) -> None:
        self.seed = seed
        self.now = 0.0
        self.random = random.Random(seed)
        self.ids = itertools.count(FIRST_PID)
        self.stall_rate = 0.0
        """Fraction of the wake-ups that take up to `STALL` seconds."""
        self.switches = 0
        self.on_switch: Callable[[Process, Process], None] = lambda old, new: None
        """Called when the processor passes from one process to another."""
        self._on_error = on_error
        self._agenda: list[tuple[float, int, Any, int]] = []
        """Heap of time, serial number, a thread or a function, and the turn of the thread or -1."""
        self._serials = itertools.count()
        process = Process(self, "scenario")
        self.current = process.threads[process.pid] = Thread(process, process.pid)

    def read_clock(self) -> float:
        """Return the seconds since the start of the world."""
        self.now += CLOCK_READ
        return self.now

    def after(self, seconds: float, event: Callable[[], object]) -> None:
        """Call a function later.  It runs outside of all processes, and must not block."""
        heapq.heappush(self._agenda, (self.now + seconds, next(self._serials), event, -1))

    def start_thread(self, process: Process, function: Callable[[], object], tid: int | None = None) -> Thread:
        """Run a function in a new thread of a process."""
        thread = Thread(process, tid or next(self.ids))
        process.threads[thread.tid] = thread

        def main() -> None:
            thread.baton.acquire()
            try:
                function()
            except BaseException as error:  # noqa: BLE001 - reported as the failure of the run
                self._on_error(error)
            del process.threads[thread.tid]
            thread.turn += 1
            self._pass_on(thread)

        _start_real_thread(main, ())
        self.wake(thread)
        return thread

    def wake(self, thread: Thread, seconds: float = 0.0) -> None:
        """Make a blocked thread runnable, now or later.  Of several wake-ups only the earliest counts."""
        draw = self.random.random()
        latency = draw / self.stall_rate * STALL if draw < self.stall_rate else draw * LATENCY
        if not seconds:
            thread.state = b"R"
        heapq.heappush(self._agenda, (self.now + seconds + latency, next(self._serials), thread, thread.turn))

    def block(self, timeout: float = math.inf, state: bytes = b"S") -> None:
        """Give up the processor until `wake` or the timeout."""
        thread = self.current
        thread.state = state
        if timeout < math.inf:
            self.wake(thread, max(timeout, 0.0))
        if not self._pass_on(thread):
            thread.baton.acquire()

    def sleep(self, seconds: float, state: bytes = b"S") -> None:
        """Block for some time."""
        end = self.now + seconds
        self.block(seconds, state)
        while self.now < end:
            self.block(end - self.now, state)

    def _pass_on(self, thread: Thread) -> bool:
        """Run events until a thread is due, and let it run.  Return True if that is the calling thread."""
        try:
            if thread.process.after_running is not None:
                thread.process.after_running()
            following = self._next_thread()
        except BaseException as error:  # noqa: BLE001 - reported as the failure of the run
            self._on_error(error)
        following.turn += 1
        following.state = b"R"
        if following is thread:
            return True
        self.switches += 1
        self.current = following
        if following.process is not thread.process:
            self.on_switch(thread.process, following.process)
        following.baton.release()
        return False

    def _next_thread(self) -> Thread:
        while True:
            assert self._agenda, "all threads are blocked forever"
            time, _, item, turn = heapq.heappop(self._agenda)
            if turn < 0:
                self.now = max(self.now, time)
                item()
            elif turn == item.turn:
                self.now = max(self.now, time)
                if item.process.may_run(item):
                    return item


class WaitQueue:
    """Threads that wait for a condition."""

    __slots__ = ("_scheduler", "_threads")

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._threads: list[Thread] = []

    def wait_for(self, condition: Callable[[], object], timeout: float = math.inf, state: bytes = b"S") -> bool:
        """Block until a condition is true; return False after the timeout."""
        scheduler = self._scheduler
        deadline = scheduler.now + timeout
        while not condition():
            if scheduler.now >= deadline:
                return False
            self._threads.append(scheduler.current)
            scheduler.block(deadline - scheduler.now, state)
            with contextlib.suppress(ValueError):
                self._threads.remove(scheduler.current)
        return True

    def wake_all(self) -> None:
        """Make the threads check their conditions."""
        while self._threads:
            self._scheduler.wake(self._threads.pop())
