"""Fencing a host with the agents of the package fence-agents, and checking a table of them (scoutfs-fenced(8)).

An agent reads NAME=VALUE lines.  For `action=off` it exits with 0 once it has seen the host off.  For `action=status`
it exits with 0 if the host is on, and with 2 if it is off.
"""

import contextlib
import ipaddress
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.host import linux
from scoutfs.host.addresses import is_local
from scoutfs.tools.fence_table import SSH, TableRow, canonical, parse_table

FAILOVER_TIME = 15.0
"""Seconds for all fence requests of a failover, with one polling delay."""

FENCE_TIME = 12.0
"""Seconds for all lines of one host."""

QUESTION_TIME = 3.0
"""Seconds for a question beside the fence itself.  A host that is down must leave most of the time to its agent."""

_IS_OFF = 2
_IGNORING = re.compile(r"Ignoring unknown option|Ignoring option .* does not have value")
"""The agents' warnings, except the one that a correct `verbose=0` causes."""
_PARAMETER = re.compile(r'<parameter\s[^>]*?\bname="([^"]+)"')

# Only a complete list from the right host is a proof.  Hence the last word, which is missing after a forced command or
# a failed read.  Nodes in user space are not in sysfs, so a host that has one proves nothing.
_LIST_RIDS = """\
test -d /sys/fs || exit
for each in /run/scoutfs /sys/fs/scoutfs; do test ! -e $each || ls $each >/dev/null || exit; done
for each in /run/scoutfs/f.*; do test ! -L "$each" || exit; done
for each in /sys/fs/scoutfs/f.*; do test ! -e "$each" || cat "$each/rid" || exit; done
echo complete
"""


