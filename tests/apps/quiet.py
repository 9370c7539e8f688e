"""Quiet loads, in which the hosts share only a file lock."""

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO

from tests.apps.application import Application, Placement, Site, WrongData


class Quiet(Application):
    """A job that holds the lock and appends to its own file, while the other hosts wait for the lock.

    No host waits for anything else, and the job keeps the lock after errors.  So a sick or dead holder must be evicted
    because of the waiters for the lock alone.
    """

    is_quiet = True

    def __init__(self, lock: Callable[[int, int], object]) -> None:
        super().__init__(Placement.MOVED)
        self.lock = lock

    def prepare(self, site: Site) -> None:
        pass

    def work(self, site: Site) -> None:
        _become_holder(site)
        with (site.shared / site.name).open("ab", buffering=0) as file:
            while True:
                try:
                    _append(site, file, token := site.new_token())
                except OSError as error:
                    site.report("error", repr(error))
                else:
                    site.acknowledge(token)
                time.sleep(0.2)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        _become_holder(site)
        yield
        # like the next command of a script under flock(1), it has no descriptor from before the fence
        with (site.shared / site.name).open("ab", buffering=0) as file:
            _append(site, file, token)

    def check(self, site: Site) -> Iterable[str]:
        return [token for path in site.shared.iterdir() for token in path.read_text().split()]


def _become_holder(site: Site) -> None:
    """Record outside of the volume that this worker has got the lock."""
    (site.local / "holder").write_text(site.name)
    (site.local / "holder").replace(site.common / "holder")


def _append(site: Site, file: BinaryIO, token: str) -> None:
    """Store a token.  Raises WrongData if that succeeds although another worker has got the lock."""
    holder = (site.common / "holder").read_text()
    file.write(f" {token} ".encode())
    os.fsync(file)
    if holder != site.name:
        raise WrongData(f"worker {site.name} still writes after worker {holder} has got the lock")
