"""Every kind of sync reports the changes that a fence has discarded (docs/internals/design.md#lost-changes)."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.mounted.cluster import at_once
from tests.mounted.hosts import Hosts
from tests.mounted.test_rejoining import NO_COMMITS, QUICK, await_rejoin, fence

_MSYNC = "import mmap; file = open('old', 'r+b'); mapped = mmap.mmap(file.fileno(), 0); mapped.flush()"
SYNCS = {
    "scoutfs sync": "scoutfs sync .",
    "fsync": "sync old",
    "fdatasync": "sync --data old",
    "msync": f'{sys.executable} -ISc "{_MSYNC}"',
    "directory": "sync .",
    "O_SYNC": "echo x | dd of=old oflag=sync conv=notrunc",
    "O_DSYNC, appended": "echo x | dd of=old oflag=dsync,append conv=notrunc",
    "name created again": "echo more >> new && sync new",
    "O_SYNC to a name created again": "echo more | dd of=new oflag=sync,append conv=notrunc",
    "path created again": "mkdir -p d/e && echo more >> d/e/file && sync d/e/file",
    "name created again and renamed": "test -e out || { echo more >> t && mv t out; } && sync out",
    "name created again and linked": "test -e hard || { echo more >> u && ln u hard && rm u; } && sync hard",
    "directory created again and renamed": "test -e o || { mkdir x && echo more >> x/file && mv x o; } && sync o/file",
    "name created by another node": "sync remote",
    "lost rename": "echo more >> renamed && sync renamed",
    "syncfs": "sync --file-system .",
}


@contextlib.contextmanager
def script(directory: Path) -> Iterator[Callable[[str], tuple[bool, str]]]:
    """Yield a function that runs a command in one shell, and returns whether it has succeeded, and its output."""

    def run(command: str) -> tuple[bool, str]:
        print(f"({command}) 2>&1 </dev/null; echo status $?", file=shell.stdin, flush=True)
        output = ""
        while not (line := shell.stdout.readline()).startswith("status "):
            assert line, output
            output += line
        return line == "status 0\n", output

    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh"], cwd=directory, env=os.environ | {"PATH": path}, text=True, **pipes) as shell:
        yield run


def test_each_kind_of_sync_reports_a_loss_once_to_each_script(
    make_hosts: Callable[..., Hosts], subtests: pytest.Subtests, each_sync: str
) -> None:
    hosts = make_hosts("hosts", 1, 1)
    hosts.clusters[1].mount_command = each_sync
    hosts.set_constants(QUICK | NO_COMMITS)
    at_once(lambda: hosts.mount(0, "wait=60"), lambda: hosts.mount(1, "wait=60"))
    mount, top = hosts.mounts[1], hosts.mounts[1].directory / "top"
    top.mkdir()
    # The leader looks at its root every two seconds.  The first time, that takes the root's lock, and causes a commit.
    assert hosts.mounts[0].directory.stat().st_nlink == mount.directory.stat().st_nlink
    with contextlib.ExitStack() as stack:
        scripts = {name: stack.enter_context(script(top)) for name in (*SYNCS, "writer")}
        writer = scripts.pop("writer")
        assert writer("echo synced | tee old intact moved && sync old intact moved")[0]
        assert writer("mkdir -p d/e x && echo lost | tee -a old new remote t u d/e/file x/file && mv moved renamed")[0]
        await_rejoin(mount, fence(hosts, 1))
        assert sorted(os.listdir(top)) == ["intact", "moved", "old"]
        (hosts.mounts[0].directory / "top" / "remote").touch()

        for name, run in scripts.items():
            with subtests.test(name):
                assert run("sync intact && touch unrelated && sync unrelated") == (True, "")
                assert [run(SYNCS[name])[0] for _ in range(2)] == [False, True]

        # none of these can report the loss, so they must leave the report to the next sync
        assert writer(f"scoutfs ls {mount.directory}")[0]
        assert writer(f"mount -i -o remount {mount.directory}")[0]
        succeeded, output = writer("scoutfs sync .")
        assert not succeeded
        assert "this node was fenced, which discarded changes" in output
    assert mount.read("errors") == ""
    unmounted = hosts.clusters[1].run("umount.scoutfs", str(mount.directory))
    assert "warning: this node was fenced, which discarded changes" in unmounted.stderr
