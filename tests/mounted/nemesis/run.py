"""A run of the nemesis: rounds of faults, each followed by the recovery and the checks.

The nemesis does only what power switches and administrators do.  It mounts a host again after a fault has ended its
mount.  In every third round it does so with `on_fence=stay`, and reboots that host when it is fenced.  Everything else
has to recover by itself.
"""

import contextlib
import json
import re
import signal
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TextIO

from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.tools.cluster.hosts import mount_processes
from scoutfs.tools.cluster.storage import StorageFault
from tests.mounted import breakpoints
from tests.mounted.cluster import at_once, wait_until
from tests.mounted.hosts import AUTO, Hosts
from tests.mounted.members import remount
from tests.mounted.nemesis import reports
from tests.mounted.nemesis.blame import Excuses
from tests.mounted.nemesis.changes import Changes
from tests.mounted.nemesis.ledger import Complaint
from tests.mounted.nemesis.load import Load, Worker
from tests.mounted.nemesis.plan import (
    ALL,
    CHANGES,
    ENDING,
    FENCED,
    HOLDER,
    HOSTS,
    LEADER,
    MEMBERS,
    NETWORK,
    STEPS,
    STORAGE,
    Fault,
    Kind,
    Round,
)
from tests.mounted.nemesis.worker import SHARED_FILES

OPTIONS = ("quorum_heartbeat_timeout_ms=3000", "tcp_keepalive_timeout_ms=4000", "evict_timeout_ms=5000", AUTO)
CONSTANTS = {
    "scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 8.0,
    "scoutfs.server.fencing.client_recovery.RECOVERY_TIME": 12.0,
    "scoutfs.server.clients.RECOVERY_TIME": 12.0,
    "scoutfs.client.node_lifecycle.PAUSE_MAX": 4.0,
}
"""Short timeouts, which a busy machine still keeps."""
RECOVERY_TIMEOUT = 60.0
"""Seconds after the last fault until all hosts must write."""

