"""Changes of the members that run beside the faults of a round."""

from collections.abc import Callable
from concurrent.futures import Future, wait

from tests.mounted.hosts import Hosts
from tests.mounted.members import address, in_background, remount
from tests.mounted.nemesis.plan import HOSTS, Kind

_TIMEOUT = 30
"""Seconds that `scoutfs member` may wait."""


class Changes:
    """Commands of an administrator, each in a thread.  All hosts mount with `quorum_slot_nr=auto`.

    done: number of commands that have succeeded
    """

    def __init__(self, hosts: Hosts, say: Callable[[str], None]) -> None:
        self._hosts, self._say = hosts, say
        self._running: list[Future[str]] = []
        self._resigned: dict[int, Future[str]] = {}
        self.done = 0

    @property
    def is_busy(self) -> bool:
        """True while a command runs."""
        return not all(command.done() for command in self._running)

    def begin(self, kind: Kind, nr: int, asking: int) -> None:
        """Begin a change for the first host from `nr` on to which it applies, or another one if it is impossible."""
        slots, order = self._hosts.slots(), [(nr + more) % HOSTS for more in range(HOSTS)]
        member = next(each for each in order if each in slots)
        spare = next((address(self._hosts, each) for each in order if each not in slots), None)
        if len(slots) == 1:
            kind = Kind.ADD
        elif not spare and kind in (Kind.ADD, Kind.REPLACE):
            kind = Kind.REMOVE
        if kind is Kind.ADD:
            self._ask(asking, kind, spare)
        elif kind in (Kind.REMOVE, Kind.LEAD):
            self._ask(asking, kind, slots[member])
        elif kind is Kind.REPLACE:
            self._ask(asking, kind, slots[member], spare)
        else:
            self._resigned[member] = self._start(
                f"remount of host {member}", lambda: remount(self._hosts, member, "none")
            )

    def end_remounts(self) -> None:
        """Let the mounts that have given up their slots take them again."""
        while self._resigned:
            nr, first = self._resigned.popitem()
            self._start(f"second remount of host {nr}", lambda nr=nr, first=first: self._come_back(nr, first))

    def failures(self) -> list[str]:
        """Return the messages of the commands that have failed since the last call; none may be running."""
        results, self._running = [command.result() for command in self._running], []
        self.done += results.count("")
        return list(filter(None, results))

    def _come_back(self, nr: int, first: Future[str]) -> str:
        wait([first])
        return remount(self._hosts, nr, "auto")

    def _ask(self, asking: int, *words: object) -> None:
        def run() -> str:
            done = self._hosts.scoutfs(asking, "member", *map(str, words), f"--timeout={_TIMEOUT}")
            return (done.stderr or f"exited with {done.returncode}") if done.returncode else ""

        self._start(f"member {' '.join(map(str, words))} on host {asking}", run)

    def _start(self, name: str, command: Callable[[], str]) -> Future[str]:
        def run() -> str:
            message = command().strip()
            self._say(f"{name}: {message.splitlines()[-1] if message else 'done'}")
            return message and f"{name}: {message}"

        self._running.append(in_background(run))
        return self._running[-1]
