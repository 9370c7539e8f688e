"""Threads on a host that may refuse new ones, at the limit of tasks or of memory (docs/design.md#blocked-requests)."""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

from scoutfs.errors import ScoutfsError

_Item = TypeVar("_Item")


class NoThread(ScoutfsError):
    """Refusal of the host to start a thread (EAGAIN)."""

    def __init__(self) -> None:
        text = "cannot start a thread: out of memory, or the task limit was reached (TasksMax, ulimit -u)"
        super().__init__(text, errno.EAGAIN)


def start_thread(function: Callable[[], object], name: str | None = None) -> threading.Thread:
    """Run a function in a new thread, which does not delay the exit of the process.  Raises NoThread."""
    thread = threading.Thread(target=function, name=name, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise NoThread from error
    return thread


def for_each(function: Callable[[_Item], object], items: Iterator[_Item], threads: int) -> None:
    """Call a blocking function for each item, in up to `threads` threads; the calling thread is one of them.

    After an exception no further call begins.  The first one is raised when all calls have ended.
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
