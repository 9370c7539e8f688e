"""The `console` blocks of the README and of the tutorial, each page in one shell.

Every command must succeed, and print what the page shows.  `...` stands for any text.
"""

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from scoutfs.tools.cluster.local import LocalCluster
from tests.mounted.cluster import Cluster, Scenarios

ROOT = Path(__file__).parents[2]
PAGES = (ROOT / "README.md", ROOT / "docs/tutorial.md")
PAGE_TIMEOUT = 240


@pytest.mark.slow
@pytest.mark.timeout(len(PAGES) * PAGE_TIMEOUT + 60)  # on one processor, the pages run one after the other
def test_the_commands_in_the_documentation_work(clusters: Callable[[str], Cluster], scenarios: Scenarios):
    scenarios({page.stem: partial(follow, page, clusters(page.stem)) for page in PAGES})


def follow(page: Path, cluster: Cluster) -> None:
    (tmp := cluster.directory / "tmp").mkdir(parents=True)
    session = "".join(re.findall(r"```console\n(.*?)```", page.read_text(), re.DOTALL)).replace("/tmp/", f"{tmp}/")
    steps = re.findall(r"^# (.*)\n((?:(?!# ).*\n)*)", session, re.MULTILINE)
    assert len(steps) > 10
    try:
        output = run("".join(f"{command}\nprintf '\\0%d %d\\0' $? $SECONDS\n" for command, _ in steps), cluster)
        # on a busy machine, an unmount takes long enough to say what it waits for
        output = re.sub(r"umount\.scoutfs: .*: waits: .*\n", "", output)
        results = re.findall(r"([^\0]*)\0(\d+) (\d+)\0", output)
        for (command, shown), (printed, status, _) in zip(steps, results):
            assert status == "0", f"{command}: {printed}"
            assert re.fullmatch(".*".join(map(re.escape, shown.split("..."))), printed, re.DOTALL), command
        timeline = "".join(f"\n{end:>4} s  {command}" for (command, _), (*_, end) in zip(steps, results))
        assert len(results) == len(steps), f"{steps[len(results)][0]} did not finish; the others did at:{timeline}"
        assert list(tmp.iterdir()) == []
    finally:
        for left in tmp.glob("*/cluster.json"):
            LocalCluster.at(left.parent).remove()
        if (tmp / "disk").exists():
            for device in cluster.run("losetup", "-n", "-O", "NAME", "-j", str(tmp / "disk")).stdout.split():
                cluster.run("losetup", "--detach", device)


def run(script: str, cluster: Cluster) -> str:
    """Return what a script prints until it ends or times out, and kill its background jobs."""
    log = cluster.directory / "output"
    with log.open("w") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        shell = subprocess.Popen(["bash", "-c", script], env=cluster.environment, start_new_session=True, **streams)
    with contextlib.suppress(subprocess.TimeoutExpired):
        shell.wait(PAGE_TIMEOUT)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)
    shell.wait(30)
    return log.read_text()