_UNMOUNT_TIMEOUT = 30.0
_STATUS_TIMEOUT = 15.0
_STEP_TIMEOUT = 20.0
"""Seconds that a round with a step waits for the fence, and then for the step."""
_NOTICED = 8.0
"""Seconds after which the status must show that a member is silent."""
_UNFENCED = 3.0
"""Seconds that a fenced mount gets to do damage."""
_ENDED = "all requests fail"
_REJOINED = "rejoining the cluster with"
_LOST_FILES = re.compile(rb"it lost the unsynced changes of (\d+) file")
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
    load: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        kinds = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        times, counts = self.recoveries or [0.0], self.counts
        steps = ", ".join(f"{counts[step]} {step}" for step in STEPS)
        rows = {
            "run": f"seed {self.seed}, {self.seconds / 60:.0f} min, {HOSTS} hosts, at first {MEMBERS} of them members",
            "faults": f"{self.faults.total():,} in {counts['rounds']:,} rounds: {kinds}",
            "of these": f"{counts['for all']:,} on all hosts, {counts['overlapping']:,} during a fault or its recovery",
            "changes of members": f"{counts['changed']:,} done, {counts['unchanged']:,} refused or ended by a fault",
            **self.load,
            "hosts fenced": f"{counts['fences']:,} times; {counts['unfenced']:,} got their write access back too early",
            "hosts rejoined": f"{counts['rejoined']:,} times",
            "faults at a step of that": f"{steps}; {counts['missed']} did not meet their step",
            "all hosts wrote again": f"after {statistics.median(times):.1f} s (median), at most {max(times):.1f} s",
            "intent logs": f"at least {counts['records']:,} records written; {counts['replays']:,} logs replayed",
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

    worker: Worker
    log_start: int
    rejoins: bool
    loss_reports: int = 0
    """Number of syncs that may still fail to report what an earlier life has lost.

    See docs/internals/design.md#lost-changes.
    """


class Nemesis:
    """The nemesis of booted hosts; it writes its timeline to each of `outputs`."""

    def __init__(self, hosts: Hosts, load: Load, seed: int, outputs: Sequence[TextIO]) -> None:
        self.summary = Summary(seed)
        self._hosts, self._load, self._outputs = hosts, load, outputs
        self._lives: dict[int, _Life] = {}
        self._mount_starts = dict.fromkeys(range(HOSTS), 0)
        """Size of each host's log before its current mount."""
        self._rejoining: dict[int, int] = {}
        """Hosts whose mount is between two lives, with the size of their log before the end of the last one."""
        self._active: list[_Active] = []
        self._own_faults, self._storage_faults, self._lonely_leaders = Excuses(), Excuses(), Excuses()
        self._buried: list[_Life] = []
        self._records: dict[str, int] = {}
        """By rid, the number of records in intent logs that a node had written when it was last asked."""
        self._errors: list[Complaint] = []
        self._fences_seen = self._round = 0
        self._keeps_fenced = self._mounts_stay = False
        self._changes = Changes(hosts, self._say)
        self._fewest_members = MEMBERS
        """Lower bound of the running members in this round, apart from faults."""

    def run(self, rounds: Iterable[Round], *, faults: int, seconds: float, replays: int = 0) -> Summary:
        """Run rounds until there were `faults` faults and `seconds` have passed, or until a `Failure`.

        replays: also continue until this many intent logs were replayed, which depends on the timing of the faults
        """
        started = time.monotonic()
        try:
            self._start()
            for each in rounds:
                is_long_enough = self.summary.faults.total() >= faults and time.monotonic() - started >= seconds
                if is_long_enough and self._hosts.replays() >= replays:
                    break
                self._round, self._mounts_stay = each.number, each.number % 3 == 0 and not each.step
                self.summary.counts["rounds"] += 1
                (self._inject_at_step if each.step else self._inject)(each)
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
            self.summary.load = self._load.summary()
            self.summary.counts["records"] = sum(self._records.values())
            self.summary.counts["replays"] = self._hosts.replays()
        return self.summary

    def _start(self) -> None:
        self._hosts.set_constants(CONSTANTS)
        for cluster in self._hosts.clusters:
            cluster.mount_command = "breakpoints"
            cluster.environment[breakpoints.VARIABLE] = str(cluster.directory)
        self._hosts.start()
        self._load.prepare()
        for nr in range(HOSTS):
            self._lives[nr] = _Life(self._load.start(nr), 0, self._load.lets_hosts_rejoin)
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

    def _inject_at_step(self, plan: Round) -> None:
        """Fence a host, and hold its mount at a step until the second fault has begun."""
        first, second = plan.faults
        self._fewest_members = len(self._hosts.slots())
        while not self._lives[nr := self._find_leader() if first.target == LEADER else int(first.target)].rejoins:
            self._unmount(nr)
            self._await_writes(range(HOSTS), time.time())
        active = self._begin(replace(first, target=nr))
        armed, reached = (self._hosts.clusters[nr].directory / name for name in (plan.step, breakpoints.REACHED))
        armed.touch()
        seen = self._fences_seen
        is_fenced = self._attend_until(lambda: nr in [each.host for each in self._hosts.separate.fences()[seen:]])
        self._end(active, is_alone=False)
        is_reached = is_fenced and self._attend_until(reached.exists)
        armed.unlink(missing_ok=True)
        self._say(f"host {nr} is {'' if is_reached else 'not '}at the step '{plan.step}'")
        self.summary.counts[plan.step if is_reached else "missed"] += 1
        self.summary.counts["overlapping"] += 1
        active = self._begin(replace(second, target=nr) if second.target == FENCED else second)
        reached.unlink(missing_ok=True)
        self._attend_until(lambda: False, second.end)
        self._end(active, is_alone=False)

    def _attend_until(self, condition: Callable[[], bool], seconds: float = _STEP_TIMEOUT) -> bool:
        deadline = time.monotonic() + seconds
        while not (holds := condition()) and time.monotonic() < deadline:
            self._attend()
        return holds

    def _begin(self, fault: Fault) -> _Active:
        finders = {LEADER: self._find_leader, HOLDER: self._load.holder}
        target = finders[fault.target]() if fault.target in finders else fault.target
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
            if not life.worker.synced_at and self._own_faults.covers(nr, active.since):
                self._own_faults.begin(nr, active.since)
        for nr in numbers:
            if self._is_own(active):
                self._own_faults.begin(nr, active.since)
            if fault.kind in STORAGE:
                self._storage_faults.begin(nr, active.since)
            if fault.kind in NETWORK and self._fewest_members <= 2:
                # a leader of one or two members stays, even if its own network is the broken one
                self._lonely_leaders.begin(nr, active.since)
        if fault.kind is Kind.UNMOUNT:
            for nr in numbers:
                self._unmount(nr)
        else:
            at_once(*(partial(self._strike, fault.kind, nr) for nr in numbers))
        if fault.kind in ENDING:
            for nr in numbers:
                self._bury(nr)
                self._rejoining.pop(nr, None)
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
            if nr in self._rejoining or nr in self._lives:
                # between two lives it has no record
                self._hosts.mounts[nr].kill(signal.SIGKILL, "mount")
        else:
            self._apply(kind, nr)

    def _end(self, active: _Active, *, is_alone: bool) -> None:
        if active.fault.kind is Kind.REMOUNT:
            self._changes.end_remounts()
        if active.fault.kind in CHANGES:
            return
        if is_alone:
            self._check_reports_during(active)
        if is_alone and active.fault.target == HOLDER:
            self._await_failover(active)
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
            is_deserved = self._own_faults.covers(fence.host, fence.time)
            if not (is_deserved or self._lonely_leaders.covers(fence.by, fence.time)):
                self._violation(f"{text}, but that host had no fault of its own")
            # The command knows only an address, so it also hits a node that the host has mounted meanwhile.
            self._own_faults.begin(fence.host, fence.time - 1.0)
        self._follow_rejoins()
        able = [nr for nr in range(HOSTS) if set(self._kinds(nr)) <= set(NETWORK) and nr not in self._rejoining]
        for nr in able:
            if nr in self._lives and self._needs_reboot(nr):
                self._say(f"host {nr} is rebooted: its mount is fenced, or has ended")
                self._hosts[nr].power_off()
                self._bury(nr)
        if down := [nr for nr in able if nr not in self._lives]:
            at_once(*(partial(self._mount, nr) for nr in down))

    def _follow_rejoins(self) -> None:
        """Kill the worker of a life that has ended, and start one for the next life."""
        for nr, life in list(self._lives.items()):
            if life.rejoins and _ENDED.encode() in self._log_from(nr, life.log_start):
                self._check_end(nr)
                self._bury(nr)
                self._rejoining[nr] = life.log_start
        for nr, start in list(self._rejoining.items()):
            if (at := self._log_from(nr, start).find(_REJOINED.encode())) >= 0 and self._is_running(nr):
                self._say(f"host {nr} has rejoined")
                self.summary.counts["rejoined"] += 1
                del self._rejoining[nr]
                self._lives[nr] = _Life(self._load.start(nr), start + at + 1, True, self._loss_reports(nr))

    def _loss_reports(self, nr: int) -> int:
        """Return how many syncs may fail after a rejoin: one for each shared file that the mount may have lost."""
        counts = _LOST_FILES.findall(self._log_from(nr, self._mount_starts[nr]))
        return min(sum(map(int, counts)), len(SHARED_FILES))

    def _is_running(self, nr: int) -> bool:
        return not {Kind.PAUSE, Kind.FREEZE} & set(self._kinds(nr))

    def _log_from(self, nr: int, start: int) -> bytes:
        with self._hosts.log_file(nr).open("rb") as log:
            log.seek(start)
            return log.read()

    def _needs_reboot(self, nr: int) -> bool:
        life = self._lives[nr]
        if self._hosts[nr].storage.is_fenced and not life.rejoins:
            return not self._keeps_fenced
        stays = not life.rejoins and _ENDED.encode() in self._log_from(nr, life.log_start)
        if has_ended := stays or self._hosts.mounts[nr].processes_gone():
            self._check_end(nr)
        return has_ended

    def _check_end(self, nr: int) -> None:
        if not self._own_faults.covers(nr, time.time()):
            self._violation(f"the mount of host {nr} has ended, but that host had no fault of its own")
            self._own_faults.begin(nr, time.time() - 1.0)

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
        log_start = self._mount_starts[nr] = self._hosts.log_file(nr).stat().st_size
        stays = self._mounts_stay
        try:
            mount = self._hosts.mount(nr, *["on_fence=stay"] * stays)
        except AssertionError:
            if host.storage.is_fenced:
                return
            raise
        self._say(f"host {nr} has mounted as {mount.rid}")
        if not self._active and not self._hosts.runs_fence_command():
            # from now on nothing keeps it from proving the death of its earlier mount
            self._own_faults.end(nr, time.time())
        self._lives[nr] = _Life(self._load.start(nr), log_start, self._load.lets_hosts_rejoin and not stays)

    def _bury(self, nr: int) -> None:
        """Kill the worker of a host; its journal is read until it has ended."""
        if life := self._lives.pop(nr, None):
            life.worker.kill()
            self._buried.append(life)

    def _unmount(self, nr: int) -> None:
        life = self._lives[nr]
        self._bury(nr)
        life.worker.process.wait(_UNMOUNT_TIMEOUT)
        self._read_journals()
        self._hosts.mounts[nr].umount(timeout=_UNMOUNT_TIMEOUT)
        life.worker.note_unmount()

    # -- checks ------------------------------------------------------------------------------------------------------

    def _recover(self, *, unfences: bool) -> None:
        ended = time.time()
        if unfences:
            self._unfence_too_early(ended)
        self._keeps_fenced = False
        self._await_writes(range(HOSTS), time.time())
        self._await_late_fence()
        if not unfences:
            self.summary.recoveries.append(time.time() - ended)
        self._say(f"all hosts write after {time.time() - ended:.1f} s")
        for nr in range(HOSTS):
            self._own_faults.end(nr, time.time())
            self._storage_faults.end(nr, time.time())
            self._lonely_leaders.end(nr, time.time())

    def _await_late_fence(self) -> None:
        """Wait for a fence command that is still running, and for the recovery from it.

        A host that is back quickly proves the death of its earlier node, and the cluster goes on without the fence.
        But a command that has already begun cannot be withdrawn, and on a busy machine it takes seconds.
        """
        if self._hosts.runs_fence_command() or any(host.storage.is_fenced for host in self._hosts):
            if not self._attend_until(lambda: not self._hosts.runs_fence_command(), RECOVERY_TIMEOUT):
                raise Failure(f"a fence command has not ended within {RECOVERY_TIMEOUT:.0f} s")
            self._await_writes(range(HOSTS), time.time())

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
        fenced = [nr for nr, life in self._lives.items() if self._hosts[nr].storage.is_fenced and not life.rejoins]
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

    def _await_failover(self, active: _Active) -> None:
        """Let a fault of the holder last until another host has taken its place."""
        deadline = active.since + self._load.failover_timeout
        while self._load.holder() in active.hosts:
            if time.time() > deadline:
                raise Failure(f"no host has taken over {self._load.failover_timeout:.0f} s after the {active.fault}")
            self._attend()
        self._say(f"host {self._load.holder()} has taken over within {time.time() - active.since:.1f} s")

    def _await_writes(self, numbers: Sequence[int], since: float, unless: Callable[[], bool] = lambda: False) -> None:
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        self._attend()
        while (idle := self._idle(numbers, since)) and not unless():
            if time.monotonic() > deadline:
                raise Failure(f"the hosts {idle} do not write {RECOVERY_TIMEOUT:.0f} s after the last fault")
            self._attend()

    def _idle(self, numbers: Iterable[int], since: float) -> list[int]:
        """Return the hosts that have not completed any work since a time."""
        return [
            nr
            for nr in numbers
            if nr not in self._lives or self._lives[nr].worker.worked_at < since or self._hosts[nr].storage.is_fenced
        ]

    def _read_journals(self) -> None:
        ended = [life for life in self._buried if life.worker.process.poll() is not None]
        for life in (*self._lives.values(), *self._buried):
            for complaint in life.worker.complaints():
                if complaint.is_wrong_data:
                    raise Failure(f"host {complaint.host} has read wrong data: {complaint.text}")
                if self._storage_faults.covers(complaint.host, complaint.time):
                    continue
                if complaint.is_failed_sync and life.loss_reports:
                    life.loss_reports -= 1
                    self._say(f"a sync has failed on host {complaint.host} after its rejoin: {complaint.text}")
                else:
                    self._errors.append(complaint)
        for life in ended:
            self._buried.remove(life)
            life.worker.process.communicate()

    def _check_files(self, nr: int, *, everything: bool) -> None:
        unexcused = (each for each in reversed(self._errors) if not self._own_faults.covers(each.host, each.time))
        for host, text in {each.host: each.text for each in unexcused}.items():
            self._violation(f"host {host} had no fault of its own or of its storage, but an error: {text}")
        self._errors.clear()
        if wrong := self._load.check(nr, self._read_journals, everything=everything):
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
        self._records |= reports.intent_log_records(self._hosts)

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
        if wrong := self._load.check_at_rest():
            raise Failure("; ".join(wrong[:5]))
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
