"""Queries of indexes and totals show what `fsync` has returned for, although it is only in an intent log."""

import errno
import os
from collections.abc import Callable
from typing import Any

import pytest

from scoutfs.api import MountedVolume, ScoutfsError
from scoutfs.files.quota_rules import parse_rule
from scoutfs.format import ioctl as abi
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.ioctl.client import MountedPath
from scoutfs.server import service
from tests.world import libc
from tests.world.commands import ArchiveService, init_archive
from tests.world.machine import Machine
from tests.world.steps import DEADLINE, fenced, finish
from tests.world.system_calls import SystemCalls
from tests.world.test_intent_log import NOT_REPLAYED, append, commits, crash_with_three_records, records, started
from tests.world.world import World, simulated

LAST = 2**64 - 1
SEARCHED = b"scoutfs.srch.colour"


def tag(host: Machine) -> int:
    """Create a file with an attribute of each kind, sync it without a commit, and return its inode number."""

    def program() -> int:
        fd = os.open(host.mount_point / "writer/file", os.O_WRONLY | os.O_CREAT)
        for name in (SEARCHED, b"scoutfs.totl.used.7.8.9", b"scoutfs.hide.indx.place.5.6"):
            os.setxattr(host.mount_point / "writer/file", name, b"100" if b"totl" in name else b"")
        os.fsync(fd)
        ino = os.fstat(fd).st_ino
        os.close(fd)
        return ino

    before = records(host)
    ino = libc.start(host, "tag", program).result()
    assert records(host) == before + 1
    assert host.inside.files._cache.dirty_count
    return ino


def walk(path: MountedPath, ino: int) -> bool:
    reply = path.call(abi.WALK_INODES, first={"seq": 0, "ino": 0}, last={"seq": LAST, "ino": LAST}, room=100)
    return ino in [entry["ino"] for entry in reply.entries(abi.WalkEntry)]


def changes(path: MountedPath, ino: int) -> bool:
    return ino in [entry["ino"] for entry in path.call(abi.WALK_CHANGES, room=100).entries(abi.WalkEntry)]


def search(path: MountedPath, ino: int) -> bool:
    fields = {"last": LAST, "name": abi.BUFFER_AT, "name_bytes": len(SEARCHED), "room": 10}
    return path.call(abi.SEARCH_XATTRS, os.O_RDONLY, SEARCHED, **fields).entries(abi.InoEntry) == [{"ino": ino}]


def totals(path: MountedPath, ino: int) -> bool:
    reply = path.call(abi.READ_XATTR_TOTALS, first=[7, 0, 0], room=1000)
    return [entry["total"] for entry in reply.entries(abi.TotalEntry)] == [100]


def index(path: MountedPath, ino: int) -> bool:
    first, last = ({"major": 5, "minor": 6, "ino": number} for number in (0, LAST))
    reply = path.call(abi.READ_XATTR_INDEX, first=first, last=last, room=10)
    return [entry["ino"] for entry in reply.entries(abi.IndexEntry)] == [ino]


def committed_seq(path: MountedPath, ino: int) -> bool:
    stable = path.call(abi.STATFS_MORE).fields["committed_seq"]
    rows = path.call(abi.WALK_CHANGES, room=100).entries(abi.WalkEntry)
    return [entry["seq"] <= stable for entry in rows if entry["ino"] == ino] == [True]


QUERIES = [walk, changes, search, totals, index, committed_seq]


def ask(host: Machine, query: Callable[[MountedPath, int], bool], ino: int = 0) -> Any:
    """Start a query through a file of its own, whose lock the writer does not need; return the job."""

    def program() -> bool | int:
        with MountedPath(host.mount_point / "asker" / "handle") as path:
            try:
                return query(path, ino)
            except ScoutfsError as error:
                return -error.errno

    return libc.start(host, "query", program)


def prepare(world: World, members: int = 1, clients: int = 2) -> list[Machine]:
    """Start a cluster whose first host can ask without taking a lock from the last one."""
    hosts = started(world, members, clients)
    hosts[0].run(SystemCalls.mkdir, "asker")
    hosts[0].run(SystemCalls.write_file, "asker/handle", b"")
    hosts[-1].run(SystemCalls.mkdir, "writer")
    hosts[-1].run(SystemCalls.syncfs)  # its next transaction is the newest, and has nothing in the root directory
    hosts[0].run(SystemCalls.size, "asker/handle")
    return hosts


