"""Entry point of `scoutfs`: looks up the subcommand named by the first argument, imports its module, and runs it.

`scoutfs.tools.commands` has the table of all commands, and `scoutfs.tools.parser` their shared parser.
"""

import importlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
lazy import difflib

from scoutfs.errors import ScoutfsError
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.tools.arguments import expand_devices, output_lost, version
from scoutfs.tools.commands import COMMANDS, Subcommand, full_help, short_help
lazy from scoutfs.format.block import FormatError

_OTHER_WORDS: Mapping[str, str] = frozendict(
    {
        "mount": "mount -t scoutfs",
        "umount": "umount",
        "unmount": "umount",
        "format": "scoutfs mkfs",
        "check": "scoutfs fsck",
        "repair": "scoutfs fsck",
        "list": "scoutfs ls",
        "copy": "scoutfs cp",
        "grow": "scoutfs resize-devices",
        "watch": "scoutfs quorum watch",
    }
)
"""Words that are not commands, and the command that a user who types each of them probably wants."""

_SIMILARITY = 0.75
"""Minimum difflib ratio between an unknown word and a command that is suggested for it."""

_HELP = ("help", "-h", "--help")
_ALL = ("-a", "--all")
_INFORMATION = (*_HELP, "version", "-V", "--version")
"""Words that ask for the help or the version instead of naming a command."""

_INTERRUPTED = 128 + signal.SIGINT


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit status.  An error is reported as one line on standard error.

    argv: arguments without the name of the program, by default those of the process
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if len(arguments) > 1 and arguments[0] == "help" and arguments[1] not in (*_INFORMATION, *_ALL):
        arguments = [*arguments[1:], "--help"]
    name = arguments[0] if arguments else ""
    if name not in COMMANDS and name not in _INFORMATION:
        print(_unknown_command(name) if name else short_help(), file=sys.stderr)
        return 1
    if sys.stdout is None:
        print("scoutfs: standard output is closed", file=sys.stderr)
        return 1
    open_missing_streams()
    try:
        if name in _INFORMATION:
            print(_information(name, arguments[1:]))
            status = 0
        else:
            status = _run(COMMANDS[name], arguments[1:])
        sys.stdout.flush()
    except OSError as error:
        output_lost("scoutfs" if name in _INFORMATION else f"scoutfs: {name}", error)
        return 1
    return status


def load(name: str) -> Callable[[list[str]], int]:
    """Import a command and return its `main`, which takes the arguments and returns the exit status."""
    return importlib.import_module(f"scoutfs.tools.{COMMANDS[name].module}").main


def _information(word: str, arguments: list[str]) -> str:
    """Return the help or the version, whichever `word` asks for."""
    if word not in _HELP:
        return version()
    return full_help() if any(argument in _ALL for argument in arguments) else short_help()


def _unknown_command(name: str) -> str:
    """Return the error message for a command that does not exist, with suggestions if any are close."""
    word = name.lower().removesuffix(".scoutfs")
    if word in _OTHER_WORDS:
        candidates = [word]
    else:
        containing = [command for command in COMMANDS if word in command.split("-")]
        similar = difflib.get_close_matches(word, {*COMMANDS, *_OTHER_WORDS, "help", "version"}, cutoff=_SIMILARITY)
        candidates = containing + similar
    suggestions = dict.fromkeys(_OTHER_WORDS.get(candidate, f"scoutfs {candidate}") for candidate in candidates)
    hint = f", did you mean `{'` or `'.join(suggestions)}`?" if suggestions else ""
    return f"scoutfs: there is no command '{name}'{hint}\nTry `scoutfs help --all' for a list of all commands."


def _run(command: Subcommand, arguments: list[str]) -> int:
    """Run a command, and turn an error or an interrupt into an exit status."""
    if command.devices:
        arguments = expand_devices(arguments, command.devices, ambiguous=command.is_ambiguous)
    try:
        with _killed_by_interrupt(command):
            return load(command.name)(arguments)
    except (ScoutfsError, FormatError) as error:
        print(f"scoutfs: {command.name}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return _INTERRUPTED


@contextmanager
def _killed_by_interrupt(command: Subcommand) -> Iterator[None]:
    """Let SIGINT kill the process while it runs a command that can block on a mount.

    A signal that has a handler does not interrupt a blocked filesystem request, so Ctrl-C would otherwise do nothing.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if not (command.may_block and is_main_thread and has_default_handler):
        yield
        return
    previous = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)


if __name__ == "__main__":
    sys.exit(main())
