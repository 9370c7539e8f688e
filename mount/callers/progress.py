"""The progress of a caller through kernel code that sends no FUSE request, inferred from its scheduler state."""

import trio

from scoutfs.host.scheduling import read_cpu_time, read_state

_RUN = 0.001
"""CPU time in seconds after which a thread has certainly left a short section of kernel code."""
_RETURN = 0.02
"""CPU time in seconds after which a thread has certainly returned from its system call."""
_UNSEEN = 0.25
"""Seconds after which a thread is assumed to have returned from its system call.

This applies if the thread is blocked on something else, or is hidden in another pid namespace.
"""


class ThreadProgress:
    """A monitor for the progress of thread `tid`, measured from the time the monitor is created.

    A `tid` of 0 stands for a thread in another pid namespace.
    """

    def __init__(self, tid: int) -> None:
        self.tid = tid
        self._begun = trio.current_time()
        self._run_time: float | None = None  # the thread's CPU time when it was first sampled

    def has_run(self) -> bool:
        """Return True if the thread has had a chance to run: it is asleep, has used some CPU time, or has ended.

        That is never known of a thread in another pid namespace, so every wait for it needs a timeout.
        """
        return self.tid != 0 and (read_state(self.tid) != b"R" or self._seconds_run() >= _RUN)

    def has_returned(self, may_be_blocked: bool) -> bool:
        """Return True if the thread seems to have returned from the system call whose last request we answered.

        may_be_blocked: True if another request is keeping pages locked that the system call may need
        """
        state = read_state(self.tid) if self.tid else b"D"
        if state == b"D":
            return not may_be_blocked and trio.current_time() - self._begun >= _UNSEEN
        return state != b"R" or self._seconds_run() >= _RETURN

    def _seconds_run(self) -> float:
        now = read_cpu_time(self.tid)
        if now is None:
            now = trio.current_time()  # elapsed time is the next best measure
        if self._run_time is None:
            self._run_time = now
        return now - self._run_time
