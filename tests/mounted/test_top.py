"""`scoutfs top` on real mounts."""

import json
import shlex
import signal
import sys
from collections.abc import Callable
from typing import Any

import pytest

from tests.mounted.cluster import Cluster, Mount, wait_until

pytestmark = pytest.mark.real_kernel

WRITER = """
import ctypes, os, threading
def write():
    ctypes.CDLL(None).prctl(15, b"worker")
    while True:
        with open("shared\\x1b", "wb") as file:
            file.write(bytes(50_000))
ctypes.CDLL(None).prctl(15, b"ev\\x1b[2J\\xff")
threading.Thread(target=write).start()
"""


def await_view(cluster: Cluster, mount: Mount, condition: Callable[[Any], object], what: str) -> Any:
    views = []

    def look() -> object:
        done = cluster.run("scoutfs", "top", "--json", "--interval", "0.5", str(mount.directory))
        views.append(json.loads(done.stdout))
        return condition(views[-1])

    wait_until(look, what)
    return views[-1]


def states(view: Any) -> dict[str, str]:
    return {node["rid"]: node["state"] for node in view["nodes"]}


def test_one_host_sees_the_programs_and_files_of_all(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    here, there = (cluster.mount(volume, slot, "wait=30") for slot in (0, None))
    (here.directory / "shared\x1b").touch(0o644)
    loop = "while :; do setpriv --reuid=7 grep -q x shared*; done"
    users = [
        cluster.start("sh", "-c", f"cd {here.directory}; exec setsid sh -c '{loop}'"),
        cluster.start("sh", "-c", f"cd {there.directory}; exec {shlex.join([sys.executable, '-c', WRITER])}"),
    ]

    def shows_all(view: Any) -> bool:
        programs = {(each["rid"], each["uid"], each["program"]): each for each in view["programs"]}
        writer = programs.get((there.rid, 0, "ev?[2J?"), {})
        searcher = programs.get((here.rid, 7, "grep")) or programs.get((here.rid, 7, None), {})
        is_contended = any(f"{here.directory}/shared\\033" in lock["paths"] for lock in view["contended"])
        return writer.get("written_bytes_per_sec") and searcher.get("parent") == "sh" and is_contended

    view = await_view(cluster, here, shows_all, "the load of both nodes")
    assert {node["rid"]: node["is_leader"] for node in view["nodes"]} == {here.rid: True, there.rid: False}
    assert all(node["load"]["processors"] > 0 for node in view["nodes"])
    assert 7 in {user["uid"] for user in view["users"]}
    text = cluster.run("scoutfs", "top", "--interval", "0.5", str(there.directory)).stdout
    assert (text.count("ScoutFS load of"), "\x1b" in text) == (1, False)
    assert json.loads(there.read("metrics"))["load"]["written_bytes"] >= 50_000

    as_user = f"cd {here.directory}/.scoutfs; setpriv --reuid=7 cat load load_by_caller"
    done = cluster.run("sh", "-c", as_user, check=False)
    assert "load_by_caller: Permission denied" in done.stderr
    reports = [node["report"] for node in json.loads(done.stdout)["nodes"]]
    assert {name for report in reports for name in report} == {"host", "clock", "totals", "blocked", "contended"}
    for user in users:
        user.kill()


def test_the_view_outlasts_a_hung_node_and_a_failover(cluster: Cluster):
    mounts = cluster.members(cluster.volume(3, loop=False))
    leader = cluster.await_leader(mounts)
    viewer, other = (mount for mount in mounts if mount is not leader)
    rids = {id(mount): mount.rid for mount in mounts}
    other.note_pids()
    other.kill(signal.SIGSTOP, "mount")
    try:
        hung = {rids[id(mount)]: "not_responding" if mount is other else "ok" for mount in mounts}
        await_view(cluster, viewer, lambda view: states(view) == hung, "the hung node")
    finally:
        other.kill(signal.SIGCONT, "mount")

    top = cluster.start("scoutfs", "top", "--json", "--interval", "0.5", "--count", "200", str(viewer.directory))
    assert top.stdout
    assert any(len(view["nodes"]) == 3 for view in map(json.loads, top.stdout))
    leader.umount()
    remaining = {rids[id(viewer)]: "ok", rids[id(other)]: "ok", rids[id(leader)]: "gone"}
    assert any(view["scope"] == "cluster" and states(view) == remaining for view in map(json.loads, top.stdout))
    top.kill()
