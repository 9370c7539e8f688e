"""Safety: what the workers have reported, and whether a mount shows it."""

import os
import sqlite3
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.mounted.nemesis.worker import (
    BYSTANDERS,
    COUNTERS,
    DATABASE,
    DIRECTORIES,
    LOG,
    RECORD_SIZE,
    contents,
    database,
    read,
    record,
)


@dataclass
class Journal:
    """The reports of one worker, as far as they were read.

    unsynced: paths that its next sync covers, each with True if it exists then
    appended_at: time of its latest synced record
    """

    path: Path
    host: int
    offset: int = 0
    unsynced: dict[str, bool] = field(default_factory=dict)
    appended_at: float = 0.0


@dataclass(frozen=True)
class Complaint:
    """A report of a worker about a failed system call, or about wrong data."""

    time: float
    host: int
    is_wrong_data: bool
    text: str
    is_failed_sync: bool = False


class Ledger:
    """The files that must exist, and those that must not, from the journals in `directory`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory = directory
        self.counts: Counter[str] = Counter()
        self._journals: list[Journal] = []
        self._present = set(BYSTANDERS)
        self._absent: set[str] = set()
        self._records: set[bytes] = set()
        self._counted: dict[str, set[int]] = {name: {0} for name in (*COUNTERS, DATABASE)}
        self._compared: set[str] = set()

    @staticmethod
    def prepare(top: Path) -> None:
        """Make the files that the workers need."""
        for name in (*DIRECTORIES, os.path.dirname(BYSTANDERS[0])):
            (top / name).mkdir()
        for path in BYSTANDERS:
            (top / path).write_bytes(contents(path))
        for name in COUNTERS:
            (top / name).write_text("0")
        with database(str(top / DATABASE), 0.0) as rows:
            rows.execute("CREATE TABLE rows (number INTEGER PRIMARY KEY, data BLOB UNIQUE)")
        with (top / LOG).open("x") as log:
            os.fsync(log)

    def new_journal(self, host: int) -> Journal:
        """Return the journal for a new worker, whose name is that of the file."""
        journal = Journal(self.directory / str(len(self._journals)), host)
        journal.path.touch()
        self._journals.append(journal)
        return journal

    def update(self, journal: Journal) -> Iterator[Complaint]:
        """Read the new lines of a journal, and yield the complaints among them."""
        with journal.path.open("rb") as file:
            file.seek(journal.offset)
            lines = file.read().split(b"\n")[:-1]
        for line in lines:
            journal.offset += len(line) + 1
            at, event, text = f"{line.decode()} ".split(" ", 2)
            text = text.strip()
            self.counts[event] += 1
            if event in ("written", "removed"):
                journal.unsynced[text] = event == "written"
            elif event == "removing":
                journal.unsynced.pop(text, None)
                self._present.discard(text)
            elif event == "counted":
                name, number = text.split()
                if int(number) in self._counted[name]:
                    yield Complaint(float(at), journal.host, True, f"two holders of a lock have counted {text}")
                self._counted[name].add(int(number))
            elif event in ("error", "unsynced", "wrong"):
                yield Complaint(float(at), journal.host, event == "wrong", text, event == "unsynced")
            elif event != "trimmed":
                self.cover(journal)
                if event == "appended":
                    journal.appended_at = float(at)
                    self._records.add(record(journal.path.name, int(text)))

    def cover(self, journal: Journal) -> None:
        """Note that all reported changes of a worker are durable."""
        for path, exists in journal.unsynced.items():
            (self._present if exists else self._absent).add(path)
        journal.unsynced.clear()

    def required(self) -> set[str]:
        """Return the files that must exist now."""
        return set(self._present)

    def compare(self, top: Path, *, everything: bool) -> tuple[list[str], list[str]]:
        """Return the required files that a mount lacks, and texts about all other differences.

        Workers may run meanwhile, so a file is only lost if it is still required after the next `update`.

        everything: also read the files that an earlier call has found complete
        """
        found = {f"{name}/{each}" for name in (*DIRECTORIES, "bystanders") for each in os.listdir(top / name)}
        missing = sorted(self._present - found)
        wrong = [f"{path} is back after its synced removal" for path in sorted(found & self._absent)]
        for path in sorted(found if everything else found - self._compared):
            try:
                data = read(str(top / path))
            except FileNotFoundError:
                missing.append(path)
                continue
            if data == contents(path):
                self._compared.add(path)
            elif not contents(path).startswith(data):
                wrong.append(f"{path} has bytes that were never written to it")
            elif path in self._present:
                wrong.append(f"{path} was synced, but has only {len(data)} bytes")
        wrong += self._compare_counters(top)
        return [path for path in missing if path in self._present], wrong + self._compare_log(read(str(top / LOG)))

    def _compare_counters(self, top: Path) -> list[str]:
        found = {name: int(read(str(top / name))) for name in COUNTERS}
        try:
            with database(str(top / DATABASE), 50.0) as rows:
                ((verdict,),) = rows.execute("PRAGMA integrity_check(1)")
                ((found[DATABASE],),) = rows.execute("SELECT count(*) FROM rows")
        except sqlite3.Error as error:
            verdict = str(error)
        wrong = [f"{name} has lost counts" for name, number in found.items() if number < max(self._counted[name])]
        return wrong if verdict == "ok" else [f"{DATABASE} is damaged: {verdict}"]

    def _compare_log(self, log: bytes) -> list[str]:
        records = [log[at : at + RECORD_SIZE] for at in range(0, len(log), RECORD_SIZE)]
        wrong = [f"{LOG} lacks the synced record {each.strip()!r}" for each in sorted(self._records - set(records))]
        latest: dict[bytes, int] = {}
        for each in records:
            words = each.split()
            if len(words) != 2 or not b"".join(words).isdigit() or each != record(words[0].decode(), int(words[1])):
                wrong.append(f"{LOG} has bytes that were never written to it: {each!r}")
            elif int(words[1]) <= latest.get(words[0], -1):
                wrong.append(f"{LOG} has the record {each.strip()!r} twice, or too late")
            else:
                latest[words[0]] = int(words[1])
        return wrong
