"""The interface between the nemesis and the work that the hosts do under it, and the default load."""

import subprocess
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial

from scoutfs.host.waiting import within
from tests.mounted.hosts import Hosts
from tests.mounted.nemesis import worker
from tests.mounted.nemesis.ledger import Complaint, Journal, Ledger

_TIMEOUT = 60.0


class Worker(ABC):
    """The process that works on one mount.  Times are those of `time.time`, as of the last call of `complaints`."""

    process: subprocess.Popen[str]

    @abstractmethod
    def complaints(self) -> Iterator[Complaint]:
        """Read its new reports, and yield the complaints among them."""

    @property
    @abstractmethod
    def synced_at(self) -> float:
        """Time of its latest sync, or 0."""

    @property
    def worked_at(self) -> float:
        """Latest time at which it made all the progress that is expected of it, or 0."""
        return self.synced_at

    def kill(self) -> None:
        """Kill it; once `process` has ended, nothing of it uses the mount."""
        self.process.kill()

    def note_unmount(self) -> None:  # noqa: B027
        """Note that its mount was unmounted, so that all its changes are durable."""


class Load(ABC):
    """The work of all hosts.  Checks return a text for each violation."""

    failover_timeout = _TIMEOUT
    """Seconds from a fault of the holder until another host must be the holder."""
    lets_hosts_rejoin = False
    """False if a fenced host is rebooted, as a cluster manager does before it starts its services elsewhere."""

    @abstractmethod
    def prepare(self) -> None:
        """Make the files that the workers need; all hosts are mounted."""

    @abstractmethod
    def start(self, nr: int) -> Worker:
        """Start the worker of a new mount.  Several threads may call this at once."""

    @abstractmethod
    def summary(self) -> dict[str, str]:
        """Return rows for the summary of the run."""

    def holder(self) -> int:
        """Return the host that has worked last, in a load that works on one host at a time."""
        raise NotImplementedError

    def check(self, nr: int, catch_up: Callable[[], None], *, everything: bool) -> list[str]:
        """Check the files through a host after a round; `catch_up` reads the new reports of all workers."""
        return []

    def check_at_rest(self) -> list[str]:
        """Check the files after all workers have ended."""
        return []


class Files(Load):
    """The default load: `worker` on each host, checked by a `Ledger`."""

    lets_hosts_rejoin = True

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._ledger = Ledger(hosts.directory / "journals")
        self._lock = threading.Lock()

    def prepare(self) -> None:
        within(_TIMEOUT, partial(Ledger.prepare, self._hosts.mounts[0].directory))

    def start(self, nr: int) -> Worker:
        with self._lock:
            journal = self._ledger.new_journal(nr)
        words = (self._hosts.mounts[nr].directory, self._ledger.directory, journal.path.name)
        process = self._hosts.clusters[nr].start(sys.executable, "-ISB", worker.__file__, *map(str, words))
        return _FileWorker(process, self._ledger, journal)

    def summary(self) -> dict[str, str]:
        counts = self._ledger.counts
        return {
            "load": f"{counts['written']:,} files written, {counts['synced'] + counts['appended']:,} syncs",
            "trims": f"{counts['trimmed']:,}",
            "under file locks": f"{counts['counted']:,} increments of counters and commits of SQLite",
        }

    def check(self, nr: int, catch_up: Callable[[], None], *, everything: bool) -> list[str]:
        compare = partial(self._ledger.compare, self._hosts.mounts[nr].directory, everything=everything)
        try:
            missing, wrong = within(10 * _TIMEOUT if everything else _TIMEOUT, compare)
        except OSError as error:
            return [f"it cannot read the files: {error!r}"]
        catch_up()
        return wrong + [f"{path} was synced, and is lost" for path in sorted(self._ledger.required() & set(missing))]


class _FileWorker(Worker):
    def __init__(self, process: subprocess.Popen[str], ledger: Ledger, journal: Journal) -> None:
        self.process, self._ledger, self._journal = process, ledger, journal

    def complaints(self) -> Iterator[Complaint]:
        return self._ledger.update(self._journal)

    @property
    def synced_at(self) -> float:
        return self._journal.appended_at

    def note_unmount(self) -> None:
        self._ledger.cover(self._journal)
