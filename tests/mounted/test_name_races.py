"""Calls that ext4 never fails with ESTALE, while another mount changes the same names."""

import os
import sys
from functools import partial
from pathlib import Path

from tests.budget import budget, soak
from tests.mounted.cluster import Cluster, at_once

LOCK_FILE = """
import contextlib, os, sys
os.chdir(sys.argv[1]); os.umask(0); os.setuid(int(sys.argv[2]))
for _ in range(int(sys.argv[3])):
    os.close(os.open("lock", os.O_RDWR | os.O_CREAT, 0o666))
    with contextlib.suppress(FileNotFoundError):
        os.unlink("lock")
"""


def pass_jobs(here: Path, there: Path, worker: int) -> None:
    """Move directories through a spool.  This kernel has each under its old parent when it renames it."""
    for number in range(budget(4, 200)):
        name = f"{worker}.{number}"
        (here / "new" / name).mkdir()
        (here / "new" / name / "data").touch()
        fd = os.open(here / "new" / name, os.O_RDONLY)
        try:
            (there / "new" / name).rename(there / "taken" / name)
            if number % 2:
                (here / "taken" / name).rename(here / "done" / name)
            else:
                assert os.listdir(here / "taken" / name) == ["data"]
        finally:
            os.close(fd)


@soak
def test_no_call_fails_because_another_node_changes_names(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    tops = [cluster.mount(volume, slot, "wait=30").directory for slot in (0, None)]
    for name in ("new", "taken", "done"):
        (tops[0] / name).mkdir()
    at_once(*(partial(pass_jobs, tops[n % 2], tops[1 - n % 2], n) for n in range(4)))

    (tops[0] / "new").chmod(0o777)
    command = partial(cluster.run, sys.executable, "-ISc", LOCK_FILE, timeout=600)
    at_once(*(partial(command, f"{tops[n % 2]}/new", str(5000 + n), str(budget(100, 5000))) for n in range(4)))
