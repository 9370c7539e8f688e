"""MariaDB with its data directory on the volume."""

import contextlib
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.apps.application import AS_NOBODY, Application, Site, WrongData, look_at, run
from tests.apps.programs import dialogue, server, shut_down_by

_SCHEMA = """
CREATE TABLE tokens (id SERIAL PRIMARY KEY, token VARCHAR(32) UNIQUE, data TEXT);
CREATE TABLE counter (count INT);
INSERT INTO counter VALUES (0);
"""
_BEGIN = "BEGIN; UPDATE counter SET count = count + 1; INSERT INTO tokens VALUES (NULL, '{}', repeat('x', 20000));"
_STORE = f"{_BEGIN} COMMIT;"


class MariaDB(Application):
    """Transactions of InnoDB that add a row and raise a counter."""

    packages = ("mariadb-server-core", "mariadb-client-core")

    def prepare(self, site: Site) -> None:
        # a copy takes much less time than the installation on the volume
        run(*AS_NOBODY, "mariadb-install-db", *_options(site, site.local), quiet=False)
        run("cp", "-a", site.local / "data", site.shared)
        with _server(site):
            _sql(site, _SCHEMA)

    def work(self, site: Site) -> None:
        with _server(site):
            site.repeat(lambda token: _sql(site, _STORE.format(token)))

    def watch(self, site: Site) -> None:
        look_at(site.shared / "data")

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with _server(site) as process, shut_down_by(signal.SIGTERM, process), dialogue(*_client(site)) as ask:
            ask(f"{_BEGIN.format(token)} SELECT 'ok';")
            yield
            ask("COMMIT; SELECT 'ok';")

    def check(self, site: Site) -> Iterable[str]:
        with _server(site):
            verdict = _sql(site, "CHECK TABLE tokens, counter EXTENDED")
            if verdict != ["test.tokens", "check", "status", "OK", "test.counter", "check", "status", "OK"]:
                raise WrongData(" ".join(verdict))
            if _sql(site, "SELECT count - (SELECT count(*) FROM tokens) FROM counter") != ["0"]:
                raise WrongData("the counter differs from the number of rows")
            return _sql(site, "SELECT token FROM tokens")


def _server(site: Site) -> contextlib.AbstractContextManager:
    command = (*AS_NOBODY, "/usr/sbin/mariadbd", *_options(site, site.shared), f"--socket={site.local}/socket")
    return server(site, *command, ready="ready for connections", errors=r"\[ERROR\]")


def _options(site: Site, parent: Path) -> list[str]:
    return ["--no-defaults", f"--datadir={parent}/data", f"--tmpdir={site.local}"]


def _sql(site: Site, statements: str) -> list[str]:
    return run(*_client(site), "-e", statements).split()


def _client(site: Site) -> list[str]:
    return ["mariadb", "--no-defaults", f"--socket={site.local}/socket", "--unbuffered", "-BN", "--database=test"]
