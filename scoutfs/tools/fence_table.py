"""The table of `fence-agent`, which names the agents that switch off each host (scoutfs-fenced(8)).  Pure.

A line that could switch off another host, or report success with its host still on, has a `fault` and is never run.
It does not affect the lines of other hosts.
"""

import ipaddress
import itertools
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field

from scoutfs.errors import BadValue
from scoutfs.tools.host_names import address_advice, literal_address

SSH = "ssh"
"""The name in place of an agent for a line that asks the host whether it still has the mount."""

_OPTION = re.compile(r"[A-Za-z][\w-]*=", re.ASCII)
_QUOTED = re.compile(r"""([\w-]+=)?["']""")
_OLD_NAMES = {"port": "plug", "ipaddr": "ip", "login": "username", "passwd": "password", "option": "action"}
"""Names that the agents accept for the same option."""
_TARGETS = ("plug", "uuid", "key", "nodename", "target", "status_file")
"""The options by which agents select a host."""
_SELECTORS = (
    *_TARGETS,
    *("ip", "ipport", "host", "hostname", "address", "url", "uri", "systems_uri", "serial_device"),
    *("switch", "outlet", "slot", "blade", "node", "name", "id", "vm", "domain", "partition", "managed"),
    *("region", "zone", "project", "resourcegroup", "namespace", "suborg"),
)
"""Also the options that select the switch, controller or cloud in which a target is looked up."""
_SECONDS = re.compile(r"\d+(\.\d+)?")
_UNSAFE_FLAGS = ("help", "version", "missing_as_off")
"""With these, an agent succeeds without having found the host."""


@dataclass
class TableRow:
    """A line of the table.

    number: the number of the line, from 1
    addresses: those of one host, in the form of `canonical`; empty if they cannot be read
    options: (name, value) as written, without quotes
    fault: why the line must not be run, with the remedy, or ""
    """

    number: int
    addresses: list[str] = field(default_factory=list)
    agent: str = ""
    options: list[tuple[str, str]] = field(default_factory=list)
    fault: str = ""

    @property
    def settings(self) -> dict[str, str]:
        """The options under the names that an agent gives them."""
        return {_usual_name(name): value for name, value in self.options}

    @property
    def selection(self) -> dict[str, str]:
        """The options that select the machine; all options if none is known to do so."""
        settings = self.settings
        known = {name: settings[name] for name in _SELECTORS if name in settings}
        return {name: value.lower() if name == "ip" else value for name, value in known.items()} or settings

    @property
    def waits(self) -> float:
        """The seconds that the options tell the agent to sleep during a fence."""
        settings = self.settings
        times = {"delay": 1, "stonith_status_sleep": 1, "power_wait": len(settings.get("plug", "").split(","))}
        return sum(
            n * float(found[0]) for name, n in times.items() if (found := _SECONDS.match(settings.get(name, "")))
        )


def parse_table(text: str) -> list[TableRow]:
    """Return the lines that are neither empty nor comments."""
    rows: list[TableRow] = []
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        if rows and _OPTION.match(line.lstrip()):
            rows[-1].fault = f"its options continue in line {number}: write them in one line"
            continue
        rows.append(TableRow(number))
        try:
            _fill(rows[-1], line)
        except BadValue as error:
            rows[-1].fault = str(error)
    for row, other in itertools.permutations([row for row in rows if not row.fault and row.agent != SSH], 2):
        row.fault = row.fault or _conflict(row, other)
    return rows


def canonical(text: str) -> str:
    """Return the one spelling of an IP address in which rows and requests are compared.  Raises BadValue."""
    address = literal_address(text)
    if address is None:
        advice = address_advice(text) or "names are not looked up, and a comment begins with #"
        raise BadValue(f"it does not begin with an IP address: {advice}")
    return str(getattr(ipaddress.ip_address(address), "ipv4_mapped", None) or address)


