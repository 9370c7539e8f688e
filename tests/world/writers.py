"""Programs that append to one file from several hosts, and must not notice what a scenario does to the cluster."""

import contextlib
import os
from collections.abc import Collection, Iterator

from tests.mount.requests import Failed
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World

PAUSE = 0.5
"""Seconds between two steps of a writer."""
RECOVERY_TIMEOUT = 60.0
"""Seconds for which a writer may be blocked after the end of a fault."""


class Appender:
    """Program that appends and syncs a line in each step, and creates and renames a file of that name."""

    def __init__(self, world: World, host: Machine, directory: str) -> None:
        self.name = f"host{host.nr}"
        self.synced_lines: list[str] = []
        self.steps = 0
        self.is_stopping = False
        self._world = world
        self._directory = directory
        self.job = host.start(self._append)

    def _append(self, calls: SystemCalls) -> None:
        while not self.is_stopping:
            line = f"{self.name} {self.steps}"
            with calls.opened(f"{self._directory}/log", os.O_WRONLY | os.O_APPEND | os.O_CREAT) as file:
                calls.write(file, 0, f"{line}\n".encode())
                calls.fsync(file)
                self.synced_lines.append(line)
            calls.close(calls.open(f"{self._directory}/new {line}", os.O_WRONLY | os.O_CREAT))
            calls.rename(f"{self._directory}/new {line}", line)
            self.steps += 1
            self._world.sleep(PAUSE)


class Writers:
    """Appenders of several hosts.

    doomed: hosts that may lose their nodes
    """

    def __init__(self, world: World, hosts: Collection[Machine], doomed: Collection[Machine]) -> None:
        self._world = world
        self._doomed = doomed
        self._directory = f"writers-{world.now:.3f}"
        next(iter(hosts)).run(SystemCalls.mkdir, self._directory)
        self._appenders = {host: Appender(world, host, self._directory) for host in hosts}

    def await_progress(self, *, of_doomed: bool = False) -> None:
        """Wait until each writer has begun and completed a further step."""
        goals = {
            each: each.steps + 2 for host, each in self._appenders.items() if of_doomed or host not in self._doomed
        }

        def has_progressed() -> bool:
            for appender in goals:
                if appender.job.has_ended:
                    appender.job.result()
            return all(appender.steps >= goal for appender, goal in goals.items())

        self._world.wait_until(has_progressed, "the writers", RECOVERY_TIMEOUT)

    def stop(self) -> None:
        """End the writers.  Only those of doomed hosts may have failed."""
        for appender in self._appenders.values():
            appender.is_stopping = True
        for host, appender in self._appenders.items():
            if host not in self._doomed:
                appender.job.result(RECOVERY_TIMEOUT)
            elif appender.job.process.exit_code is None:
                with contextlib.suppress(Failed):
                    appender.job.result(RECOVERY_TIMEOUT)

    def check(self, observer: Machine) -> None:
        """Assert that a host shows all that was written, once and in order; of a doomed writer, the synced lines."""
        lines = observer.run(SystemCalls.read_file, f"{self._directory}/log").decode().splitlines()
        names = observer.run(SystemCalls.listdir, self._directory)
        for host, appender in self._appenders.items():
            own_lines = [line for line in lines if line.split()[0] == appender.name]
            if host in self._doomed:
                assert own_lines[: len(appender.synced_lines)] == appender.synced_lines
            else:
                assert own_lines == appender.synced_lines
                assert [name for name in names if appender.name in name.split()] == sorted(own_lines)


@contextlib.contextmanager
def writing(world: World, *hosts: Machine, doomed: Collection[Machine] = ()) -> Iterator[Writers]:
    """Run writers from before the block until after it, and assert that nothing was lost."""
    writers = Writers(world, dict.fromkeys(hosts), doomed)
    writers.await_progress(of_doomed=True)
    yield writers
    writers.await_progress()
    writers.stop()
    writers.check(next(host for host in hosts if host not in doomed))
