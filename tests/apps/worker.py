"""The process of an application on a host: `python -m tests.apps.worker NAME STEP HOST MOUNT LOCAL ADDRESS...`.

It reports to the file LOCAL/journal, outside of the volume, in lines of the time and one of these:

    synced              the mount has committed a write to a file of this worker
    acknowledged TOKEN  the application has reported this work as durable
    idle                the application waits: inside its transaction, or because of `REST`
    stored TOKEN        the check has found this work
    error TEXT          the application or a system call has failed
    wrong TEXT          the application has read wrong or stale data
"""

import contextlib
import fcntl
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.apps.application import Application, Failed, Placement, Site, WrongData, run
from tests.apps.catalog import APPLICATIONS

_PAUSE = 0.5


def main(name: str, step: str, host: str, mount: str, local: str, *addresses: str) -> None:
    """Run a step of an application: prepare, work, watch, idle, transaction or check."""
    application = APPLICATIONS[name]
    site = Site(int(host), list(addresses), Path(mount, "application"), Path(local))
    with (site.local / "log").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.chdir(site.local)
    socket.sethostname(f"host{host}")
    if step == "prepare":
        site.shared.mkdir()
        Path(mount, "probes").mkdir()
        application.prepare(site)
        Path(mount, "lock").touch()
        run("sync", Path(mount, "lock"))  # a sync of the last change covers all earlier ones
    elif step == "check":
        for token in application.check(site):
            site.report("stored", token)
    elif step == "transaction":
        _idle_in_transaction(application, site)
    else:
        jobs = {"work": lambda: _work(application, site), "watch": lambda: application.watch(site)}
        if step in jobs:
            threading.Thread(target=_persist, args=(site, jobs[step]), daemon=True).start()
        _persist(site, lambda: _probe(site))


def _work(application: Application, site: Site) -> None:
    with _placed(application, site):
        application.work(site)


def _idle_in_transaction(application: Application, site: Site) -> None:
    """Begin a transaction, and finish it when the file LOCAL/continue exists."""
    token = site.new_token()
    try:
        with _placed(application, site), application.transaction(site, token):
            site.report("idle")
            while not (site.local / "continue").exists():
                time.sleep(0.1)
    except (Failed, OSError, WrongData) as error:
        _report(site, error)
    else:
        site.report("acknowledged", token)


@contextlib.contextmanager
def _placed(application: Application, site: Site) -> Iterator[None]:
    """Hold the file lock, if the placement has one."""
    if application.placement is not Placement.MOVED:
        yield
        return
    descriptor = os.open(site.shared.parent / "lock", os.O_RDWR)
    try:
        application.lock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        # After a fence this fails, which must not hide the result of the application.
        with contextlib.suppress(OSError):
            os.close(descriptor)


def _probe(site: Site) -> None:
    """Show that the mount works, by writes to a file that no other host uses."""
    with (site.shared.parent / "probes" / site.name).open("wb", buffering=0) as file:
        while True:
            os.pwrite(file.fileno(), b"probe", 0)
            os.fsync(file)
            site.report("synced")
            time.sleep(_PAUSE)


def _persist(site: Site, job: Callable[[], None]) -> None:
    """Run a job again and again, and report its exceptions."""
    while True:
        try:
            job()
        except Exception as error:  # noqa: BLE001
            _report(site, error)
        time.sleep(_PAUSE)


def _report(site: Site, error: Exception) -> None:
    site.report("wrong" if isinstance(error, WrongData) else "error", f"{type(error).__name__}: {error}")
    traceback.print_exception(error)


if __name__ == "__main__":
    main(*sys.argv[1:])