class FenceTable:
    """The table in the file `path`.  The constructor raises ScoutfsError.

    environment: that of the agents, with the PATH in which they are found
    polling: the seconds that can pass before the daemon sees a request
    """

    def __init__(self, path: str, environment: Mapping[str, str], polling: float = 0) -> None:
        self._polling = polling
        self._path = path
        self._environment = environment
        try:
            self._rows = parse_table(Path(path).read_text(encoding="utf-8-sig", errors="surrogateescape"))
        except OSError as error:
            raise ScoutfsError(f"cannot read the table {path}: {error.strerror}") from error

    def fence(self, rid: str, address: str) -> bool:
        """Try the lines of a host in order, and return True once one has succeeded.  Logs to standard error."""

        def say(text: str) -> None:
            with contextlib.suppress(OSError):
                print(f"fence-agent: rid {rid} at {address}: {text}", file=sys.stderr, flush=True)

        deadline = time.monotonic() + FENCE_TIME
        rows = self._rows_of(address)
        for row in rows:
            try:
                if row.fault:
                    say(self._at(row, row.fault))
                elif row.agent != SSH:
                    self._switch_off(row, deadline)
                    say(f"fenced by {row.agent}")
                    return True
                elif rid not in self._rids(row, address):
                    say("the host no longer has this mount")
                    return True
                else:
                    say("the host still has this mount")
            except ScoutfsError as error:
                say(self._at(row, f"{row.agent} failed: {error}"))
        if not rows:
            for row in self._rows:
                if not row.addresses:
                    say(self._at(row, row.fault))
            say(f"not in {self._path}")
        return False

    def faults(self) -> Iterator[str]:
        """Yield the faults that the text of the table shows."""
        if not self._rows:
            yield f"{self._path} has no hosts: add a line for each"
        limit = min(FENCE_TIME, FAILOVER_TIME - self._polling)
        for row in self._rows:
            if row.fault:
                yield self._at(row, row.fault)
            elif all(other.agent == SSH for other in self._rows_of(row.addresses[0])):
                yield self._at(row, "ssh cannot fence a host that is down: add a line with an agent")
            elif row.waits and (waits := self._waits_through(row)) >= limit:
                text = f"the host's delays and waits add up to {waits:g} seconds, and a fence has {limit:g}"
                yield self._at(row, f"{text} with SCOUTFS_FENCED_DELAY={self._polling:g}: shorten them")

    def check(self, hosts: Mapping[str, str]) -> Iterator[str]:
        """Yield whatever would make a fence fail.  Asks each agent for the status, and switches nothing off.

        hosts: the addresses that may have to be fenced, each with a description
        """
        yield from self.faults()
        for address, what in hosts.items():
            if not self._rows_of(address) and not _is_this_host(address):
                yield f"{self._path} has no line for {address}, {what}: add one"
        for row in self._rows:
            try:
                if not row.fault:
                    self._try(row)
            except ScoutfsError as error:
                yield self._at(row, f"{row.agent} failed: {error}")

    def _rows_of(self, address: str) -> list[TableRow]:
        return [row for row in self._rows if canonical(address) in row.addresses]

    def _waits_through(self, row: TableRow) -> float:
        """Return the waits of a line and of those that are tried before it."""
        return max(
            sum(each.waits for each in self._rows_of(address) if each.number <= row.number and not each.fault)
            for address in row.addresses
        )

    def _at(self, row: TableRow, text: str) -> str:
        return f"{self._path}:{row.number}: {text}"

    def _switch_off(self, row: TableRow, deadline: float) -> None:
        self._check_options(row, min(QUESTION_TIME, deadline - time.monotonic()))
        _check_understood(row, self._ask(row, "off", deadline - time.monotonic()))
        self._check_reserved(row)
        # The agent has vouched for the result, so only a plain contradiction counts.  Some agents have no status.
        status = ""
        with contextlib.suppress(ScoutfsError):
            status = self._ask(row, "status", min(QUESTION_TIME, deadline - time.monotonic())).stdout
        if "Status: ON" in status:
            raise ScoutfsError("it has reported success, but the host is on")

    def _try(self, row: TableRow) -> None:
        if row.agent == SSH:
            self._rids(row, row.addresses[0])
            return
        self._check_options(row, FENCE_TIME)
        done = self._ask(row, "status", FENCE_TIME, also=_IS_OFF)
        _check_understood(row, done)
        if done.returncode == _IS_OFF and any(map(_is_this_host, row.addresses)):
            raise ScoutfsError("it reports this host as off, so the line names another machine: correct it")
        self._check_reserved(row)

    def _check_options(self, row: TableRow, seconds: float) -> None:
        """An agent that ignores an option acts on its default target.  For `metadata`, it acts on nothing."""
        try:
            done = self._ask(row, "metadata", seconds)
        except ScoutfsError:
            return  # An administrator's own agent may know only `off`.
        if known := {name.replace("-", "_") for name in _PARAMETER.findall(done.stdout)}:
            for name, _ in row.options:
                if name.replace("-", "_") not in known and name.lower() not in ("action", "option"):
                    raise ScoutfsError(f"it does not know the option {name}: see '{row.agent} -o metadata'")
        _check_understood(row, done)

    def _ask(self, row: TableRow, action: str, seconds: float, also: int = 0) -> subprocess.CompletedProcess[str]:
        options = [("action", action), *(each for each in row.options if each[0].lower() not in ("action", "option"))]
        # An agent strips spaces, and then one pair of double quotes.
        lines = [f'{name}="{value}"' if value != value.strip(' "') else f"{name}={value}" for name, value in options]
        return self._run([row.agent], "".join(f"{line}\n" for line in lines), seconds, also)

    def _check_reserved(self, row: TableRow) -> None:
        """fence_scsi removes a key.  That stops a host only while a reservation excludes hosts without a key."""
        if row.agent.endswith("fence_scsi"):
            for device in row.settings["devices"].split(","):
                command = ["sg_persist", "--no-inquiry", "--in", "--read-reservation", device.strip()]
                if "registrants only" not in self._run(command, "", QUESTION_TIME).stdout:
                    raise ScoutfsError(f"{device} has no reservation: every host can write to it")

    def _rids(self, row: TableRow, address: str) -> str:
        """Return the rids of all mounts of the kernel module on a host, whose key ssh must know."""
        options = [("BatchMode", "yes"), ("StrictHostKeyChecking", "yes"), *row.options]
        words = [word for name, value in options for word in ("-o", f"{name}={value}")]
        rids = self._run([SSH, *words, address, "sh"], _LIST_RIDS, QUESTION_TIME).stdout
        if not rids.endswith("complete\n"):
            raise ScoutfsError("the list of the host's mounts is incomplete")
        return rids

    def _run(
        self, command: Sequence[str], given: str, seconds: float, also: int = 0
    ) -> subprocess.CompletedProcess[str]:
        """Run a program with the input `given`.  Raises ScoutfsError unless it exits in time, with 0 or `also`."""
        if seconds <= 0:
            raise ScoutfsError("no time is left")
        try:
            # Files, because a child of the program could keep a pipe open.  In memory, because the disk may be full.
            with (
                open(linux.memfd_create("output"), "r+", errors="replace") as output,
                open(linux.memfd_create("errors"), "r+", errors="replace") as errors,
                subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=output, stderr=errors, env=self._environment, process_group=0
                ) as process,
            ):
                try:
                    process.communicate(os.fsencode(given), seconds)
                except subprocess.TimeoutExpired:
                    os.killpg(process.pid, signal.SIGKILL)
                    raise ScoutfsError(f"no answer within {seconds:.0f} seconds") from None
                output.seek(0)
                errors.seek(0)
                done = subprocess.CompletedProcess(command, process.returncode, output.read(), errors.read())
        except OSError as error:
            raise ScoutfsError(f"cannot run {command[0]}: {error.strerror}: install it, or correct its name") from error
        if done.returncode not in (0, also):
            said = " ".join((done.stderr or done.stdout).split())
            raise ScoutfsError(f"exit status {done.returncode}{said and ': '}{said}")
        return done


def _check_understood(row: TableRow, done: subprocess.CompletedProcess[str]) -> None:
    # The agent's warning is not repeated, because it may quote a password.
    if _IGNORING.search(done.stderr):
        raise ScoutfsError(f"it ignores an option or its value: see '{row.agent} -o metadata'")


def _is_this_host(address: str) -> bool:
    """Loopback addresses stand for other hosts in a trial on one machine."""
    return is_local(address) and not ipaddress.ip_address(address).is_loopback
