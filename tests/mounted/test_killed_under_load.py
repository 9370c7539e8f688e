"""Mounts that are killed while they write: the next mount recovers, and no synced data is lost."""

import itertools
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.budget import SEED, budget, soak
from tests.mounted.cluster import Cluster, Mount, wait_until
from tests.mounted.journal import Program
from tests.mounted.test_writing import FAST, assert_undamaged

CRASHES = budget(3, 100)
PROGRAMS = 3


@pytest.mark.slow
@soak
def test_no_synced_data_is_lost(cluster: Cluster) -> None:
    volume = cluster.volume(1, loop=False)
    moments = random.Random(SEED)
    programs: list[Program] = []
    for crash in itertools.count():
        # slow machines sync fewer changes before each crash
        if crash >= CRASHES and (synced_often(programs) or crash == 10 * CRASHES):
            break
        try:
            mount = cluster.mount(volume, 0, *FAST)
            if not programs:
                programs = [Program(mount.directory / f"p{nr}", f"{SEED} {nr}") for nr in range(PROGRAMS)]
                for program in programs:
                    program.top.mkdir()
                    program.sync_directory()
            for program in programs:
                program.compare()
            killed_under_load(mount, programs, moments)
            assert_undamaged(volume)
        except BaseException as error:
            error.add_note(f"crash {crash} of seed {SEED}")
            raise
    mount = cluster.mount(volume, 0, *FAST)
    for program in programs:
        program.compare()
    assert mount.read("errors") == ""
    mount.umount()
    assert_undamaged(volume)
    assert synced_often(programs), "something has to be synced that could be lost"


def synced_often(programs: list[Program]) -> bool:
    return sum(program.syncs for program in programs) > CRASHES


def killed_under_load(mount: Mount, programs: list[Program], moments: random.Random) -> None:
    """Run workloads, and kill the processes of the mount meanwhile, one immediately after the other."""
    roles = moments.sample(["member", "mount"], 2)
    with ThreadPoolExecutor(len(programs)) as pool:
        working = [pool.submit(program.run_until_killed) for program in programs]
        time.sleep(moments.choice((0.02, 0.3, 2.0)) * moments.random())
        for role in roles:
            mount.kill(9, role)
        for future in working:
            future.result(timeout=60)
    wait_until(mount.processes_gone, "the end of the processes")
    subprocess.run(["umount", "-l", mount.directory], check=True, timeout=30)
