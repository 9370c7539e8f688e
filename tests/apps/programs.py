"""Long-running programs of applications: servers, and programs that answer line by line."""

import contextlib
import os
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

from tests.apps.application import Failed, Site, await_ready, started

SOURCES = Path(__file__).with_name("sources")


@contextlib.contextmanager
def server(site: Site, *command: object, ready: str, errors: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a server that logs to stderr, once a line matches `ready`; report the lines that match `errors`.

    Afterwards kill it, and wait for the end of its children.
    """
    is_ready = threading.Event()

    def follow() -> None:
        for line in process.stderr:
            print(line, end="")
            if re.search(ready, line):
                is_ready.set()
            elif re.search(errors, line):
                site.report("error", line)

    with started(*command, stderr=subprocess.PIPE, errors="replace") as process:
        follower = threading.Thread(target=follow)
        follower.start()
        try:
            await_ready(process, is_ready.is_set)
            yield process
        finally:
            process.kill()
            follower.join()


@contextlib.contextmanager
def dialogue(*command: object) -> Iterator[Callable[[str], None]]:
    """Yield a function that sends a line to a program, and raises Failed unless the answer is "ok".

    Afterwards close its input, and wait for its end.
    """

    def ask(line: str) -> None:
        print(line, file=process.stdin, flush=True)
        if (answer := process.stdout.readline()) != "ok\n":
            raise Failed(answer or f"{command[0]} exited with {process.wait()}")

    with subprocess.Popen(list(map(str, command)), text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield ask


@contextlib.contextmanager
def feeding(pipe: Path, job: Callable[[], object]) -> Iterator[BinaryIO]:
    """Make a named pipe, and yield it once a job has opened it for reading.  Afterwards raise the error of the job."""
    os.mkfifo(pipe)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(job)
        with pipe.open("wb") as file:
            yield file
        result.result()


@contextlib.contextmanager
def shut_down_by(number: signal.Signals, process: subprocess.Popen[str]) -> Iterator[None]:
    """End a server by a signal afterwards, so that it writes what it has in memory."""
    try:
        yield
    finally:
        process.send_signal(number)
        process.wait()
