"""A run of the nemesis: rounds of faults, each followed by the recovery and the checks.

The nemesis does only what power switches and administrators do.  It mounts a host again after a fault has ended its
mount, and reboots a host that was fenced or whose mount has ended itself.  Everything else has to recover by itself.
"""

from __future__ import annotations

import contextlib
import json
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TextIO

from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.host.waiting import within
from scoutfs.tools.cluster.hosts import mount_processes
from scoutfs.tools.cluster.storage import StorageFault
from tests.mounted.cluster import at_once, wait_until
from tests.mounted.hosts import AUTO, Hosts
from tests.mounted.members import remount
from tests.mounted.nemesis import reports, worker
from tests.mounted.nemesis.blame import Excuses
from tests.mounted.nemesis.changes import Changes
from tests.mounted.nemesis.ledger import Complaint, Journal, Ledger
from tests.mounted.nemesis.plan import (
    ALL,
    CHANGES,
    ENDING,
    HOSTS,
    LEADER,
    MEMBERS,
    NETWORK,
    STORAGE,
    Fault,
    Kind,
    Round,
)

OPTIONS = ("quorum_heartbeat_timeout_ms=3000", "tcp_keepalive_timeout_ms=4000", "evict_timeout_ms=5000", AUTO)
CONSTANTS = {
    "scoutfs.server.client_recovery.RECONNECT_TIMEOUT": 8.0,
    "scoutfs.server.client_recovery.RECOVERY_TIME": 12.0,
    "scoutfs.server.clients.RECOVERY_TIME": 12.0,
}
"""Short timeouts, which a busy machine still keeps."""
RECOVERY_TIMEOUT = 60.0
"""Seconds after the last fault until all hosts must write."""

_UNMOUNT_TIMEOUT = 30.0
_STATUS_TIMEOUT = 15.0
_NOTICED = 8.0
"""Seconds after which the status must show that a member is silent."""
_UNFENCED = 3.0
"""Seconds that a fenced mount gets to do damage."""
_ENDED = "all requests fail"
_TICK = 0.05


class Failure(AssertionError):
    """A violation after which the run cannot go on."""


@dataclass
class Summary:
    """Results of a run; `recoveries` has the seconds from the end of each round's faults until all hosts wrote."""

    seed: int
    seconds: float = 0.0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    recoveries: list[float] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        kinds = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        times, counts = self.recoveries or [0.0], self.counts
        rows = {
            "run": f"seed {self.seed}, {self.seconds / 60:.0f} min, {HOSTS} hosts, at first {MEMBERS} of them members",
            "faults": f"{self.faults.total():,} in {counts['rounds']:,} rounds: {kinds}",
            "of these": f"{counts['for all']:,} on all hosts, {counts['overlapping']:,} during a fault or its recovery",
            "changes of members": f"{counts['changed']:,} done, {counts['unchanged']:,} refused or ended by a fault",
            "load": f"{counts['written']:,} files written, {counts['synced'] + counts['appended']:,} syncs",
            "under file locks": f"{counts['counted']:,} increments of counters and commits of SQLite",
            "hosts fenced": f"{counts['fences']:,} times; {counts['unfenced']:,} got their write access back too early",
            "all hosts wrote again": f"after {statistics.median(times):.1f} s (median), at most {max(times):.1f} s",
            "status and metrics": f"compared {counts['reports']:,} times",
            "fsck": "clean" if counts["fsck"] else "not reached, or not clean",
            "violations": str(len(self.violations)),
        }
        table = ["| nemesis | result |", "|---|---|", *(f"| {name} | {text} |" for name, text in rows.items())]
        return "\n".join([*table, *self.violations])


@dataclass(eq=False)
class _Active:
    """A fault that has begun, at a time of `time.time`."""

    fault: Fault
    hosts: Sequence[int]
    since: float


@dataclass
class _Life:
    """A mount with its worker; `log_start` is the size of the log of its host before it."""

    worker: subprocess.Popen[str]
    journal: Journal
    log_start: int


