"""Everyday calls that need no request or no commit."""

import json
import os
import sqlite3
from contextlib import closing

from tests.mounted.cluster import Cluster, Mount
from tests.mounted.test_rejoining import NO_COMMITS


def commits(mount: Mount) -> int:
    return json.loads(mount.read("metrics"))["counters"]["trans_commit_written"]


def requests(mount: Mount, kind: str) -> int:
    return sum(json.loads(mount.read("metrics"))["requests"]["kinds"][kind]["counts"])


def test_a_symbolic_link_is_read_once_until_it_is_replaced(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    writer, reader = cluster.mount(volume, 0, "wait=30"), cluster.mount(volume, None, "wait=30", "ro")
    for target in ("short", "x" * 4095, "other"):
        (writer.directory / "new").symlink_to(target)
        (writer.directory / "new").rename(writer.directory / "link")
        pinned = os.open(reader.directory / "link", os.O_PATH | os.O_NOFOLLOW)  # or the inode could be pruned
        found = [os.readlink(reader.directory / "link") for _ in range(3)]
        os.close(pinned)
        assert found == [target] * 3
    assert requests(reader, "readlink") == 3


def test_an_insert_into_sqlite_causes_no_commit(cluster: Cluster):
    cluster.constants |= NO_COMMITS
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30")
    with closing(sqlite3.connect(mount.directory / "db", isolation_level=None)) as database:
        database.execute("create table t(x)")
        cluster.run("scoutfs", "sync", str(mount.directory))
        database.execute("insert into t values (0)")  # opens the version of the database
        before = commits(mount)
        for _ in range(5):
            database.execute("insert into t values (1)")
        assert commits(mount) == before
