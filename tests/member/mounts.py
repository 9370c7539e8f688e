"""Controller of `mount_process` that leaves no process behind."""

import contextlib
import json
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.mounted.warm import warm_server


class Mount:
    """Process with a member; `events` are the JSON objects that it has printed."""

    def __init__(self, given: dict[str, Any]) -> None:
        self.process = warm_server().start(["mount_process", json.dumps(given)], os.environ)
        self.slot = given["slot"]
        self.rid = given["rid"]
        self.events: list[dict[str, Any]] = []
        self._lines: queue.Queue[dict[str, Any] | None] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        first = self.wait(lambda event: "spawned" in event or "refused" in event)
        self.member = first.get("spawned", 0)
        self.refused = first.get("refused")

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(json.loads(line))
        self._lines.put(None)

    def wait(self, wanted: Callable[[dict[str, Any]], object], timeout: float = 30.0) -> dict[str, Any]:
        """Return the next event of the given kind."""
        deadline = time.monotonic() + timeout
        while True:
            event = self._lines.get(timeout=max(0.001, deadline - time.monotonic()))
            assert event is not None, f"the process has ended, after {self.events}"
            self.events.append(event)
            if wanted(event):
                return event

    def say(self, words: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(words + "\n")
        self.process.stdin.flush()

    def facts(self) -> dict[str, Any]:
        self.say("facts")
        return self.wait(lambda event: "facts" in event)["facts"]

    def wait_for(self, **wanted: Any) -> dict[str, Any]:
        """Wait until all facts have the given values; returns the facts."""
        deadline = time.monotonic() + 30.0
        while True:
            facts = self.facts()
            if all(facts[name] == value for name, value in wanted.items()):
                return facts
            assert time.monotonic() < deadline, f"not {wanted}: {facts}"
            time.sleep(0.02)

    def leave(self) -> str | None:
        """Leave; returns the reason if the leave was not clean."""
        self.say("leave")
        left = self.wait(lambda event: "left" in event)["left"]
        assert self.process.wait(timeout=10) == 0
        return left

    def log(self) -> list[str]:
        return [event["log"] for event in self.events if "log" in event]

    def end(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(timeout=10)
        assert self.process.stderr is not None
        print(self.process.stderr.read(), end="", file=sys.stderr)
        for stream in (self.process.stdin, self.process.stdout, self.process.stderr):
            assert stream is not None
            with contextlib.suppress(OSError):
                stream.close()
        self._reader.join(timeout=10)


def is_running(pid: int) -> bool:
    """Return True if a process exists and is no zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def wait_until(condition: Callable[[], object], timeout: float = 20.0) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.01)


@contextlib.contextmanager
def mounts() -> Iterator[Callable[..., Mount]]:
    """Return a function that starts a mount; all mounts are killed at the end."""
    with contextlib.ExitStack() as stack:

        def start(**given: Any) -> Mount:
            mount = Mount(given)
            stack.callback(mount.end)
            return mount

        yield start