class Nemesis:
    """The nemesis of booted hosts; it writes its timeline to each of `outputs`."""

    def __init__(self, hosts: Hosts, seed: int, outputs: Sequence[TextIO]) -> None:
        self.summary = Summary(seed)
        self._hosts, self._outputs = hosts, outputs
        self._ledger = Ledger(hosts.directory / "journals")
        self._lives: dict[int, _Life] = {}
        self._active: list[_Active] = []
        self._own_faults, self._storage_faults, self._lonely_leaders = Excuses(), Excuses(), Excuses()
        self._buried: list[_Life] = []
        self._errors: list[Complaint] = []
        self._lock = threading.Lock()
        self._fences_seen = self._round = 0
        self._keeps_fenced = False
        self._changes = Changes(hosts, self._say)
        self._fewest_members = MEMBERS
        """Lower bound of the running members in this round, apart from faults."""

    def run(self, rounds: Iterable[Round], *, faults: int, seconds: float) -> Summary:
        """Run rounds until there were `faults` faults and `seconds` have passed, or until a `Failure`."""
        started = time.monotonic()
        try:
            self._start()
            for each in rounds:
                if self.summary.faults.total() >= faults and time.monotonic() - started >= seconds:
                    break
                self._round = each.number
                self.summary.counts["rounds"] += 1
                self._inject(each)
                self._recover(unfences=each.unfences)
                self._complete_changes(each)
                self._check_reports()
                self._check_files(each.number % HOSTS, everything=each.number % 20 == 0)
            self._finish()
        except (AssertionError, ScoutfsError, TimeoutError, subprocess.TimeoutExpired) as error:
            self._violation(str(error) or repr(error))
            self._save_states()
        finally:
            self.summary.seconds = time.monotonic() - started
            self.summary.counts += self._ledger.counts
        return self.summary

    def _start(self) -> None:
        self._hosts.set_constants(CONSTANTS)
        self._hosts.start()
        within(RECOVERY_TIMEOUT, partial(Ledger.prepare, self._hosts.mounts[0].directory))
        for nr in range(HOSTS):
            self._start_worker(nr, 0)
        self._await_writes(range(HOSTS), time.time())

    # -- faults ------------------------------------------------------------------------------------------------------

    def _inject(self, plan: Round) -> None:
        self._keeps_fenced = plan.unfences
        shrinking = sum(fault.kind in CHANGES and fault.kind is not Kind.LEAD for fault in plan.faults)
        self._fewest_members = len(self._hosts.slots()) - shrinking
        events = [(fault.start, False, index) for index, fault in enumerate(plan.faults)]
        events += [(fault.end, True, index) for index, fault in enumerate(plan.faults)]
        begun: dict[int, _Active] = {}
        origin = time.monotonic()
        for at, is_end, index in sorted(events):
            while time.monotonic() < origin + at:
                self._attend()
            if is_end:
                self._end(begun[index], is_alone=len(begun) == 1)
            else:
                self.summary.counts["overlapping"] += bool(begun)
                begun[index] = self._begin(plan.faults[index])
                # a fault that begins late lasts no shorter
                origin = max(origin, time.monotonic() - at)

    def _begin(self, fault: Fault) -> _Active:
        target = self._find_leader() if fault.target == LEADER else fault.target
        numbers = [(self._round + nr) % HOSTS for nr in range(HOSTS)] if target == ALL else [int(target)]
        self._say(f"begin: {fault}, hosts {numbers}")
        self.summary.faults[fault.kind] += 1
        self.summary.counts["for all"] += target == ALL
        active = _Active(fault, numbers, time.time())
        if fault.kind in CHANGES:
            self._changes.begin(fault.kind, numbers[0], (self._round + len(self._active)) % HOSTS)
            return active
        self._active.append(active)
        for nr, life in self._lives.items():
            # the fault may keep a new mount from proving the death of the one before it
            if not life.journal.appended_at and self._own_faults.covers(nr, active.since):
                self._own_faults.begin(nr, active.since)
        for nr in numbers:
            if self._is_own(active):
                self._own_faults.begin(nr, active.since)
            if fault.kind in STORAGE:
                self._storage_faults.begin(nr, active.since)
        if fault.kind in NETWORK and self._fewest_members <= 2 and target != ALL:
            # a leader of one or two members stays, also if its own network is the broken one
            self._lonely_leaders.begin(numbers[0], active.since)
        if fault.kind is Kind.UNMOUNT:
            for nr in numbers:
                self._unmount(nr)
        else:
            at_once(*(partial(self._strike, fault.kind, nr) for nr in numbers))
        if fault.kind in ENDING:
            for nr in numbers:
                self._bury(nr)
        return active

    @staticmethod
    def _is_own(active: _Active) -> bool:
        """Return True if a fault is a reason to fence its hosts: one that all hosts survive together is none."""
        kind = active.fault.kind
        return kind is not Kind.UNMOUNT and (active.fault.target != ALL or kind in ENDING)

    def _strike(self, kind: Kind, nr: int) -> None:
        if kind in (Kind.POWER_OFF, Kind.REBOOT):
            self._hosts[nr].power_off()
        elif kind is Kind.KILL:
            if nr in self._lives:
                for _, process in mount_processes(self._hosts[nr].state_directory):
                    process.send_signal(signal.SIGKILL)
        else:
            self._apply(kind, nr)

    def _end(self, active: _Active, *, is_alone: bool) -> None:
        if active.fault.kind is Kind.REMOUNT:
            self._changes.end_remounts()
        if active.fault.kind in CHANGES:
            return
        if is_alone:
            self._check_reports_during(active)
        self._say(f"end: {active.fault}")
        self._active.remove(active)
        if active.fault.kind not in ENDING:
            at_once(*(partial(self._apply, active.fault.kind, nr) for nr in active.hosts))

    def _apply(self, changed: Kind, nr: int) -> None:
        """Bring the storage, the network or the processes of a host in line with all its active faults."""
        host, kinds = self._hosts[nr], self._kinds(nr)
        if changed in STORAGE:
            host.storage.set_fault(next((StorageFault(kind) for kind in reversed(kinds) if kind in STORAGE), None))
        elif changed in NETWORK:
            if changed not in kinds:
                host.connect()
            if Kind.CUT in kinds:
                host.cut()
            if Kind.DROP_LARGE in kinds:
                host.drop_large_packets()
        elif host.is_on:
            if changed not in kinds:
                host.resume()
            if Kind.FREEZE in kinds:
                host.freeze()
            elif Kind.PAUSE in kinds:
                host.pause()

    def _kinds(self, nr: int) -> list[Kind]:
        return [active.fault.kind for active in self._active if nr in active.hosts]

    def _find_leader(self) -> int:
        """Return the latest leader on the device, which needs no answer of a mount."""
        slots, blocks = self._hosts.slots(), self._hosts.volume.quorum_blocks()
        # of two leaders of one term, one has given way
        ranks = {nr: _rank(blocks[slot]) for nr, slot in slots.items() if slot in blocks}
        return max(ranks, key=ranks.__getitem__)

    # -- the administrator -------------------------------------------------------------------------------------------

    def _attend(self) -> None:
        """Check what has happened, and mount the hosts that need it and are able to."""
        time.sleep(_TICK)
        self._read_journals()
        for fence in self._hosts.separate.fences()[self._fences_seen :]:
            self._fences_seen += 1
            self.summary.counts["fences"] += 1
            text = f"host {fence.by} has fenced host {fence.host} for the mount {fence.rid}"
            self._say(text)
            if not self._own_faults.covers(fence.host, fence.time):
                if not self._lonely_leaders.covers(fence.by, fence.time):
                    self._violation(f"{text}, but that host had no fault of its own")
                self._own_faults.begin(fence.host, fence.time - 1.0)
        able = [nr for nr in range(HOSTS) if set(self._kinds(nr)) <= set(NETWORK)]
        for nr in able:
            if nr in self._lives and self._needs_reboot(nr):
                self._say(f"host {nr} is rebooted: its mount is fenced, or has ended")
                self._hosts[nr].power_off()
                self._bury(nr)
        if down := [nr for nr in able if nr not in self._lives]:
            at_once(*(partial(self._mount, nr) for nr in down))

    def _needs_reboot(self, nr: int) -> bool:
        if self._hosts[nr].storage.is_fenced:
            return not self._keeps_fenced
        with self._hosts.log_file(nr).open(errors="replace") as log:
            log.seek(self._lives[nr].log_start)
            has_ended = _ENDED in log.read() or self._hosts.mounts[nr].processes_gone()
        if has_ended and not self._own_faults.covers(nr, time.time()):
            self._violation(f"the mount of host {nr} has ended, but that host had no fault of its own")
            self._own_faults.begin(nr, time.time() - 1.0)
        return has_ended

    def _mount(self, nr: int) -> None:
        host = self._hosts[nr]
        if host.storage.is_fenced:
            host.power_off()
        if host.is_on:
            wait_until(self._hosts.mounts[nr].processes_gone, f"the end of the mount of host {nr}")
            if self._hosts.mounts[nr].is_mounted():
                self._hosts.mounts[nr].umount("-f")
        else:
            host.boot()
        log_start = self._hosts.log_file(nr).stat().st_size
        try:
            mount = self._hosts.mount(nr)
        except AssertionError:
            if host.storage.is_fenced:
                return
            raise
        self._say(f"host {nr} has mounted as {mount.rid}")
        if not self._active:
            # from now on nothing keeps it from proving the death of its earlier mount
            self._own_faults.end(nr, time.time())
        self._start_worker(nr, log_start)

    def _start_worker(self, nr: int, log_start: int) -> None:
        with self._lock:
            journal = self._ledger.new_journal(nr)
        words = (self._hosts.mounts[nr].directory, self._ledger.directory, journal.path.name)
        process = self._hosts.clusters[nr].start(sys.executable, "-ISB", worker.__file__, *map(str, words))
        self._lives[nr] = _Life(process, journal, log_start)

    def _bury(self, nr: int) -> None:
        """Kill the worker of a host; its journal is read until it has ended."""
        if life := self._lives.pop(nr, None):
            life.worker.kill()
            self._buried.append(life)

    def _unmount(self, nr: int) -> None:
        life = self._lives[nr]
        self._bury(nr)
        life.worker.wait(_UNMOUNT_TIMEOUT)
        self._read_journals()
        self._hosts.mounts[nr].umount(timeout=_UNMOUNT_TIMEOUT)
        self._ledger.cover(life.journal)

    # -- checks ------------------------------------------------------------------------------------------------------

    def _recover(self, *, unfences: bool) -> None:
        ended = time.time()
        if unfences:
            self._unfence_too_early(ended)
        self._keeps_fenced = False
        self._await_writes(range(HOSTS), time.time())
        if not unfences:
            self.summary.recoveries.append(time.time() - ended)
        self._say(f"all hosts write after {time.time() - ended:.1f} s")
        for nr in range(HOSTS):
            self._own_faults.end(nr, time.time())
            self._storage_faults.end(nr, time.time())
            self._lonely_leaders.end(nr, time.time())

    def _complete_changes(self, plan: Round) -> None:
        """Wait for the commands, which must succeed if they were alone; repeat the remounts that a fault has hit."""
        while self._changes.is_busy:
            self._attend()
        failures = self._changes.failures()
        self.summary.counts["changed"] = self._changes.done
        self.summary.counts["unchanged"] += len(failures)
        if failures and len(plan.faults) == 1:
            self._violation(f"a change without a fault has failed: {failures[0]}")
        if any(fault.kind is Kind.REMOUNT for fault in plan.faults) and failures:
            for nr in range(HOSTS):
                if refusal := remount(self._hosts, nr, "auto"):
                    self._violation(f"host {nr} cannot take its slot again: {refusal}")

    def _unfence_too_early(self, ended: float) -> None:
        """Let a fenced mount reach its devices again, after the others have gone on without it."""
        fenced = [nr for nr in self._lives if self._hosts[nr].storage.is_fenced]
        if len(fenced) != 1:
            return
        (nr,) = fenced
        others = [other for other in range(HOSTS) if other != nr]
        seen = self._fences_seen
        # after another fence the others may be too few
        self._await_writes(others, ended, unless=lambda: self._fences_seen != seen)
        if self._fences_seen == seen and nr in self._lives:
            self._say(f"host {nr} gets its write access back")
            self.summary.counts["unfenced"] += 1
            self._hosts[nr].storage.unfence()
            time.sleep(_UNFENCED)
            self._hosts[nr].power_off()
            self._bury(nr)

    def _await_writes(self, numbers: Sequence[int], since: float, unless: Callable[[], bool] = lambda: False) -> None:
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        self._attend()
        while (idle := self._idle(numbers, since)) and not unless():
            if time.monotonic() > deadline:
                raise Failure(f"the hosts {idle} do not write {RECOVERY_TIMEOUT:.0f} s after the last fault")
            self._attend()

    def _idle(self, numbers: Iterable[int], since: float) -> list[int]:
        """Return the hosts that have not appended to the shared log since a time."""
        return [
            nr
            for nr in numbers
            if nr not in self._lives or self._lives[nr].journal.appended_at < since or self._hosts[nr].storage.is_fenced
        ]

    def _read_journals(self) -> None:
        ended = [life for life in self._buried if life.worker.poll() is not None]
        for life in (*self._lives.values(), *self._buried):
            for complaint in self._ledger.update(life.journal):
                if complaint.is_wrong_data:
                    raise Failure(f"host {complaint.host} has read wrong data: {complaint.text}")
                if not self._storage_faults.covers(complaint.host, complaint.time):
                    self._errors.append(complaint)
        for life in ended:
            self._buried.remove(life)
            life.worker.communicate()

    def _check_files(self, nr: int, *, everything: bool) -> None:
        unexcused = (each for each in reversed(self._errors) if not self._own_faults.covers(each.host, each.time))
        for host, text in {each.host: each.text for each in unexcused}.items():
            self._violation(f"host {host} had no fault of its own or of its storage, but an error: {text}")
        self._errors.clear()
        compare = partial(self._ledger.compare, self._hosts.mounts[nr].directory, everything=everything)
        try:
            missing, wrong = within(10 * RECOVERY_TIMEOUT if everything else RECOVERY_TIMEOUT, compare)
        except OSError as error:
            raise Failure(f"host {nr} cannot read the files: {error!r}") from error
        self._read_journals()
        wrong += [f"{path} was synced, and is lost" for path in sorted(self._ledger.required() & set(missing))]
        if wrong:
            raise Failure(f"host {nr} shows {len(wrong)} differences: {'; '.join(wrong[:5])}")

    def _check_reports(self) -> None:
        observer = self._round % HOSTS
        deadline = time.monotonic() + _STATUS_TIMEOUT
        while wrong := reports.untruths_when_healthy(self._hosts, observer, self._find_leader()):
            if time.monotonic() > deadline:
                self._violation(f"all hosts work, but host {observer} reports {'; '.join(wrong)}")
                break
            self._await_writes(range(HOSTS), time.time())
        self.summary.counts["reports"] += 1

    def _check_reports_during(self, active: _Active) -> None:
        lost, *others = active.hosts
        is_silent = active.fault.kind in (Kind.POWER_OFF, Kind.KILL, Kind.UNMOUNT, Kind.PAUSE, Kind.FREEZE)
        members = self._hosts.slots().keys()
        is_one_of_several = lost in members and self._fewest_members > 1 and not others
        if is_silent and is_one_of_several and time.time() - active.since > _NOTICED:
            leader = self._find_leader()
            observer = min(members - {lost}) if leader == lost else leader
            if wrong := reports.untruths_without(self._hosts, observer, lost):
                self._violation(f"during the {active.fault}, host {observer} reports {'; '.join(wrong)}")
            self.summary.counts["reports"] += 1

    def _finish(self) -> None:
        self._say("the last checks")
        for nr in range(HOSTS):
            self._bury(nr)
        wait_until(lambda: self._read_journals() or not self._buried, "the end of the workers")
        self._check_files(0, everything=True)
        self._hosts.clusters[0].umount_all(list(self._hosts.mounts.values()))
        self._hosts.clusters[0].assert_all_have_left(self._hosts.volume)
        done = self._hosts.clusters[0].run("fsck.scoutfs", *map(str, self._hosts.images), timeout=600, check=False)
        if done.returncode:
            raise Failure(f"fsck exits with {done.returncode}: {done.stdout}{done.stderr}")
        self.summary.counts["fsck"] += 1

    def _save_states(self) -> None:
        """Save what each mount says about itself, before the hosts are removed."""
        for nr, mount in self._hosts.mounts.items():
            texts = [json.dumps(self._hosts[nr].faults())]
            for name in ("waiting", "connection", "requests", "quorum/status"):
                with contextlib.suppress(OSError, ScoutfsError):
                    texts.append(f"{name}:\n{mount.read(name, timeout=2.0)}")
            with contextlib.suppress(OSError):
                texts.append(Path(self._hosts[nr].directory, "fenced.log").read_text())
            (self._hosts.directory / f"{nr}.state").write_text("\n".join(texts))

    def _violation(self, text: str) -> None:
        self.summary.violations.append(f"round {self._round}: {text}")
        self._say(f"VIOLATION: {text}")

    def _say(self, text: str) -> None:
        now = time.time()
        for output in self._outputs:
            stamp = f"{time.strftime('%T', time.localtime(now))}.{int(now % 1 * 1000):03}"
            print(f"{stamp} round {self._round}: {text}", file=output, flush=True)


def _rank(block: QuorumBlock) -> tuple[int, int]:
    return block.event(Event.ELECT).term, block.event(Event.FENCE).term
