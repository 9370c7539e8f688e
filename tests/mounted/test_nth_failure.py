"""The n-th failure of a whole mount: whichever device operation fails, the mount ends with a clear error or recovers.

This covers all steps from the checks to the end of the member, with the real kernel.  Agent, server and client have
such tests of their own.
"""

import json
from collections.abc import Callable
from functools import partial

import pytest

from tests.budget import soak
from tests.mounted.cluster import SLOWDOWN, Cluster, at_once

STEP = 6
LONGEST = 30.0 * SLOWDOWN
"""Timeout in seconds for one mount."""


@soak
@pytest.mark.slow
def test_every_operation_of_a_mount_fails_in_turn(clusters: Callable[[str], Cluster]):
    at_once(*(partial(fail_each, clusters(str(first)), first) for first in range(1, STEP + 1)))


def fail_each(cluster: Cluster, first: int) -> None:
    volume = cluster.volume(1, loop=False)
    directory = cluster.directory / "m"
    directory.mkdir()
    words = ["EIO", str(first), str(STEP), str(LONGEST), volume.device, str(directory), volume.options(0, "wait=4")]
    done = cluster.run("faulty_mount", *words, timeout=120 * SLOWDOWN)
    assert done.stderr == ""
    runs = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(runs) > 2
    for run in runs:
        # one line has the reason, unless the mount recovered
        assert run["code"] in (0, 32), json.dumps(run, indent=1)
        assert len(run["said"]) == (run["code"] != 0), run
        assert not any("internal error" in line or "Traceback" in line for line in run["log"]), run
    last = runs[-1]
    assert (last["code"], last["ready"], last["happened"]) == (0, True, []), last
    assert all(run["happened"] for run in runs[:-1])
    assert cluster.mounted() == []
    assert cluster.live_pids() == []
    # the volume is intact after the last run
    assert "no damage found" in cluster.run("fsck.scoutfs", "-n", volume.device).stdout
    cluster.assert_all_have_left(volume)
    mount = cluster.mount(volume, 0, "wait=20")
    assert mount.usable
