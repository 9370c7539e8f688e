"""Quiet loads, in which the hosts share only a file lock."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable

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
        witness = site.common / "holder"
        (site.local / "holder").write_text(site.name)
        (site.local / "holder").replace(witness)
        with (site.shared / site.name).open("ab", buffering=0) as file:
            while True:
                holder, token = witness.read_text(), site.new_token()
                try:
                    file.write(f" {token} ".encode())
                    os.fsync(file)
                except OSError as error:
                    site.report("error", repr(error))
                else:
                    if holder != site.name:
                        raise WrongData(f"worker {site.name} still writes after worker {holder} has got the lock")
                    site.acknowledge(token)
                time.sleep(0.2)

    def check(self, site: Site) -> Iterable[str]:
        return [token for path in site.shared.iterdir() for token in path.read_text().split()]
