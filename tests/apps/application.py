"""The interface of an application.  Applications use only the standard library, so that workers start quickly."""

import contextlib
import fcntl
import itertools
import os
import random
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from pathlib import Path
from typing import Any

NOBODY = 65534
AS_NOBODY = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
"""Words before a command that must not run as root."""
REST = "rest"
"""File in `Site.common`: while it exists, workers wait after their next acknowledgement."""


class Placement(Enum):
    """Hosts on which `Application.work` runs."""

    EVERYWHERE = auto()
    """All of `Application.hosts`; after each round, each of them must acknowledge work."""
    ANYWHERE = auto()
    """All of `Application.hosts`; after each round, one of them must acknowledge work."""
    MOVED = auto()
    """The host that holds a file lock, which the others wait for; faults aim at that host."""
    BYSTANDER = auto()
    """The last host, which no fault hits."""


class Failed(Exception):
    """An error of the application.  It is a violation unless its host has a fault."""


class WrongData(Exception):
    """Wrong or stale data that the application has read.  It is always a violation."""


class Site:
    """The environment of one call of an application.

    host: number of the host
    addresses: IP address of each host
    name: a number that no other worker of the run has
    shared: directory of the application on the volume
    local: new directory outside of the volume, for sockets and logs
    common: directory outside of the volume that is the same for all calls of the run
    """

    def __init__(self, host: int, addresses: list[str], shared: Path, local: Path) -> None:
        self.host, self.addresses, self.shared, self.local = host, addresses, shared, local
        self.name, self.common = local.name, local.parent / "common"
        self._journal = os.open(local / "journal", os.O_WRONLY | os.O_APPEND)
        self._numbers = itertools.count()

    def repeat(self, store: Callable[[str], object], pause: float = 0.2) -> None:
        """Call `store` with new tokens until it raises; each return acknowledges that the token is durable.

        pause: longest time between two calls, in seconds
        """
        while True:
            token = self.new_token()
            store(token)
            self.acknowledge(token)
            time.sleep(pause * random.random())

    def new_token(self) -> str:
        """Return a name for a unit of work that is unique in the run: digits, a dash, digits."""
        return f"{self.name}-{next(self._numbers)}"

    def acknowledge(self, token: str) -> None:
        """Record outside of the volume that `Application.check` must find this token, and obey `REST`."""
        self.report("acknowledged", token)
        if (self.common / REST).exists():
            self.report("idle")
            while (self.common / REST).exists():
                time.sleep(0.1)

    def report(self, event: str, text: str = "") -> None:
        """Add a line to the journal; the events "error" and "wrong" count like `Failed` and `WrongData`."""
        os.write(self._journal, f"{time.time():.3f} {event} {' '.join(text.split())}\n".encode())


class Application(ABC):
    """An application under test.

    `prepare`, `work`, `transaction` and `check` each run in a new process on a host, in its network namespace.  That
    process has its own host name, process IDs and System V IPC, and all its descendants end with it.

    packages: Debian packages that it needs
    hosts: hosts that run it, unless it is a bystander
    without_faults: kinds of faults that the nemesis leaves out
    survives_crashes: False leaves out all faults, but not the changes of the members
    is_quiet: each round is one fault of the holder
    lock: call that takes the file lock of `Placement.MOVED`
    successors: number of hosts that `work` needs while the last of `hosts` is fenced inside `transaction`
    """

    packages: tuple[str, ...] = ()
    hosts: tuple[int, ...] = (0, 1, 2, 3)
    without_faults: tuple[str, ...] = ()
    survives_crashes = True
    is_quiet = False
    lock: Callable[[int, int], object] = fcntl.flock
    successors = 1

    def __init__(self, placement: Placement = Placement.EVERYWHERE) -> None:
        self.placement = placement

    @abstractmethod
    def prepare(self, site: Site) -> None:
        """Make its files, once and before any fault."""

    @abstractmethod
    def work(self, site: Site) -> None:
        """Work and acknowledge tokens without end.  It is called after each mount, and again after each exception."""

    @abstractmethod
    def transaction(self, site: Site, token: str) -> contextlib.AbstractContextManager[None]:
        """Return a context in which a program is idle in the middle of storing a token, with its locks and open files.

        On exit the program continues and ends.  That acknowledges the token, unless it raises Failed or OSError.
        """

    def watch(self, site: Site) -> None:  # noqa: B027
        """Use its files from the hosts beside a bystander, so that those hold its locks; called again and again."""

    @abstractmethod
    def check(self, site: Site) -> Iterable[str]:
        """Run its own checker after all workers were killed, and return all stored tokens.  Raises after damage."""

    def clean_up(self, common: Path) -> None:  # noqa: B027
        """Remove what its killed processes have left elsewhere on the machine; runs after the hosts are removed."""


def run(*command: object, quiet: bool = True, **options: Any) -> str:
    """Run a command and return its output.  Raises Failed if it fails, or if it should be quiet and writes to stderr.

    There is no timeout: a program may wait as long as a fault lasts, and the nemesis has the deadlines.
    """
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, errors="replace", check=False, **options)
    if done.returncode or (quiet and done.stderr):
        name = " ".join(word for word in words if word not in AS_NOBODY)[:100]
        raise Failed(f"{name} exited with {done.returncode}: {(done.stderr or done.stdout)[-1000:]}")
    return done.stdout


@contextlib.contextmanager
def started(*command: object, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Yield a running command, and kill it afterwards.  By default its output goes to the log of the worker."""
    options.setdefault("stdin", subprocess.DEVNULL)  # ctdbd and smbd exit if they inherit a pipe that is closed
    with subprocess.Popen(list(map(str, command)), text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def look_at(directory: Path) -> None:
    """Ask for the attributes of all files in a directory, as a backup or a monitor does."""
    for path in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):
            path.stat()


def await_ready(server: subprocess.Popen[str], is_ready: Callable[[], object]) -> None:
    """Wait until a server is ready.  Raises Failed if it ends before."""
    while not is_ready():
        if server.poll() is not None:
            raise Failed(f"the server exited with {server.returncode} during its start")
        time.sleep(0.1)
