"""SQLite: all hosts commit to one database, with the default rollback journal."""

import contextlib
import os
from collections.abc import Iterable, Iterator

from tests.apps.application import Application, Site, WrongData, run
from tests.apps.programs import dialogue

_SCHEMA = """
CREATE TABLE tokens (token TEXT PRIMARY KEY, data BLOB);
CREATE TABLE counter (count INTEGER);
INSERT INTO counter VALUES (0);
"""
_CHANGES = "INSERT INTO tokens VALUES ('{}', randomblob(2000)); UPDATE counter SET count = count + 1;"
_DIFFERENCE = "SELECT count - (SELECT count(*) FROM tokens) FROM counter;"
_PAUSE = 15.0 if os.cpu_count() == 1 else 1.0
"""Longest pause in seconds after a commit.  SQLite polls for its lock, so a host starves if it is rarely free."""


class SQLite(Application):
    """Transactions that add a row and raise a counter; each is a run of the shell `sqlite3`."""

    packages = ("sqlite3",)

    def prepare(self, site: Site) -> None:
        _sql(site, _SCHEMA)

    def work(self, site: Site) -> None:
        def store(token: str) -> None:
            if _sql(site, f"BEGIN IMMEDIATE; {_CHANGES.format(token)} {_DIFFERENCE} COMMIT;") != ["0"]:
                raise WrongData("the counter differs from the number of rows")
            # By default SQLite does not sync the removal of the journal, so a crash may undo its last commit on any
            # filesystem.  `PRAGMA synchronous = EXTRA` does the same as this.
            run("sync", site.shared)

        site.repeat(store, pause=_PAUSE)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        with dialogue(*_shell(site)) as ask:
            # The check fills the cache, so SQLite can later write its journal without reading the database.
            ask("BEGIN EXCLUSIVE; PRAGMA integrity_check;")
            yield
            ask(f"{_CHANGES.format(token)} COMMIT; SELECT 'ok';")
        run("sync", site.shared)

    def check(self, site: Site) -> Iterable[str]:
        if (verdict := _sql(site, f"PRAGMA integrity_check; {_DIFFERENCE}")) != ["ok", "0"]:
            raise WrongData(verdict)
        return _sql(site, "SELECT token FROM tokens")


def _sql(site: Site, statements: str) -> list[str]:
    """Run statements and return the words of their result."""
    return run(*_shell(site), statements).split()


def _shell(site: Site) -> list[object]:
    """Return the command of a shell that waits for locks as long as any fault lasts."""
    return ["sqlite3", "-bail", "-cmd", ".timeout 600000", site.shared / "database"]
