"""An application as the load of the nemesis."""

import contextlib
import itertools
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.apps.application import Placement
from tests.apps.catalog import APPLICATIONS
from tests.mounted.hosts import Hosts
from tests.mounted.nemesis.ledger import Complaint
from tests.mounted.nemesis.load import Load, Worker
from tests.mounted.nemesis.plan import HOSTS

BYSTANDER = HOSTS - 1
"""Host of a bystander.  It has no quorum slot, so faults of the leader never hit it."""

_ROOT = Path(__file__).parents[2]
_UNSHARE = ("unshare", "--pid", "--ipc", "--uts", "--fork", "--kill-child")
_INIT = ("bash", "-c", '"$@"; exit', "init")
"""First process of a namespace, which reaps orphans.  CTDB's helper keeps its lock while its parent is a zombie."""
_STEP_TIMEOUT = 240.0


class ApplicationLoad(Load):
    """The workers of an application, and the work that they have acknowledged.

    latest: time and host of the latest acknowledgement
    """

    def __init__(self, name: str, hosts: Hosts) -> None:
        self.name, self.hosts, self.application = name, hosts, APPLICATIONS[name]
        self.acknowledged: set[str] = set()
        self.latest = (0.0, 0)
        self._numbers = itertools.count()
        self._working = (BYSTANDER,) if self.application.placement is Placement.BYSTANDER else self.application.hosts
        make_directory(common_directory(hosts.directory))

    def prepare(self) -> None:
        self._complete("prepare", self._working[0])

    def start(self, nr: int) -> Worker:
        otherwise = "watch" if self.application.placement is Placement.BYSTANDER else "idle"
        return self.start_step("work" if nr in self._working else otherwise, nr)

    def start_step(self, step: str, nr: int) -> ApplicationWorker:
        """Start a step of `worker` on a host."""
        return ApplicationWorker(self, step, nr, next(self._numbers))

    def summary(self) -> dict[str, str]:
        return {"load": f"{self.name}, {len(self.acknowledged):,} acknowledged"}

    def holder(self) -> int:
        return self.latest[1]

    def check_at_rest(self) -> list[str]:
        # on another host than the latest writer, so that the data comes from the devices
        lost = sorted(self.acknowledged - self._complete("check", (self.holder() + 1) % HOSTS).stored)
        return [f"{len(lost)} of {len(self.acknowledged)} acknowledged tokens are lost: {lost[:10]}"] if lost else []

    def _complete(self, step: str, nr: int) -> ApplicationWorker:
        worker = self.start_step(step, nr)
        _, errors = worker.process.communicate(timeout=_STEP_TIMEOUT)
        texts = [complaint.text for complaint in worker.complaints()]
        if worker.process.returncode:
            texts.append(errors or (worker.local / "log").read_text(errors="replace")[-1500:])
        assert not texts, f"the step {step} has failed on host {nr}: {'; '.join(texts)}"
        return worker


def common_directory(directory: Path) -> Path:
    """Return `Site.common` for the directory of a run."""
    return directory / "workers" / "common"


def make_directory(path: Path) -> None:
    """Make a directory in which all users can create files."""
    path.mkdir(parents=True)
    path.chmod(0o1777)


class ApplicationWorker(Worker):
    """A process of `worker`, with its journal as of the last call of `complaints`.

    acknowledged: number of its tokens
    was_idle: it has reported "idle"
    stored: tokens that its check has found
    local: `Site.local`
    """

    def __init__(self, load: ApplicationLoad, step: str, nr: int, number: int) -> None:
        self._load, self._nr = load, nr
        self._must_acknowledge = step == "work" and load.application.placement is Placement.EVERYWHERE
        self._offset = 0
        self._synced_at = self._acknowledged_at = 0.0
        self.acknowledged = 0
        self.was_idle = False
        self.stored: set[str] = set()
        self.local = load.hosts.directory / "workers" / str(number)
        make_directory(self.local)
        (self.local / "journal").touch()
        python = ("env", f"PYTHONPATH={_ROOT}", sys.executable, "-SBu", "-m", "tests.apps.worker")
        words = (load.name, step, nr, load.hosts.mounts[nr].directory, self.local, *(h.address for h in load.hosts))
        self.process = load.hosts.clusters[nr].start(*_UNSHARE, *_INIT, *python, *map(str, words))

    def complaints(self) -> Iterator[Complaint]:
        with (self.local / "journal").open("rb") as file:
            file.seek(self._offset)
            lines = file.read().split(b"\n")[:-1]
        for line in lines:
            self._offset += len(line) + 1
            at, event, text = line.decode().split(" ", 2)
            if event == "synced":
                self._synced_at = float(at)
            elif event == "acknowledged":
                self._acknowledged_at = float(at)
                self.acknowledged += 1
                self._load.acknowledged.add(text)
                self._load.latest = max(self._load.latest, (float(at), self._nr))
            elif event == "idle":
                self.was_idle = True
            elif event == "stored":
                self.stored.add(text)
            else:
                yield Complaint(float(at), self._nr, event == "wrong", text)

    @property
    def synced_at(self) -> float:
        return self._synced_at

    @property
    def worked_at(self) -> float:
        return min(self._synced_at, self._acknowledged_at if self._must_acknowledge else self._load.latest[0])

    def kill(self) -> None:
        """Kill the first process of its PID namespace, so that unshare ends only after all the others."""
        if self.process.poll() is not None:
            return
        pid = self.process.pid
        with contextlib.suppress(ProcessLookupError):
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            os.kill(int(children[0]) if children else pid, signal.SIGKILL)
        # the host may be paused
        self.process.send_signal(signal.SIGCONT)
