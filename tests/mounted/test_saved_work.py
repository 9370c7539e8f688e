"""Everyday calls that need no request or no commit."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

from tests.mounted.cluster import Cluster, Mount
from tests.mounted.test_rejoining import NO_COMMITS


def commits(mount: Mount) -> int:
    return json.loads(mount.read("metrics"))["counters"]["trans_commit_written"]


def test_an_insert_into_sqlite_causes_no_commit(cluster: Cluster):
    cluster.constants |= NO_COMMITS
    mount = cluster.mount(cluster.volume(1, loop=False, has_intent_log=True), 0, "wait=30")
    with closing(sqlite3.connect(mount.directory / "db", isolation_level=None)) as database:
        database.execute("create table t(x)")
        cluster.run("scoutfs", "sync", str(mount.directory))
        database.execute("insert into t values (0)")  # opens the version of the database
        before = commits(mount)
        for _ in range(5):
            database.execute("insert into t values (1)")
        assert commits(mount) == before
