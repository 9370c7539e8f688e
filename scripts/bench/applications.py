"""Real applications as workloads of the benchmarks.  They run as the calling user, with their default settings."""

from __future__ import annotations

import contextlib
import sqlite3
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

PGBENCH_SECONDS = 5
"""Duration of a round of pgbench."""
INSERT = "INSERT INTO rows VALUES (2)"
"""Statement that adds a row to a `sqlite_database`."""

Timed = Callable[[float], float]
"""Function that works for a number of seconds, and returns its operations per second."""


@contextlib.contextmanager
def postgresql(directory: Path) -> Iterator[Timed]:
    """Start PostgreSQL, and yield a function that runs pgbench with 8 clients.  Later calls reuse the database."""

    def run(program: str, *words: str | Path) -> str:
        path = max(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))
        command = [str(path), *map(str, words)]
        environment = {"PGHOST": sockets, "PGDATABASE": "postgres"}
        done = subprocess.run(
            command, check=True, capture_output=True, text=True, timeout=600, env=environment, cwd="/"
        )
        return done.stdout

    def transactions(seconds: float) -> float:
        output = run("pgbench", "--client=8", f"--time={seconds:.0f}")
        return float(output.partition("tps = ")[2].split()[0])

    data = directory / "postgresql"
    with tempfile.TemporaryDirectory() as sockets:
        if is_new := not data.exists():
            data.mkdir(0o700)
            run("initdb", "--auth=trust", "--no-locale", data)
        run("pg_ctl", "-D", data, "-l", f"{sockets}/log", "-o", f"-k {sockets} -h ''", "start")
        try:
            if is_new:
                run("pgbench", "--initialize", "--scale=10")
            yield transactions
        finally:
            run("pg_ctl", "-D", data, "stop")


@contextlib.contextmanager
def sqlite_database(path: Path, synchronous: str = "FULL") -> Iterator[sqlite3.Connection]:
    """Yield a new database with a rollback journal and the table `rows`.  Each statement is a transaction."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute(f"PRAGMA synchronous = {synchronous}")
        database.execute("CREATE TABLE rows AS SELECT 1 AS data")
        yield database
