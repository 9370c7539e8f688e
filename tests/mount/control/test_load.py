"""The load by user and program, and what a node shows if it cannot get that of the others."""

import json
import os
import struct
import subprocess
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.mount.control.caller_load import WATCH_TIME, CallerLoad, CallerTable
from scoutfs.mount.control.load import POLL_TIMEOUT, ClusterLoad, NodeLoad
from scoutfs.mount.fuse.load import Load
from tests.mount import requests as op
from tests.mount.fuse.test_dispatcher import Recorder
from tests.mount.requests import caller


def comm(pid: int) -> str:
    return Path(f"/proc/{pid}/comm").read_text().strip()


def test_too_many_programs_displace_the_idle_and_lose_no_request():
    shares = CallerTable(2)
    shares.add({(1, "idle", ""): (9, 0, 0, 0), (1, "steady", ""): (5, 0, 0, 0)})
    first = {row.program: row.serial for row in shares.rows()}
    shares.add({(1, name, ""): (count, 0, 0, 0) for name, count in {"a": 1, "steady": 4, "busy": 7, "b": 2}.items()})
    rows = {(row.uid, row.program): row for row in shares.rows()}
    assert {key: row.requests for key, row in rows.items()} == {(1, "steady"): 9, (1, "busy"): 7, (None, ""): 3}
    assert rows[1, "steady"].serial == first["steady"]
    assert rows[1, "busy"].serial not in first.values()


async def test_programs_are_named_even_if_they_have_exited(nursery, autojump_clock):
    recorder = Recorder(b"data")
    callers = CallerLoad(recorder.dispatcher.load)
    nursery.start_soon(callers.run)
    callers.look()
    await wait_all_tasks_blocked()

    async def read(uid: int, tid: int) -> None:
        await recorder.send(op.READ, 7, struct.pack("=QQIIQII", 3, 0, 100, 0, 0, 0, 0), caller(uid, 0, pid=tid))
        await wait_all_tasks_blocked()

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as child:
        assert child.stdin
        assert child.stdout
        os.write(child.stdin.fileno(), b"x")
        child.stdout.read(1)
        await read(1, child.pid)
    await read(0, child.pid)  # like its last close
    ended = threading.Event()
    thread = threading.Thread(target=ended.wait, name="worker", daemon=True)
    thread.start()
    await read(2, thread.native_id or 0)
    ended.set()
    await read(2, 0)
    users, programs = callers.look()
    assert [(row.uid, row.requests, row.read_bytes) for row in users] == [(1, 2, 8), (2, 2, 8)]
    assert [(row.uid, row.program) for row in programs] == [(1, "cat"), (2, comm(os.getpid())), (2, "(kernel)")]

    await trio.sleep(WATCH_TIME + 1)
    await read(3, 0)
    assert callers.look() == (users, programs), "nobody was looking"


@pytest.mark.parametrize(
    ("shared", "scope", "delay"),
    [
        (EXTENSIONS, "no_leader", POLL_TIMEOUT),
        (EXTENSIONS ^ GreetingFlag.LOAD, "earlier_leader", 0),
        (GreetingFlag.NONE, "module_leader", 0),
    ],
)
async def test_a_node_shows_itself_if_the_leader_cannot_show_all(autojump_clock, shared, scope, delay):
    async def hang(extension: GreetingFlag, *request: object) -> None:
        assert extension in shared
        await trio.sleep_forever()

    client: Any = SimpleNamespace(connected=True, lease_text="", shares=shared.__contains__, ask_if_shared=hang)
    load = ClusterLoad(NodeLoad(Load(), lambda: None, dict, dict, int), 0xAB, client)
    begun = trio.current_time()
    await load.refresh()
    assert trio.current_time() - begun == pytest.approx(delay)
    public, private = json.loads(load.totals_text), json.loads(load.callers_text)
    assert (public["scope"], [node["rid"] for node in public["nodes"]]) == (scope, ["00000000000000ab"])
    assert "callers" in private["nodes"][0]["report"]
    assert "callers" not in public["nodes"][0]["report"]
