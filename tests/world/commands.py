"""The real commands of an administrator, and the real archive service, as processes of simulated hosts."""

import logging
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.archive import service
from scoutfs.tools import archive, fsck, quota
from scoutfs.tools.offline import change_quorum_config
from tests.world import libc
from tests.world.linux import Mount
from tests.world.machine import Job, Machine
from tests.world.scheduler import Process, Scheduler
from tests.world.storage import DATA, META

SERVICE = "scoutfs-archive"
"""Name of the process that serves a mount."""
EAGER = "copy-after=1s", "release-above=0%", "release-to=0%", "release-min-size=0"
"""Settings with which the service releases every file that has been idle for a second."""

_LEADS = "this host is running the background jobs"


def start_command(host: Machine, *words: object) -> Job[int]:
    """Start `scoutfs archive`, `quota`, `fsck` or `change-quorum-config`.  The result is its exit status."""
    name, *arguments = map(str, words)
    mains: dict[str, Callable[[list[str]], int]] = {
        "archive": archive.main,
        "quota": quota.main,
        "fsck": partial(fsck.main, io=host.adapter),
        "change-quorum-config": partial(change_quorum_config.main, io=host.adapter),
    }

    def main() -> int:
        try:
            return mains[name](arguments)
        except ScoutfsError as error:
            print(error, file=sys.stderr)
            return 1

    host.note(f"scoutfs {name} {' '.join(arguments)}")
    return libc.start(host, f"scoutfs {name}", main)


def run_command(host: Machine, *words: object) -> None:
    """Run a command of `start_command`, which must succeed."""
    assert start_command(host, *words).result() == 0, f"{words} failed on {host}"


def start_repair(host: Machine, *options: str) -> Job[int]:
    """Start `fsck.scoutfs -y` for the volume."""
    return start_command(host, "fsck", "-y", *options, META, DATA)


def init_archive(host: Machine, *settings: str) -> Path:
    """Run `scoutfs archive init` with a real directory that all hosts share, and return that directory."""
    target = host.mount_point.parents[1] / "archive"
    target.mkdir()
    logging.logThreads = False  # `threading.current_thread` fails in a simulated thread
    run_command(host, "archive", "init", host.mount_point, target, *settings)
    return target


def are_offline(host: Machine, *paths: str) -> bool:
    """Return True if all data of the files has been released."""

    def is_offline(path: str) -> bool:
        with MountedVolume(host.mount_point / path) as file:
            inode = file.own_inode()
        return inode.offline_blocks > 0 and not inode.online_blocks

    return libc.start(host, "stat", lambda: all(map(is_offline, paths))).result()


class ArchiveService:
    """The unit scoutfs-archive of one host, which is enabled from now on.

    It takes the place of `service.serve`, which forks: a writable mount gets a process, which is restarted when it
    exits, and killed when the mount disappears.
    """

    def __init__(self, host: Machine) -> None:
        self.host = host
        self._process: Process | None = None
        self._mount: Mount | None = None
        """Mount that `_process` serves."""
        logger = logging.getLogger("scoutfs.archive")
        if not any(isinstance(handler, _Journal) for handler in logger.handlers):
            logger.addHandler(_Journal(host.scheduler))
            logger.setLevel(logging.INFO)
            logger.propagate = False
            logging.logThreads = False
        self._supervise()

    @property
    def leads(self) -> bool:
        """True if its current process has started the background jobs."""
        return self._is_running and _LEADS in self._process.globals

    def stop(self) -> None:
        """Send SIGSTOP to its current process, which keeps its locks."""
        self._process.stop()

    @property
    def _is_running(self) -> bool:
        return self._process is not None and not self._process.has_exited

    def _supervise(self) -> None:
        host = self.host
        mount = host.linux if host.linux is not None and host.linux.is_attached else None
        if self._is_running and mount is not self._mount:
            self._process.kill()
        if not self._is_running and mount is not None and not host.command.is_read_only:
            directory = str(host.mount_point)
            serve = partial(service._fatally, directory, partial(service._serve_mount, directory))
            self._process = libc.start(host, SERVICE, serve).process
            self._mount = mount
        host.scheduler.after(service.TICK, self._supervise)


class _Journal(logging.Handler):
    """Handler that adds the archiver's messages to the history, and fails the run after an internal error."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        print(message, file=sys.stderr)
        if message.endswith(_LEADS):
            self._scheduler.current.process.globals[_LEADS] = True
        if record.exc_info:
            # An exception from here would not get past the `os._exit` that follows.
            self._scheduler.after(0.0, partial(_raise, record.exc_info[1]))


def _raise(error: BaseException) -> None:
    raise error
