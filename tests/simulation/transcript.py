"""Transcripts, which are text files of simulator commands, each group followed by its expected output.

Each group of commands ends with `----`, followed by the expected output up to the next blank line:

    # The leader is killed, and another member takes its place.
    cluster members=3 heartbeat_timeout=2s seed=3
    mount all
    run until served within 2s
    ----

    crash leader
    run until served within 10s
    status
    ----

Replaying a transcript produces the same text with the actual output filled in, so a diff shows which expectations fail.
Put a new file into tests/simulation/transcripts/, and let `make simulate ARGS="--transcript FILE --rewrite"` fill in
the output.  `pytest tests/simulation/test_transcripts.py --rewrite` updates all transcripts.  Check the new output
against the specification before you commit it: an unread transcript proves nothing.

The table at the end of `tests.simulation.commands` has the syntax of all commands.  SLOTS stands for numbers, `all`,
`leader` or `followers`.  A fault lasts until `heal`, unless you add a duration such as `for 250ms`.  In the `cluster`
command, `without=RULE` removes an election rule (spec 07 §10), `originals=SLOT` makes a member behave like the
kernel module, and `spares=N` enables the `member` commands.
"""

import difflib
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from tests.simulation.commands import perform
from tests.simulation.console import CommandError, Console
from tests.simulation.invariants import Violation

SEPARATOR = "----"


class TranscriptError(ScoutfsError):
    """The error for a transcript that cannot be replayed.  The message names the file and line."""

    def __init__(self, name: str, line: int, text: str) -> None:
        self.line = line
        super().__init__(f"{name}:{line}: {text}")


class TranscriptCommand(NamedTuple):
    """A command and its 1-based line number."""

    line: int
    text: str


class Stanza(NamedTuple):
    """A group of commands and their combined expected output.

    source: the file's lines up to the separator, including comments and blank lines
    commands: the commands in `source`; empty for any text that follows the last stanza
    """

    source: tuple[str, ...]
    commands: tuple[TranscriptCommand, ...]
    expected: tuple[str, ...]


def parse(text: str, name: str) -> list[Stanza]:
    """Parse a transcript into stanzas.  Raises TranscriptError."""
    stanzas: list[Stanza] = []
    source: list[str] = []
    commands: list[TranscriptCommand] = []
    lines = text.splitlines()
    position = 0
    while position < len(lines):
        line = lines[position].rstrip()
        position += 1
        source.append(line)
        if line != SEPARATOR:
            if line and not line.startswith("#"):
                commands.append(TranscriptCommand(position, line))
            continue
        if not commands:
            raise TranscriptError(name, position, f"'{SEPARATOR}' without a command before it")
        end = position
        while end < len(lines) and lines[end].strip():
            end += 1
        expected = tuple(line.rstrip() for line in lines[position:end])
        stanzas.append(Stanza(tuple(source), tuple(commands), expected))
        source = []
        commands = []
        position = end
    if commands:
        raise TranscriptError(name, commands[-1].line, f"no '{SEPARATOR}' after the last command")
    if any(source):
        stanzas.append(Stanza(tuple(source), (), ()))
    return stanzas


def replay(text: str, name: str) -> str:
    """Run a transcript, and return its text with the actual output in place of the expected.  Raises TranscriptError.

    A violated invariant is also an error, unless the transcript disables a rule.  In that case the violation becomes
    the last line of output, and no command may follow it.
    """
    console = Console()
    lines: list[str] = []
    for stanza in parse(text, name):
        lines += stanza.source
        for command in stanza.commands:
            try:
                perform(console, command.text)
            except CommandError as error:
                raise TranscriptError(name, command.line, str(error)) from error
            except Violation as violation:
                raise TranscriptError(name, command.line, str(violation)) from violation
        lines += console.take_output()
    return "\n".join(lines) + "\n"


def difference(text: str, name: str) -> str:
    """Return a unified diff between the expected and the actual output of a transcript; empty if they are equal."""
    actual = replay(text, name)
    return "".join(
        difflib.unified_diff(text.splitlines(True), actual.splitlines(True), f"{name} (expected)", f"{name} (actual)")
    )