def _fill(row: TableRow, line: str) -> None:
    words = _words(line)
    row.addresses = [canonical(address) for address in next(words, "").split(",")]
    row.agent = next(words, "")
    if not row.agent or "=" in row.agent:
        raise BadValue("the address is not followed by an agent, such as fence_ipmilan")
    # Messages name no values, which may be passwords.
    for place, word in enumerate(words, 3):
        if not _OPTION.match(word):
            raise BadValue(f"word {place} is not NAME=VALUE: quote a value with spaces, and begin a comment with ' #'")
        name, _, value = word.partition("=")
        if value.startswith(tuple("\u2018\u201c\u201e")):
            raise BadValue(f"the value of {name} begins with a typographic quotation mark: use \" or '")
        if row.agent != SSH and row.settings.get(_usual_name(name), value) != value:
            raise BadValue(f"{name} is given twice: remove one")
        if _usual_name(name) in _SELECTORS and not all(part.strip() for part in value.split(",")):
            raise BadValue(f"a value of {name} is empty, so the agent could act on another machine: fill it in")
        row.options.append((name, value))
    settings = row.settings
    if settings.get("action", "off").lower() != "off":
        raise BadValue(f"action={settings['action']} would not leave the host off: remove it")
    for name in _UNSAFE_FLAGS:
        if settings.get(name, "0").lower() not in ("0", "no", "off", "false"):
            raise BadValue(f"with {name}, the agent can succeed while the host is on: remove it")
    if row.agent.endswith("fence_scsi") and not settings.get("devices"):
        raise BadValue("fence_scsi needs devices=")


def _words(line: str) -> Iterator[str]:
    """Yield the words before a comment.  Within a word, such as a password, #, quotes and backslashes are ordinary."""
    lexer = shlex.shlex(line, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = lexer.escape = ""
    while (rest := line[lexer.instream.tell() :].lstrip()) and not rest.startswith("#"):  # type: ignore[attr-defined]
        lexer.quotes = "\"'" if _QUOTED.match(rest) else ""
        try:
            word = lexer.get_token() or ""
        except ValueError as error:
            raise BadValue("a quotation mark is not closed") from error
        # Bytes that are not UTF-8 appear as surrogates, and reach the agent as they are.
        if hidden := [each for each in word if not (each.isprintable() or "\udc80" <= each <= "\udcff")]:
            raise BadValue(f"it has the invisible character U+{ord(hidden[0]):04X}: save it as plain text in UTF-8")
        name, _, value = word.partition("=")
        if not lexer.quotes and "#" in value and _usual_name(name) in (*_TARGETS, "ip"):
            raise BadValue(f"the value of {name} has a #: put a space before a comment, or else quote the value")
        yield word


def _conflict(row: TableRow, other: TableRow) -> str:
    """Return why one of two lines must be wrong, as after a line was copied and only half changed, or ""."""
    ours = row.settings
    theirs = other.settings
    if set(row.addresses) & set(other.addresses):
        for name in _TARGETS:
            if row.agent == other.agent and name in ours and name in theirs and ours[name] != theirs[name]:
                remedy = f"remove one, or write {name}=A,B if both must be off"
                return f"line {other.number} gives the same host another {name}: {remedy}"
    elif ours and _is_same_machine(row, other) and (":" in row.addresses[0]) == (":" in other.addresses[0]):
        remedy = "correct one, or list the addresses of one host in one line, separated by commas"
        return f"line {other.number} switches off the same machine for another address: {remedy}"
    return ""


def _is_same_machine(row: TableRow, other: TableRow) -> bool:
    """Return True if two lines may select one machine.  A switch answers to several agents, each on its usual port."""
    ours = row.selection
    theirs = other.selection
    if not {"ip", "plug"} <= ours.keys() & theirs.keys():
        return row.agent == other.agent and _overlap(ours, theirs)
    if ("ipport" in ours) != ("ipport" in theirs):
        ours.pop("ipport", None)
        theirs.pop("ipport", None)
    return _overlap(ours, theirs)


def _overlap(ours: dict[str, str], theirs: dict[str, str]) -> bool:
    """Return True if two selections share a machine.  A value may be a list, and agents take 04 for 4."""

    def parts(value: str) -> set[str]:
        return {part.lstrip("0") if part.isdecimal() else part for part in map(str.strip, value.split(","))}

    return ours.keys() == theirs.keys() and all(parts(ours[name]) & parts(theirs[name]) for name in ours)


def _usual_name(name: str) -> str:
    name = name.lower().replace("-", "_")
    return _OLD_NAMES.get(name, name)
