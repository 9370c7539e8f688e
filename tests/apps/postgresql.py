"""PostgreSQL with its data directory on the volume."""

import contextlib
import random
import signal
import subprocess
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.apps.application import NOBODY, Application, Failed, Site, WrongData, look_at, run, started
from tests.apps.programs import dialogue, server, shut_down_by

_SCHEMA = """
CREATE EXTENSION amcheck;
CREATE TABLE tokens (id serial PRIMARY KEY, token text UNIQUE, data text);
CREATE TABLE counter (count int);
INSERT INTO counter VALUES (0);
"""
_BEGIN = "BEGIN; UPDATE counter SET count = count + 1; INSERT INTO tokens VALUES (DEFAULT, {}, repeat('x', 1500));"
_STORE = f"{_BEGIN} END;"


class PostgreSQL(Application):
    """Transactions that add a row and raise a counter, from `psql` and from `pgbench`, and checkpoints."""

    packages = ("postgresql",)

    def prepare(self, site: Site) -> None:
        # a copy takes much less time than initdb on the volume
        data = site.local / "data"
        run(*_program(site, "initdb"), "--auth=trust", "--no-locale", "--no-sync", data)
        run(*_program(site, "postgres"), "--single", "-F", "-D", data, "postgres", input=_SCHEMA, quiet=False)
        run("cp", "-a", data, site.shared)

    def work(self, site: Site) -> None:
        def store(token: str) -> None:
            _sql(site, _STORE.format(f"'{token}'"), *["CHECKPOINT"] * (random.random() < 0.1))
            if bench.poll() is not None:
                raise Failed(f"pgbench exited with {bench.returncode}")

        script = site.local / "script"
        script.write_text(_STORE.format("NULL"))
        options = ("--no-vacuum", "--client=3", "--rate=10", "--time=1000000", f"--file={script}")
        with _server(site), started(*_client(site, "pgbench"), *options) as bench:
            site.repeat(store, pause=0.5)

    def watch(self, site: Site) -> None:
        look_at(site.shared / "data" / "pg_wal")

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with _server(site) as process, shut_down_by(signal.SIGINT, process), dialogue(*_psql(site)) as ask:
            ask(_BEGIN.format(f"'{token}'") + " SELECT 'ok';")
            yield
            ask("END; SELECT 'ok';")

    def check(self, site: Site) -> Iterable[str]:
        with _server(site):
            run(*_client(site, "pg_amcheck"), "--heapallindexed", "--parent-check")
            if _sql(site, "SELECT count - (SELECT count(*) FROM tokens) FROM counter") != ["0"]:
                raise WrongData("the counter differs from the number of rows")
            return _sql(site, "SELECT token FROM tokens")

    def clean_up(self, common: Path) -> None:
        for path in Path("/dev/shm").glob("PostgreSQL.*"):
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_gid == _group(common):
                    path.unlink()


def _server(site: Site) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    command = (*_program(site, "postgres"), "-D", site.shared / "data", "-k", site.local)
    return server(site, *command, ready="ready to accept connections", errors="WARNING|ERROR|FATAL|PANIC|terminated")


def _sql(site: Site, *commands: str) -> list[str]:
    return run(*_psql(site), *(f"--command={c}" for c in commands)).split()


def _psql(site: Site) -> list[object]:
    return [*_client(site, "psql"), "-XAtq", "--set=ON_ERROR_STOP=1"]


def _client(site: Site, name: str) -> list[object]:
    return ["env", f"PGHOST={site.local}", "PGDATABASE=postgres", *_program(site, name)]


def _program(site: Site, name: str) -> list[object]:
    path = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).with_name(name)
    return ["setpriv", f"--reuid={NOBODY}", f"--regid={_group(site.common)}", "--clear-groups", path]


def _group(common: Path) -> int:
    """Return a group ID for one run, which marks the shared memory that its killed servers leave."""
    return 1_000_000 + zlib.crc32(bytes(common)) % 1_000_000
