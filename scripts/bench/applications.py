"""Real applications as workloads of the benchmarks.  They run as the calling user, with their default settings."""

import contextlib
import grp
import os
import pwd
import sqlite3
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
lazy import smtplib

lazy from tests.mounted.cluster import wait_until

INSERT = "INSERT INTO rows VALUES (2)"
"""Statement that adds a row to a `sqlite_database`."""
LMTP_SERVER = Path("/usr/lib/dovecot/lmtp")
"""Program from Debian's package dovecot-lmtpd."""

Timed = Callable[[float], float]
"""Function that works for a number of seconds, and returns its operations per second."""

_MAIL = b"From: a@example.org\r\nSubject: benchmark\r\n\r\n" + (b"x" * 62 + b"\r\n") * 64
_DOVECOT_SETTINGS = """\
protocols = lmtp
ssl = no
base_dir = {run}/sockets
state_dir = {run}
log_path = {run}/log
mail_location = maildir:~/Maildir
default_internal_user = {user}
default_internal_group = {group}
default_login_user = {user}
service anvil {{
  chroot =
}}
passdb {{
  driver = static
}}
userdb {{
  driver = static
  args = uid={user} gid={group} home={home} allow_all_users=yes
}}
"""
"""Settings of Dovecot 2.3 for a server that needs no root, and listens only on Unix sockets."""


@contextlib.contextmanager
def postgresql(directory: Path, scale: int) -> Iterator[Timed]:
    """Start PostgreSQL, and yield a function that runs pgbench with 8 clients.

    The first call creates the database, with 15 MiB for each unit of `scale`.  Later calls reuse it.
    """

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
                run("pgbench", "--initialize", f"--scale={scale}")
            yield transactions
        finally:
            run("pg_ctl", "-D", data, "stop")


@contextlib.contextmanager
def sqlite_database(path: Path, synchronous: str = "FULL") -> Iterator[sqlite3.Connection]:
    """Yield a new database with a rollback journal and the table `rows`.  Each statement is a transaction."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as database:
        database.execute(f"PRAGMA synchronous = {synchronous}")
        database.execute("CREATE TABLE rows AS SELECT 1 AS data")
        yield database


@contextlib.contextmanager
def dovecot(home: Path) -> Iterator[Callable[[int], object]]:
    """Start Dovecot, and yield a function that delivers a mail of 4 KiB to a Maildir in `home`, over LMTP."""
    user = pwd.getpwuid(os.getuid()).pw_name
    group = grp.getgrgid(os.getgid()).gr_name
    with tempfile.TemporaryDirectory() as run, smtplib.LMTP(local_hostname="localhost", timeout=60) as client:

        def deliver(_number: int) -> object:
            return client.sendmail("a@example.org", "b@example.org", _MAIL)

        settings = Path(run, "settings.conf")
        settings.write_text(_DOVECOT_SETTINGS.format(run=run, home=home, user=user, group=group))
        server = subprocess.Popen(["/usr/sbin/dovecot", "-F", "-c", settings], cwd="/")
        try:
            wait_until(lambda: client.connect(f"{run}/sockets/lmtp"), "the start of Dovecot")
            deliver(0)  # creates the Maildir
            yield deliver
            client.quit()
        finally:
            server.terminate()
            server.wait(30)
