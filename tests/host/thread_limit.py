"""A host that refuses new threads, within the process of a test."""

import threading

import pytest

from scoutfs.host.workers import WorkerPool


class Limit:
    """Limit on new threads for the rest of a test.  Worker pools that the test installs are removed afterwards.

    left: number of threads that may still be started
    started: those that were started
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.left = 1000
        self.started: list[threading.Thread] = []
        start = threading.Thread.start

        def limited(thread: threading.Thread) -> None:
            if self.left <= 0:
                raise RuntimeError("can't start new thread")
            self.left -= 1
            self.started.append(thread)
            start(thread)

        monkeypatch.setattr(threading.Thread, "start", limited)
        monkeypatch.setattr(WorkerPool, "installed", {})
