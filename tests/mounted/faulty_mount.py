"""Mounts whose n-th device operation fails, each in its own process.

    faulty_mount KIND FIRST STEP TIMEOUT DEVICE DIRECTORY OPTIONS

Mounts and unmounts with n = FIRST, FIRST + STEP ... until no operation fails.  Prints a line of JSON for each: `n`,
`happened` (the failed operations: the n-th of the mount process, and that of the member), `ready`, `code`, `said` (the
output of mount.scoutfs) and `log` (lines).
"""

import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from scoutfs.mount.options import parse_options
from scoutfs.mount.session import preflight, setup
from scoutfs.mount.session.host import Host
from tests.budget import SOAK
from tests.faults import NthFails

RUNS_MAX = 200

OPENED = 18
"""Number of the first operation after the start of the member; only every second of these fails without soak."""


class Noted(NthFails):
    """Records failed operations in a file, because the member is another process."""

    def __init__(self, n: int, kind: str, notes: Path) -> None:
        super().__init__(n, kind)
        self._notes = notes

    def _next(self, name: str) -> bool:
        failed = super()._next(name)
        if failed:
            with self._notes.open("a") as file:
                file.write(f"{name}\n")
        return failed


class Readiness:
    """Unmounts as soon as the mount is usable."""

    def __init__(self) -> None:
        self.was_ready = False
        self.said: list[str] = []

    def say(self, text: str) -> None:
        self.said.append(text)

    def ready(self, code: int = 0, text: str = "") -> None:
        self.was_ready = True
        os.kill(os.getpid(), signal.SIGTERM)

    def failed(self, code: int, text: str) -> None:
        self.said.append(text)


def mount_once(io: Noted, device: str, directory: str, options: str) -> dict[str, Any]:
    request = preflight.MountRequest(device, directory, parse_options(f"{options},foreground"), record=False)
    host = Host()
    host.io = io
    readiness = Readiness()
    code = setup.run_mount(request, readiness, host)
    return {"code": int(code), "ready": readiness.was_ready, "said": readiness.said}


def in_a_child(n: int, kind: str, timeout: float, words: list[str]) -> dict[str, Any]:
    """Mount once in a child process; the code of a child that crashes or exceeds `timeout` seconds is None."""
    with tempfile.TemporaryDirectory() as scratch:
        notes, log, result = (Path(scratch) / name for name in ("notes", "log", "result"))
        notes.touch()
        child = os.fork()
        if child == 0:
            fd = os.open(log, os.O_CREAT | os.O_WRONLY)
            os.dup2(fd, 2)
            result.write_text(json.dumps(mount_once(Noted(n, kind, notes), *words)))
            os._exit(0)
        deadline = time.monotonic() + timeout
        while os.waitpid(child, os.WNOHANG) == (0, 0):
            if time.monotonic() > deadline:
                os.kill(child, signal.SIGKILL)
            time.sleep(0.01)
        found = json.loads(result.read_text()) if result.exists() else {"code": None, "ready": False, "said": []}
        return {**found, "n": n, "happened": notes.read_text().split(), "log": log.read_text().splitlines()}


def main() -> int:
    kind, first, step, timeout, *words = sys.argv[1:]
    for count, n in enumerate(range(int(first), RUNS_MAX, int(step))):
        if n >= OPENED and (count + n) % 2 and not SOAK:
            continue
        found = in_a_child(n, kind, float(timeout), words)
        print(json.dumps(found), flush=True)
        if not found["happened"]:
            break
    return 0
