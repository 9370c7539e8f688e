"""A program is idle inside a transaction while its host is fenced, and continues after another host has done work.

The program may get any error.  But it must not undo the work of its successor, what it reports as success must be
durable, and its host must rejoin without help once it has ended.  The mounts have their default options.
"""

import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TextIO

from scoutfs.errors import ScoutfsError
from tests.apps.application import REST, Placement
from tests.apps.catalog import APPLICATIONS
from tests.apps.load import ApplicationLoad, ApplicationWorker, common_directory
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts, hosts_in
from tests.mounted.nemesis.plan import HOSTS, MEMBERS

RUNS = {f"fenced-{name}": name for name, each in APPLICATIONS.items() if each.placement is not Placement.BYSTANDER}
"""The application of each run.  No fault hits a bystander, so its program is tested in its other placement."""

_TOKENS = 5
"""Least number of tokens that the successors acknowledge while the host is frozen."""
_TIMEOUT = 240.0


def run(name: str, outputs: Sequence[TextIO], *, has_intent_log: bool = True) -> tuple[str, list[str]]:
    """Do one of `RUNS` on new hosts, and return its summary and its violations.  The logs stay after a violation."""
    directory = Path(tempfile.mkdtemp(prefix=f"scoutfs-{name}.")).resolve()
    directory.chmod(0o755)  # servers do not run as root
    try:
        with (
            hosts_in(directory, MEMBERS, HOSTS - MEMBERS, options=(), has_intent_log=has_intent_log) as hosts,
            (directory / "timeline").open("w") as timeline,
        ):
            summary = _Scenario(RUNS[name], hosts, [timeline, *outputs]).run()
            if has_intent_log:
                summary += f", {hosts.replays()} logs replayed"
    except (AssertionError, ScoutfsError, TimeoutError, subprocess.TimeoutExpired) as error:
        return name, [str(error) or repr(error), f"logs: {directory}"]
    finally:
        APPLICATIONS[RUNS[name]].clean_up(common_directory(directory))
    shutil.rmtree(directory)
    return f"{name}, {summary}", []


class _Scenario:
    """The steps of a run, which raise AssertionError at the first violation.

    The victim is the host that is fenced, and the successors are the workers on healthy hosts.
    """

    def __init__(self, name: str, hosts: Hosts, outputs: Sequence[TextIO]) -> None:
        self._hosts, self._outputs = hosts, outputs
        self._load = ApplicationLoad(name, hosts)
        self._application = self._load.application
        self._victim = self._application.hosts[-1]
        self._rest = common_directory(hosts.directory) / REST
        self._workers: list[ApplicationWorker] = []
        self._excused: int | None = None
        """The host that may report errors.  After the rejoin, the first sync of a file still reports a loss."""

    def run(self) -> str:
        """Run all steps, and return a summary."""
        self._mount()
        self._load.prepare()
        program = self._start("transaction", self._victim)
        self._await("the start of the transaction", lambda: program.was_idle)
        rid, earlier = self._hosts.mounts[self._victim].rid, program.acknowledged

        self._hosts[self._victim].freeze()
        self._excused = self._victim
        try:
            successors = self._take_over()
        finally:
            # Also after a violation: the hosts cannot be removed while a process waits for the frozen mount.
            self._hosts[self._victim].resume()

        self._await("a rejoin or a list of lock holders", lambda: self._has_rejoined(rid) or self._names_holders())
        rejoined = "after" if self._names_holders() else "before"
        (program.local / "continue").touch()
        self._await("the end of the program", lambda: program.process.poll() is not None)
        assert program.process.returncode == 0, f"the worker has crashed: see {program.local}/log"
        self._await("the rejoin", lambda: self._has_rejoined(rid))

        self._work_again(successors)
        self._check()
        outcome = "succeeded" if program.acknowledged > earlier else "failed"
        return f"{len(self._load.acknowledged)} acknowledged, rejoined {rejoined} the transaction {outcome}"

    def _mount(self) -> None:
        """Mount all hosts.  The first two elect the leader, so the victim has the same role in each run."""
        for nr in range(HOSTS):
            self._hosts.mount(nr)
            if nr == 1:
                self._hosts.await_leader(0, 1, timeout=_TIMEOUT)
        self._hosts.clusters[0].await_usable(list(self._hosts.mounts.values()), _TIMEOUT)

    def _take_over(self) -> list[ApplicationWorker]:
        """Let the successors work until the victim is fenced, and return them."""
        successors = [self._start("work", nr) for nr in self._application.hosts[: self._application.successors]]
        self._await("the fence", lambda: self._victim in self._hosts.fenced())
        self._await_work("work of the successors", successors, _TOKENS)
        # Further transactions could hide the damage, for example by replacing a stale journal of SQLite.
        self._rest.touch()
        self._await("a rest of a successor", lambda: any(worker.was_idle for worker in successors))
        return successors

    def _work_again(self, successors: list[ApplicationWorker]) -> None:
        """Check that the successors still work, and that the victim works again."""
        self._rest.unlink()
        if self._application.placement is Placement.MOVED:
            self._await_work("more work of the successors", successors)
            self._kill(successors)
            self._await_work("work of the victim", [self._start("work", self._victim)])
        else:
            self._await_work("work of the victim", [self._start("work", self._victim)])
            self._await_work("more work of the successors", successors)

    def _check(self) -> None:
        self._kill(self._workers)
        lost = self._load.check_at_rest()
        assert not lost, "; ".join(lost)
        assert self._hosts.fenced() == [self._victim], f"the hosts {self._hosts.fenced()} were fenced"
        self._hosts.clusters[0].umount_all(list(self._hosts.mounts.values()))
        self._hosts.clusters[0].run("fsck.scoutfs", *map(str, self._hosts.images), timeout=_TIMEOUT)

    def _has_rejoined(self, rid: str) -> bool:
        mount = self._hosts.mounts[self._victim]
        return mount.has_rejoined(rid)

    def _names_holders(self) -> bool:
        metrics = json.loads(self._hosts.mounts[self._victim].read("metrics"))
        return bool((metrics.get("fenced") or {}).get("lock_holders"))

    def _start(self, step: str, nr: int) -> ApplicationWorker:
        self._workers.append(self._load.start_step(step, nr))
        return self._workers[-1]

    def _kill(self, workers: Sequence[ApplicationWorker]) -> None:
        """End workers, and read their last tokens.  The end of one may cause errors in another, which do not count."""
        for worker in workers:
            worker.kill()
        for worker in workers:
            worker.process.wait(_TIMEOUT)
            wrong = [complaint.text for complaint in worker.complaints() if complaint.is_wrong_data]
            assert not wrong, wrong[0]

    def _await_work(self, what: str, workers: Sequence[ApplicationWorker], tokens: int = 1) -> None:
        goal = sum(worker.acknowledged for worker in workers) + tokens
        self._await(what, lambda: sum(worker.acknowledged for worker in workers) >= goal)

    def _await(self, what: str, condition: Callable[[], bool]) -> None:
        def holds() -> bool:
            self._read_journals()
            return condition()

        self._say(f"waiting for {what}")
        wait_until(holds, what, _TIMEOUT)
        self._read_journals()

    def _read_journals(self) -> None:
        for worker in self._workers:
            for complaint in worker.complaints():
                text = f"host {complaint.host}: {complaint.text}"
                self._say(text)
                assert complaint.host == self._excused, text
                assert not complaint.is_wrong_data, text

    def _say(self, text: str) -> None:
        for output in self._outputs:
            print(time.strftime("%T"), text, file=output, flush=True)
