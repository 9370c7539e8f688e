"""Commands that change the members of separate hosts, and writers that must not notice."""

import contextlib
import json
import secrets
import threading
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any

from scoutfs.tools.cluster.local import separate_slots
from tests.budget import budget
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.journal import Appender

_RECOVERY_TIMEOUT = 60.0
_PAUSE = budget(0.1, 0.0)
"""Seconds between two steps of a writer; without a pause it keeps a processor busy while the test waits."""


def address(hosts: Hosts, nr: int) -> str:
    """Return the address and port for a slot of a host."""
    return str(separate_slots(hosts.separate.network, nr + 1)[nr])


def member(hosts: Hosts, nr: int, *words: object) -> dict[str, Any]:
    """Run `scoutfs member` on a host, and return its output."""
    done = hosts.scoutfs(nr, "member", *map(str, words), "--json")
    assert done.returncode == 0, f"member {words} on host {nr} exited with {done.returncode}: {done.stderr}"
    return json.loads(done.stdout)


def remount(hosts: Hosts, nr: int, slot: object) -> str:
    """Change the slot of a mount; return the message if that is refused."""
    words = "-o", f"remount,quorum_slot_nr={slot}", hosts.volumes[nr].device, str(hosts.mounts[nr].directory)
    done = hosts.clusters[nr].run("mount.scoutfs", *words, check=False, timeout=120.0)
    return (done.stderr or f"exited with {done.returncode}") if done.returncode else ""


def await_slot(hosts: Hosts, nr: int, slot: int) -> None:
    """Wait until the mount of a host has a slot, or none for -1."""
    mount = hosts.mounts[nr]
    wait_until(lambda: int(mount.read("mount_options/quorum_slot_nr")) == slot, f"slot {slot} for host {nr}")
    assert mount.control("quorum").exists() == (slot >= 0)


def await_members(hosts: Hosts) -> None:
    """Wait until each slot has the mount of its host as a member, and all other mounts are clients."""
    slots = hosts.slots()
    for nr in hosts.mounts:
        if hosts[nr].is_on:
            await_slot(hosts, nr, slots.get(nr, -1))
    leader = hosts.await_leader(*slots)
    wait_until(lambda: all(slot["role"] for slot in member(hosts, leader, "list")["slots"]), "a member in each slot")


def in_background(function: Any, *arguments: object) -> Future[Any]:
    """Run a function in a thread that the end of the tests does not wait for: it may hang in a mount."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 (raised again by `result`)
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class Writers:
    """Appenders of several hosts to one file; those of the hosts `doomed` may lose their mounts."""

    def __init__(self, hosts: Hosts, numbers: Collection[int], doomed: Collection[int] = ()) -> None:
        self._hosts, self._doomed, self._name = hosts, doomed, secrets.token_hex(4)
        self._appenders = {nr: Appender(hosts.mounts[nr].directory / self._name, f"host{nr}") for nr in numbers}
        for name in ("new", "done"):
            (self._appenders[min(numbers)].shared / name).mkdir(parents=True)
        self._stop = threading.Event()
        pause = partial(self._stop.wait, _PAUSE)
        self._running = {nr: in_background(each.run, pause) for nr, each in self._appenders.items()}

    def await_progress(self, *, of_doomed: bool = False) -> None:
        """Wait until each writer has begun and completed a further step."""
        for nr, each in self._appenders.items():
            if of_doomed or nr not in self._doomed:
                goal, running = each.steps + 2, self._running[nr]
                wait_until(lambda: each.steps >= goal or running.done(), f"a write of host {nr}", _RECOVERY_TIMEOUT)  # noqa: B023
                if running.done():
                    running.result()

    def stop(self) -> None:
        """Tell the writers to end."""
        self._stop.set()

    def join(self) -> None:
        """Wait for the end of the writers."""
        for nr, running in self._running.items():
            with contextlib.suppress(*[OSError] * (nr in self._doomed)):
                running.result(_RECOVERY_TIMEOUT)

    def check(self, observer: int) -> None:
        """Check that a host shows all that was written; of a doomed writer, what it has synced."""
        shared = self._hosts.mounts[observer].directory / self._name
        lines = (shared / "log").read_text().splitlines()
        for nr, each in self._appenders.items():
            if nr in self._doomed:
                assert [line for line in lines if line.split()[0] == each.name][: each.syncs] == each.lines[
                    : each.syncs
                ]
            else:
                each.check(shared)


@contextlib.contextmanager
def writing(hosts: Hosts, *numbers: int, doomed: Collection[int] = ()) -> Iterator[Writers]:
    """Append to one file from several hosts, from before the block until after it; nothing may be lost."""
    writers = Writers(hosts, numbers, doomed)
    try:
        writers.await_progress(of_doomed=True)
        yield writers
        writers.await_progress()
    finally:
        writers.stop()
    writers.join()
    writers.check(next(nr for nr in numbers if nr not in doomed))