@pytest.mark.parametrize("query", QUERIES)
@simulated
def test_a_query_sees_what_any_node_has_synced(world: World, query: Callable[[MountedPath, int], bool]) -> None:
    leader, _, writer = prepare(world)
    ino = tag(writer)
    begun = world.now
    assert ask(leader, query, ino).result() is True
    assert world.now - begun < 1
    finish(world)


@pytest.mark.parametrize("is_leader_older", [False, True])
@simulated
def test_a_query_sees_what_its_own_node_has_synced(world: World, is_leader_older: bool) -> None:
    if is_leader_older:
        service.EXTENSIONS = EXTENSIONS ^ GreetingFlag.COMMIT_LOGS  # the scenario has a process of its own
    [host] = prepare(world, 1, 0)
    assert ask(host, walk, tag(host)).result() is True


@simulated
def test_a_quota_rule_counts_a_total_that_another_node_has_synced(world: World) -> None:
    leader, _, writer = prepare(world)

    def create(name: str) -> int:
        try:
            os.close(os.open(leader.mount_point / "asker" / name, os.O_WRONLY | os.O_CREAT))
        except OSError as error:
            return error.errno
        return 0

    def add_rule(text: str) -> None:
        with MountedVolume(leader.mount_point / "asker" / "handle") as volume:
            volume.add_quota_rule(parse_rule(text))

    libc.start(leader, "rule", lambda: add_rule("  1 7,L,- 8,L,- 9,L,- I 1 C")).result()
    leader.run(SystemCalls.syncfs)
    tag(writer)
    assert libc.start(leader, "create", lambda: create("refused")).result() == errno.EDQUOT


@simulated
def test_queries_cause_no_commit_without_new_records(world: World) -> None:
    hosts = prepare(world)
    ino = tag(hosts[-1])
    assert ask(hosts[0], walk, ino).result() is True
    before = list(map(commits, hosts))
    for query in QUERIES:
        assert ask(hosts[0], query, ino).result() is True
    assert list(map(commits, hosts)) == before


@simulated
def test_the_scans_of_the_archiver_leave_fsync_without_commits(world: World) -> None:
    leader, writer = started(world)
    init_archive(leader)
    ArchiveService(leader)
    writer.run(SystemCalls.mkdir, "writer")
    writer.run(append, "writer/log", b"x")
    world.sleep(30)
    asked = []
    real = service.AwaitedCommits._commit

    async def counted(self: Any, remaining: Any, is_awaited: Any) -> None:
        asked.append(remaining)
        await real(self, remaining, is_awaited)

    service.AwaitedCommits._commit = counted
    for _ in range(20):
        writer.run(append, "writer/log", b"x")
        world.sleep(1)
    assert not asked


@pytest.mark.parametrize("fault", ["power_off", "hang_storage"])
@simulated
def test_a_query_waits_for_the_replay_of_a_sick_node(world: World, fault: str) -> None:
    leader, _, writer = prepare(world)
    assert ask(leader, totals).result() is False
    job = libc.start(leader, "query", lambda: late_totals(world, leader))
    tag(writer)
    getattr(writer, fault)()
    assert job.result(2 * DEADLINE)


def late_totals(world: World, host: Machine) -> bool:
    """Open the volume at once, and read the totals a second later."""
    with MountedPath(host.mount_point / "asker" / "handle") as path:
        world.sleep(1)
        return totals(path, 0)


@simulated
def test_a_walk_does_not_get_an_idle_node_fenced(world: World) -> None:
    leader, idle, writer = prepare(world)
    ino = tag(writer)
    idle.freeze()
    assert ask(leader, walk, ino).result(DEADLINE) is False
    begun = world.now
    assert ask(leader, walk, ino).result() is False
    assert world.now - begun < 1
    assert not fenced(world)


@simulated
def test_a_query_does_not_wait_for_a_log_that_cannot_be_replayed(world: World) -> None:
    leader, _, writer = prepare(world)
    crash_with_three_records(world, writer, damaged=1)

    world.await_log(leader, NOT_REPLAYED)
    assert leader.inside.call(leader.inside.files.log_commits.wait) is False
