"""Workloads that sync often.  Each prepares a round below a directory, and yields the function to measure."""

import contextlib
import multiprocessing
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from applications import INSERT, Timed, dovecot, sqlite_database
from comparison import appender, repeat


def new_directory(top: Path) -> Path:
    """Return an empty directory.  It is never removed, because the node would delete its files during later rounds."""
    return Path(tempfile.mkdtemp(dir=top))


def append_rate(seconds: float, path: Path) -> float:
    with appender(path) as append:
        return repeat(append, seconds)


@contextlib.contextmanager
def appends(top: Path, processes: int = 1) -> Iterator[Timed]:
    """Append from several processes, each to a file of its own."""
    directory = new_directory(top)
    paths = [directory / f"log-{number}" for number in range(processes)]
    with multiprocessing.get_context("fork").Pool(processes) as pool:
        yield lambda seconds: sum(pool.map(partial(append_rate, seconds), paths, chunksize=1))


@contextlib.contextmanager
def renames(top: Path) -> Iterator[Timed]:
    """Write and sync new files of 4 KiB, and rename each to a name that does not exist yet."""
    directory = new_directory(top)

    def publish(number: int) -> None:
        temporary = directory / f"new-{number}"
        with appender(temporary) as append:
            append(0)
        temporary.rename(directory / f"file-{number}")

    yield partial(repeat, publish)


@contextlib.contextmanager
def inserts(top: Path) -> Iterator[Timed]:
    with sqlite_database(new_directory(top) / "database") as database:
        yield partial(repeat, lambda _: database.execute(INSERT))


@contextlib.contextmanager
def deliveries(top: Path) -> Iterator[Timed]:
    with dovecot(new_directory(top)) as deliver:
        yield partial(repeat, deliver)
