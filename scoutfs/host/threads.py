"""Starting threads on a host that may have run out of tasks or memory (docs/internals/design.md#blocked-requests)."""

import contextlib
import errno
import threading
from collections.abc import Callable, Iterator

from scoutfs.errors import ScoutfsError


class NoThread(ScoutfsError):
    """A thread could not be started, because the host is out of tasks or memory (EAGAIN)."""

    def __init__(self) -> None:
        text = "cannot start a thread: out of memory, or the task limit was reached (TasksMax, ulimit -u)"
        super().__init__(text, errno.EAGAIN)


def start_thread(function: Callable[[], object], name: str | None = None) -> threading.Thread:
    """Run a function in a new daemon thread, and return the thread.  Raises NoThread."""
    thread = threading.Thread(target=function, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise NoThread from error
    return thread


def for_each[Item](function: Callable[[Item], object], items: Iterator[Item], threads: int) -> None:
    """Call a blocking function for each item, in up to `threads` threads; the calling thread is one of them.

    If a call raises an exception, no new calls start.  The first exception is re-raised once all calls have finished.
    """
    lock = threading.Lock()
    errors: list[BaseException] = []

    def work() -> None:
        try:
            while not errors:
                with lock:
                    try:
                        item = next(items)
                    except StopIteration:
                        return
                function(item)
        except BaseException as error:  # noqa: BLE001 - raised again in the calling thread
            errors.append(error)

    others = []
    with contextlib.suppress(NoThread):
        for _ in range(threads - 1):
            others.append(start_thread(work))
    work()
    for thread in others:
        thread.join()
    if errors:
        raise errors[0]
